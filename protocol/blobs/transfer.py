"""Sending blobs between peers, on streams `/llm-node/blob/2`. A stream is for one blob:

    downloader                   donor
    BlobRequest        ──►
                       ◄──       BlobReply, and the leaf list
    WantedLeaves       ──►       waits for a turn (turns.py)             ┐
                       ◄──       BlobReply, which offers some leaves     │ repeated
    ChosenLeaves       ──►                                               │
                       ◄──       these leaves                            ┘

The donor knows which leaves it has sent least, and the downloader knows which ones are on their way from other donors.
So both take part in the choice. The leaf list is checked against the blob id, and each leaf against this list.
A checked leaf is written to disk and offered to other peers at once. If a fetch ends early, the next one continues it.
"""

import asyncio
import logging
from contextlib import closing, suppress
from typing import Annotated, Literal

from pydantic import Field

from protocol.blobs.donors import MAX_DONORS, SMALL_BLOB_LEAVES, DonorChoice, DonorProblem, Donors, group_of
from protocol.blobs.spread import MAX_NAMED_PEERS
from protocol.blobs.store import HASH_BYTES, LEAF_BYTES, MAX_BLOB_BYTES, BlobStore, LeafList, PartialBlob, num_leaves
from protocol.blobs.turns import Turn, Turns
from protocol.deadlines import QUICK_REPLY_S, REPLY_S, SLOW_REPLY_S
from protocol.errors import ProtocolError, StreamClosedError, TransportError, UserError
from protocol.helpers.changes import Changes
from protocol.identity import BlobId, PeerId
from protocol.wire.messages import (
    Hash,
    Message,
    PeerIdText,
    bulk_buffer,
    chunk_time_s,
    read_bulk,
    read_bulk_into,
    read_message,
    write_bulk,
    write_message,
)
from protocol.wire.transport import Stream, Transport, time_limit

logger = logging.getLogger(__name__)

BLOB_PROTOCOL = "/llm-node/blob/2"
MAX_TURN_LEAVES = 64
_MAX_LEAVES = num_leaves(MAX_BLOB_BYTES)
_LeafIndices = Annotated[list[Annotated[int, Field(ge=0, lt=_MAX_LEAVES)]], Field(max_length=MAX_TURN_LEAVES)]


class BlobRequest(Message):
    """Begins a stream."""

    blob: Hash
    needs_list: bool


class WantedLeaves(Message):
    """Asks for a turn, and ends the last one. Bit i of the little-endian `bitmap` stands for leaf i."""

    bitmap: Annotated[bytes, Field(max_length=_MAX_LEAVES // 8)]


class BlobReply(Message):
    """Answers a `BlobRequest` or `WantedLeaves`. The stream ends after any status but `ok`."""

    status: Literal["ok", "missing", "busy", "empty"]
    """missing: the donor neither has the blob nor fetches it; busy: no turn is free; empty: it has no wanted leaf yet."""
    size_bytes: Annotated[int, Field(ge=0, le=MAX_BLOB_BYTES)] = 0
    is_complete: bool = False
    peers: Annotated[list[PeerIdText], Field(max_length=MAX_NAMED_PEERS)] = Field(default_factory=list)
    """Other peers that have the blob or fetch it."""
    leaves: _LeafIndices = Field(default_factory=list)
    """The offered leaves, best first."""
    max_leaves: Annotated[int, Field(ge=1, le=MAX_TURN_LEAVES)] = 1
    """How many of them may be chosen."""


class ChosenLeaves(Message):
    """The offered leaves that the donor should send now; possibly none."""

    leaves: _LeafIndices


async def _send(stream: Stream, message: Message) -> None:
    async with time_limit(SLOW_REPLY_S, "the peer does not read our messages"):
        await write_message(stream, message)


def _now_s() -> float:
    return asyncio.get_running_loop().time()


# ---- serving ----

MAX_UPLOADS = 2
"""Turns at a time. The second one fills the uplink during the round trips of the first."""
MAX_SMALL_UPLOADS = 8
"""Small blobs have turns of their own. There are more of these, because each one begins with a new stream."""
MAX_WAITING = 12
"""Requests of one group that wait for a large blob. Twice as many may wait for small ones."""
TURN_S = 1.0
"""A turn has as many leaves as its peer receives in this time, and at least one."""
LONE_TURN_S = 8.0
"""The length of a turn if no other peer wants leaves. The uplink is idle between such turns."""
WINDOW_LEAVES = 4
"""This many leaves may still be in the network's buffers after they were written."""
_SPARE_LEAVES = 8
"""Offered beyond the size of a turn, because other donors may have begun to send some."""


def serve_blobs(
    transport: Transport, store: BlobStore, *, bootstrap_node: PeerId | None = None, uplink_bytes_per_s: float = 2.5e6
) -> None:
    """Let every member of the run read the blobs of `store`, including the leaves of those that are being fetched.

    Args:
        bootstrap_node: it is served first, and fetches into this store ask it last.
        uplink_bytes_per_s: the run's typical uplink.
    """
    store.spread.bootstrap_node = bootstrap_node
    store.spread.leaf_s = leaf_s = LEAF_BYTES / uplink_bytes_per_s
    store.spread.random.seed(transport.peer_id)
    large = Turns(transport, max_turns=MAX_UPLOADS, max_waiting=MAX_WAITING, leaf_s=leaf_s)
    small = Turns(transport, max_turns=MAX_SMALL_UPLOADS, max_waiting=2 * MAX_WAITING, leaf_s=leaf_s)

    def assign_turns() -> None:
        large.assign()
        small.assign()

    async def serve(stream: Stream) -> None:
        async with asyncio.timeout(SLOW_REPLY_S):
            request = await read_message(stream, BlobRequest)
        blob = BlobId(request.blob)
        if (leaves := await _leaf_list(store, blob)) is None:
            await _send(stream, BlobReply(status="missing", peers=[*store.spread.peers_for(blob, stream.peer)]))
            return
        upload = _Upload(stream, transport=transport, store=store, blob=blob, leaves=leaves)
        with suppress(UserError):  # the blob was deleted or is damaged, so the peer's next stream gets "missing"
            await upload.run(small if leaves.num_leaves <= SMALL_BLOB_LEAVES else large, needs_list=request.needs_list)

    store.spread.on_download = assign_turns
    transport.handle(BLOB_PROTOCOL, serve)


async def _leaf_list(store: BlobStore, blob: BlobId) -> LeafList | None:
    if (partial := store.downloads.get(blob)) is not None:
        return partial.leaves
    try:
        return await asyncio.to_thread(store.leaves, blob)
    except UserError as error:
        logger.debug("cannot serve a blob: %s", error)
        return None


class _Upload:
    """The donor's side of one stream."""

    def __init__(
        self, stream: Stream, *, transport: Transport, store: BlobStore, blob: BlobId, leaves: LeafList
    ) -> None:
        self._stream = stream
        self._store = store
        self._spread = store.spread
        self._blob = blob
        self._leaves = leaves
        self._group = group_of(stream.peer, transport)
        self._rank = transport.incoming.priority(stream.peer).rank
        self._all = (1 << leaves.num_leaves) - 1
        self._partial = store.downloads.get(blob)
        self._wanted = 0
        self._leaves_per_s = 0.0

    async def run(self, turns: Turns, *, needs_list: bool) -> None:
        peer = self._stream.peer
        self._spread.note_peer(self._blob, peer, group=self._group)
        await self._reply("ok", [])
        if needs_list:
            await write_bulk(self._stream, self._leaves.hashes)
        await self._read_wanted(chunk_time_s(LEAF_BYTES))
        while True:
            is_first = peer == self._spread.bootstrap_node
            turn = Turn(peer=peer, group=self._group, is_first=is_first, is_ready=self._available)
            async with turns.take(turn) as has_begun:
                if not has_begun:
                    await self._reply("busy" if self._available() else "empty", [])
                    return
                await self._use(turn, length_s=TURN_S if turns.is_contended else LONE_TURN_S)

    def _present(self) -> int:
        return self._all if self._partial is None else self._partial.present

    def _available(self) -> int:
        return self._present() & self._wanted

    async def _reply(self, status: Literal["ok", "busy", "empty"], leaves: list[int], max_leaves: int = 1) -> None:
        reply = BlobReply(
            status=status,
            size_bytes=self._leaves.size_bytes,
            is_complete=self._present() == self._all,
            peers=[*self._spread.peers_for(self._blob, self._stream.peer)],
            leaves=leaves,
            max_leaves=max_leaves,
        )
        await _send(self._stream, reply)

    async def _read_wanted(self, timeout_s: float) -> None:
        async with asyncio.timeout(timeout_s):
            self._wanted = int.from_bytes((await read_message(self._stream, WantedLeaves)).bitmap, "little")
        if not 0 < self._wanted <= self._all:
            raise ProtocolError("wants no leaf, or one beyond the end of the blob", peer=self._stream.peer)
        self._note_progress()

    async def _use(self, turn: Turn, *, length_s: float) -> None:
        """The turn lasts until the peer's next request, because written leaves may still wait in buffers."""
        began_s = _now_s()
        max_leaves = min(max(1, int(self._leaves_per_s * length_s)), MAX_TURN_LEAVES)
        limit = min(max_leaves + _SPARE_LEAVES, MAX_TURN_LEAVES)
        offered = self._spread.least_sent(self._blob, self._available(), limit=limit)
        await self._reply("ok", offered, max_leaves)
        async with asyncio.timeout(SLOW_REPLY_S):
            chosen = (await read_message(self._stream, ChosenLeaves)).leaves
        if len(chosen) > max_leaves or len(set(chosen) & set(offered)) < len(chosen):
            raise ProtocolError("chose leaves that were not offered", peer=self._stream.peer)
        self._spread.count_sent(self._blob, sum(1 << index for index in chosen))
        for index in chosen:
            await write_bulk(self._stream, await asyncio.to_thread(self._read_leaf, index))
            turn.num_leaves += self._leaves.leaf_bytes(index) / LEAF_BYTES
            self._wanted &= ~(1 << index)
            self._note_progress()
        await self._read_wanted(min(max(len(chosen), 1), WINDOW_LEAVES) * chunk_time_s(LEAF_BYTES))
        self._leaves_per_s = len(chosen) / max(_now_s() - began_s, 0.001)

    def _read_leaf(self, index: int) -> bytes:
        data = None if self._partial is None else self._partial.read(index)
        return self._store.read_leaf(self._blob, self._leaves, index) if data is None else data

    def _note_progress(self) -> None:
        self._spread.note_wanted(self._blob, rank=self._rank)
        if (upload := self._store.uploads.get(self._blob)) is not None and not self._group:
            has_bytes = min((self._leaves.num_leaves - self._wanted.bit_count()) * LEAF_BYTES, self._leaves.size_bytes)
            upload[self._stream.peer] = max(upload.get(self._stream.peer, 0), has_bytes)


# ---- fetching ----

POLL_S = 0.5


class BlobUnavailableError(TransportError):
    """No donor is left that can send the blob.

    Args:
        has_progress: whether this fetch has received any leaf.
        is_missing: whether the donors lack the blob. Otherwise they are busy or unreachable.
    """

    def __init__(self, reason: str, *, has_progress: bool, is_missing: bool = False) -> None:
        super().__init__(reason)
        self.has_progress = has_progress
        self.is_missing = is_missing


async def fetch_blob(blob: BlobId, *, transport: Transport, store: BlobStore, donors: Donors, max_bytes: int) -> None:
    """Fetch a blob, check it and store it. Returns at once if the store has it already.

    If this is cancelled or fails, the leaves that have arrived stay on disk for the next call.

    Args:
        donors: peers that may have the blob, best first. They name further ones.
        max_bytes: largest size that this blob can have. A donor that claims a larger size breaks the protocol.

    Raises:
        BlobUnavailableError: no donor is left that can send the blob.
        UserError: the disk or the run's budget is full, or the disk is not writable.
    """
    async with store.fetch_locks[blob]:
        if not store.has(blob):
            with closing(_Fetch(blob, transport, store, donors, max_bytes)) as fetch:
                await fetch.run()


async def finish_blob(partial: PartialBlob, store: BlobStore) -> None:
    """Run `store.finish` in a thread. If this is cancelled, it still waits for that thread."""
    finishing = asyncio.ensure_future(asyncio.to_thread(store.finish, partial))
    try:
        await asyncio.shield(finishing)
    finally:  # otherwise the next fetch of this blob could rename the same file
        await asyncio.wait([finishing])


class _LeafRequests:
    """Decides which leaves a donor is asked for.

    Each leaf is requested from one donor. When all are requested, a donor is also asked for the late ones: those that
    it could have sent twice by now. So a stalled donor does not delay the fetch, and few leaves are sent twice.
    """

    def __init__(self, missing: int) -> None:
        self.missing = missing
        self.leaf_s: dict[PeerId, float] = {}
        """How long each donor's last leaf took."""
        self._requested: dict[PeerId, int] = {}
        self._first_requested_s: dict[int, float] = {}
        """Later requests do not change this time, so donors cannot keep a leaf by taking turns."""

    def wanted(self, donor: PeerId) -> int:
        free = self.missing
        for leaves in self._requested.values():
            free &= ~leaves
        due_s = _now_s() - (2 * self.leaf_s[donor] if donor in self.leaf_s else QUICK_REPLY_S)
        return free or sum(1 << index for index, at_s in self._first_requested_s.items() if at_s <= due_s)

    def choose(self, donor: PeerId, offer: BlobReply) -> list[int]:
        wanted = self.wanted(donor)
        chosen = [index for index in dict.fromkeys(offer.leaves) if wanted >> index & 1]
        if self._first_requested_s.keys() >= set(chosen):  # the newest request will probably be answered last
            chosen = sorted(chosen, key=list(self._first_requested_s).index)[-1:]
        chosen = chosen[: min(offer.max_leaves, 1 + wanted.bit_count() // 4)]  # so that all donors end together
        self._requested[donor] = sum(1 << index for index in chosen)
        for index in chosen:
            self._first_requested_s.setdefault(index, _now_s())
        return chosen

    def give_back(self, donor: PeerId) -> None:
        self._requested.pop(donor, None)

    def done(self, index: int) -> bool:
        """Returns whether the leaf was still missing."""
        self.missing &= ~(1 << index)
        return self._first_requested_s.pop(index, None) is not None


class _DonorError(TransportError):
    """A donor is of no use now."""

    def __init__(self, problem: DonorProblem) -> None:
        texts = {"missing": "it lacks the blob", "empty": "it lacks the rest of the blob"}
        super().__init__(texts.get(problem, f"it is {problem}"))
        self.problem = problem


class _Fetch:
    """One call of `fetch_blob`: runs one task per donor, until no leaf is missing."""

    def __init__(self, blob: BlobId, transport: Transport, store: BlobStore, donors: Donors, max_bytes: int) -> None:
        self._blob = blob
        self._transport = transport
        self._store = store
        self._donors = DonorChoice(donors, transport=transport, spread=store.spread)
        self._max_bytes = max_bytes
        self._partial: PartialBlob | None = None
        self._requests: _LeafRequests | None = None
        self._opening = asyncio.Lock()
        self._tasks: dict[PeerId, asyncio.Task[None]] = {}
        self._local_error: UserError | None = None
        self._last_problem = "no peer was asked"
        self._changes = Changes()
        self._has_progress = False

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            while not self._is_complete() and self._local_error is None:
                self._start_donors(group)
                if self._donors.has_failed(is_running=bool(self._tasks)) and not self._opening.locked():
                    break
                await self._changes.wait(POLL_S)  # retries become due, and there may be new donors
            for task in self._tasks.values():
                task.cancel()
        if self._local_error is not None:
            raise self._local_error
        if self._partial is None or not self._is_complete():
            reason = f"no peer can send blob {self._blob[:12]}… now ({self._last_problem})"
            raise BlobUnavailableError(reason, has_progress=self._has_progress, is_missing=self._donors.is_missing)
        await finish_blob(self._partial, self._store)

    def close(self) -> None:
        self._store.downloads.pop(self._blob, None)
        if self._partial is not None:
            self._partial.close()

    def _is_complete(self) -> bool:
        return self._requests is not None and not self._requests.missing

    def _start_donors(self, group: asyncio.TaskGroup) -> None:
        requests = self._requests
        for donor in self._donors.choose(
            self._tasks,
            num_missing=MAX_DONORS if requests is None else requests.missing.bit_count(),
            is_useful=lambda donor: requests is None or requests.wanted(donor),
        ):
            self._tasks[donor] = group.create_task(self._use(donor), name=f"fetch from {donor}")

    async def _use(self, donor: PeerId) -> None:
        """Fetch leaves from one donor until it is not needed, or something goes wrong."""
        try:
            async with await self._transport.open(donor, BLOB_PROTOCOL) as stream:
                try:
                    await self._fetch_from(stream)
                finally:
                    self._store.spread.fetched_bytes += stream.num_bytes
        except ProtocolError as error:
            logger.warning("peer %s broke the blob protocol and is not asked again: %s", donor, error.reason)
            self._donors.note_problem(donor, "violation")
            self._last_problem = f"{donor}: {error.reason}"
        except TransportError as error:
            logger.debug("donor %s: %s", donor, error)
            problem: DonorProblem = "broken" if isinstance(error, StreamClosedError) else "silent"
            self._donors.note_problem(donor, error.problem if isinstance(error, _DonorError) else problem)
            self._last_problem = f"{donor}: {error}"
        except UserError as error:
            self._local_error = error
        finally:
            del self._tasks[donor]
            self._changes.notify()

    async def _fetch_from(self, stream: Stream) -> None:
        needs_list = self._requests is None
        reply = await self._ask(stream, BlobRequest(blob=self._blob, needs_list=needs_list))
        if needs_list:
            await self._begin(await self._read_list(stream, reply.size_bytes))
        await self._fetch_leaves(stream)

    async def _begin(self, leaves: LeafList) -> None:
        async with self._opening:
            if self._requests is None:
                self.close()  # the task of another donor may have failed to open it
                self._partial = partial = PartialBlob(self._store, leaves)
                await asyncio.to_thread(partial.open)
                self._requests = _LeafRequests(((1 << leaves.num_leaves) - 1) & ~partial.present)
                self._store.downloads[self._blob] = partial
                self._donors.note_leaf_list(leaves.num_leaves)

    async def _ask(self, stream: Stream, request: Message) -> BlobReply:
        await _send(stream, request)
        async with time_limit(SLOW_REPLY_S, "the donor does not answer"):
            reply = await read_message(stream, BlobReply)
        self._donors.note_answer(stream.peer, reply.peers, is_complete=reply.is_complete)
        if reply.status != "ok":
            raise _DonorError(reply.status)
        return reply

    async def _read_list(self, stream: Stream, size_bytes: int) -> LeafList:
        if size_bytes > self._max_bytes:
            raise ProtocolError(f"claims a size of {size_bytes} bytes for a blob that has at most {self._max_bytes}")
        hashes = await read_bulk(stream, HASH_BYTES * num_leaves(size_bytes))
        return await asyncio.to_thread(LeafList.checked, self._blob, size_bytes=size_bytes, hashes=bytes(hashes))

    async def _fetch_leaves(self, stream: Stream) -> None:
        assert self._requests is not None
        donor = stream.peer
        last_leaf_s = _now_s()
        while (wanted := self._requests.wanted(donor)) and not self._donors.is_spared(donor):
            offer = await self._ask(
                stream, WantedLeaves(bitmap=wanted.to_bytes(-(-wanted.bit_length() // 8), "little"))
            )
            if not offer.leaves or not all(wanted >> index & 1 for index in offer.leaves):
                raise ProtocolError("offered no leaf, or one that is not wanted")
            try:
                chosen = self._requests.choose(donor, offer)
                await _send(stream, ChosenLeaves(leaves=chosen))
                if not chosen:
                    self._check_speed(last_leaf_s)
                for index in chosen:
                    await self._receive_leaf(stream, index, named=offer.peers)
                    self._check_speed(last_leaf_s)
                    last_leaf_s = _now_s()
            finally:
                self._requests.give_back(donor)

    def _check_speed(self, last_leaf_s: float) -> None:
        if _now_s() - last_leaf_s > REPLY_S and self._donors.has_waiting:
            raise _DonorError("slow")

    async def _receive_leaf(self, stream: Stream, index: int, *, named: list[str]) -> None:
        assert self._partial is not None
        assert self._requests is not None
        began_s = _now_s()
        data = bulk_buffer(self._partial.leaves.leaf_bytes(index))
        await read_bulk_into(stream, data, max_pause_s=REPLY_S)  # the leaf comes from the donor's disk
        if not await asyncio.to_thread(self._partial.write, index, data):
            raise ProtocolError(f"leaf {index} does not match its hash")
        self._requests.leaf_s[stream.peer] = _now_s() - began_s
        self._has_progress = True
        self._donors.note_leaf(stream.peer, named, is_new=self._requests.done(index))
        self._store.spread.note_peer(self._blob, stream.peer, group=group_of(stream.peer, self._transport))
        self._store.spread.on_download()
        if self._is_complete():
            self._changes.notify()
