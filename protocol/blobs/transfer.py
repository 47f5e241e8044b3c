"""Sending blobs between peers, on streams `/llm-node/blob/1`.

The peer that opens the stream sends any number of requests, each for the leaf list or for one leaf of a blob. They are
answered in order. Several requests may be sent before the first answer arrives, which hides the round trip.

`fetch_blob` fetches from several peers ("donors") at once. The first donor that answers sends the leaf list, which is
checked against the blob id. Each leaf is then checked against this list, so any donor can send it. A donor that sends a
wrong leaf is not asked again. A donor whose stream breaks is tried again later, and other donors get its leaves. Each
checked leaf is written to disk at once. So if a fetch ends early, the next fetch continues it.
"""

import asyncio
import logging
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from typing import Annotated, Literal

from pydantic import Field

from protocol.blobs.store import HASH_BYTES, LEAF_BYTES, MAX_BLOB_BYTES, BlobStore, LeafList, PartialBlob, num_leaves
from protocol.deadlines import PATIENCE_S, REPLY_S, RETRY_S, SLOW_REPLY_S
from protocol.errors import ProtocolError, StreamClosedError, TransportError, UserError
from protocol.helpers.changes import Changes
from protocol.identity import BlobId, PeerId
from protocol.wire.messages import (
    MIN_BYTES_PER_S,
    Hash,
    Message,
    chunk_time_s,
    read_bulk,
    read_message,
    write_bulk,
    write_message,
)
from protocol.wire.slots import Slots
from protocol.wire.transport import Incoming, Stream, Transport, time_limit

logger = logging.getLogger(__name__)

BLOB_PROTOCOL = "/llm-node/blob/1"


class BlobRequest(Message):
    """Asks for a leaf, or for the size and the leaf list."""

    blob: Hash
    leaf: Annotated[int, Field(ge=0, lt=num_leaves(MAX_BLOB_BYTES))] | None
    """Index of the leaf; None asks for the size and the leaf list."""


class BlobReply(Message):
    """Answers one request. After the status `ok` the bytes of the leaf or of the leaf list follow."""

    status: Literal["ok", "missing", "busy"]
    """missing: the peer does not have the blob; busy: the peer has too many streams and closes this one."""
    size_bytes: Annotated[int, Field(ge=0, le=MAX_BLOB_BYTES)] | None = None
    """Size of the blob; only with a leaf list."""


# ---- serving ----

MAX_STREAMS = 32
"""Streams served at the same time. Each holds one leaf in memory."""
MAX_STREAMS_PER_PEER = 4


def serve_blobs(transport: Transport, store: BlobStore) -> None:
    """Let every member of the run read every complete blob of `store`."""
    transport.handle(BLOB_PROTOCOL, _BlobServer(store, transport.incoming).serve)


class _BlobServer:
    def __init__(self, store: BlobStore, incoming: Incoming) -> None:
        self._store = store
        self._incoming = incoming
        self._slots = Slots(per_peer=MAX_STREAMS_PER_PEER, in_total=MAX_STREAMS)

    async def serve(self, stream: Stream) -> None:
        member = self._incoming.member(stream.peer)
        if not self._slots.take(stream.peer, member):
            await _send(stream, BlobReply(status="busy"))
            return
        try:
            await self._answer_all(stream)
        finally:
            self._slots.release(stream.peer, member)

    async def _answer_all(self, stream: Stream) -> None:
        leaves: LeafList | None = None
        blob: BlobId | None = None
        while True:
            try:
                async with asyncio.timeout(chunk_time_s(LEAF_BYTES)):  # the last leaf may still be on its way
                    request = await read_message(stream, BlobRequest)
            except (StreamClosedError, TimeoutError):
                return
            try:
                if leaves is None or request.blob != blob:
                    blob = BlobId(request.blob)
                    leaves = await asyncio.to_thread(self._store.leaves, blob)
                await self._answer(stream, blob, leaves, request.leaf)
            except UserError as error:
                logger.debug("cannot serve a blob: %s", error)
                leaves = None
                await _send(stream, BlobReply(status="missing"))

    async def _answer(self, stream: Stream, blob: BlobId, leaves: LeafList, leaf: int | None) -> None:
        if leaf is None:
            await _send(stream, BlobReply(status="ok", size_bytes=leaves.size_bytes), leaves.hashes)
            return
        if leaf >= leaves.num_leaves:
            raise ProtocolError(f"asked for leaf {leaf} of a blob with {leaves.num_leaves} leaves", peer=stream.peer)
        data = await asyncio.to_thread(self._store.read_leaf, blob, leaves, leaf)
        await _send(stream, BlobReply(status="ok"), data)
        member = self._incoming.member(stream.peer)
        if (upload := self._store.uploads.get(blob)) is not None and member is not None and member.is_trusted:
            upload[stream.peer] = max(upload.get(stream.peer, 0), leaf * LEAF_BYTES + len(data))


async def _send(stream: Stream, reply: BlobReply, data: bytes = b"") -> None:
    async with time_limit(REPLY_S, "the peer does not read our answers"):
        await write_message(stream, reply)
    await write_bulk(stream, data)


# ---- fetching ----

MAX_DONORS = 4
"""Donors used at the same time."""
DONOR_BYTES_PER_S = 4 * MIN_BYTES_PER_S
"""Under a download limit, each donor needs this much of it. Otherwise all of them would seem to send too slowly."""
WINDOW_LEAVES = 4
"""Leaves requested ahead from each donor: 4 MiB on their way fill a path of 40 MB/s with a round trip of 100 ms."""
MAX_FAILURES = 4
"""A donor from a fixed list is not asked again after this many failures in a row."""
FIRST_RETRY_S = 0.5
POLL_S = 0.25

Donors = Sequence[PeerId] | Callable[[], Sequence[PeerId]]


class BlobUnavailableError(TransportError):
    """No donor is left that can send the blob.

    Args:
        has_progress: whether this fetch has received any leaf.
    """

    def __init__(self, reason: str, *, has_progress: bool) -> None:
        super().__init__(reason)
        self.has_progress = has_progress


async def fetch_blob(blob: BlobId, *, transport: Transport, store: BlobStore, donors: Donors, max_bytes: int) -> None:
    """Fetch a blob, check it and store it. Returns at once if the store has it already.

    If this is cancelled or fails, the leaves that have arrived stay on disk for the next call.

    Args:
        donors: peers that may have the blob, best first. A callable is called repeatedly, so that the list can change
            during the fetch.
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


class LeafQueue:
    """Decides which donor is asked for which leaf.

    Leaves are assigned one by one in ascending order, so a fast donor gets more of them. When all are assigned, an idle
    donor also gets a leaf that another donor has not delivered yet. So a stalled donor does not delay the fetch, and
    only a few leaves are sent twice.
    """

    def __init__(self, missing: Iterable[int]) -> None:
        self._waiting = deque(sorted(missing))
        self._asked: dict[int, set[PeerId]] = {}
        """For each requested leaf the donors that were asked for it, in the order of the requests."""

    @property
    def num_missing(self) -> int:
        """Number of leaves that have not arrived."""
        return len(self._waiting) + len(self._asked)

    def take(self, donor: PeerId, *, is_idle: bool) -> int | None:
        """The next leaf to request from `donor`; None if there is none for it now.

        Args:
            is_idle: whether this donor has no other open request. Only an idle donor gets a leaf that was already
                requested from another donor.
        """
        if self._waiting:
            index = self._waiting.popleft()
            self._asked[index] = {donor}
            return index
        if is_idle:
            for index in reversed(self._asked):  # the newest request will probably be answered last
                if donor not in self._asked[index] and len(self._asked[index]) < 2:
                    self._asked[index].add(donor)
                    return index
        return None

    def give_back(self, donor: PeerId, indices: Iterable[int]) -> None:
        """Take back leaves that `donor` will not deliver. They are assigned again first, unless another donor was asked
        for them, too."""
        for index in sorted(indices, reverse=True):
            asked = self._asked.get(index, set())
            asked.discard(donor)
            if not asked and self._asked.pop(index, None) is not None:
                self._waiting.appendleft(index)

    def done(self, index: int) -> bool:
        """Mark leaf `index` as received; returns whether it was still missing."""
        return self._asked.pop(index, None) is not None


class _AbsentError(TransportError):
    """The donor does not have the blob."""


class _Fetch:
    """One call of `fetch_blob`: runs one task per donor, up to MAX_DONORS at once, until no leaf is missing."""

    def __init__(self, blob: BlobId, transport: Transport, store: BlobStore, donors: Donors, max_bytes: int) -> None:
        self._blob = blob
        self._transport = transport
        self._store = store
        self._donors = donors
        self._max_bytes = max_bytes
        self._partial: PartialBlob | None = None
        self._queue: LeafQueue | None = None
        self._opening = asyncio.Lock()
        self._tasks: dict[PeerId, asyncio.Task[None]] = {}
        self._excluded: set[PeerId] = set()
        """Donors that have broken the protocol."""
        self._num_failures: Counter[PeerId] = Counter()
        self._retry_at_s: dict[PeerId, float] = {}
        self._local_error: UserError | None = None
        self._last_problem = "no peer was asked"
        self._changes = Changes()
        self._has_progress = False
        self._progress_at_s = self._now_s()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            while not self._is_complete() and self._local_error is None and not self._has_failed():
                self._start_donors(group)
                await self._changes.wait(POLL_S)  # retries become due, and the caller may list new donors
            for task in self._tasks.values():
                task.cancel()
        if self._local_error is not None:
            raise self._local_error
        if self._partial is None or not self._is_complete():
            reason = f"no peer can send blob {self._blob[:12]}… now ({self._last_problem})"
            raise BlobUnavailableError(reason, has_progress=self._has_progress)
        await finish_blob(self._partial, self._store)

    def close(self) -> None:
        if self._partial is not None:
            self._partial.close()

    def _now_s(self) -> float:
        return asyncio.get_running_loop().time()

    def _is_complete(self) -> bool:
        return self._queue is not None and not self._queue.num_missing

    def _candidates(self) -> list[PeerId]:
        listed = self._donors() if callable(self._donors) else self._donors
        return [donor for donor in listed if donor not in self._excluded and donor != self._transport.peer_id]

    def _has_failed(self) -> bool:
        if self._tasks:
            return False
        if callable(self._donors):
            return self._now_s() - self._progress_at_s >= PATIENCE_S
        return all(self._num_failures[donor] >= MAX_FAILURES for donor in self._candidates())

    def _start_donors(self, group: asyncio.TaskGroup) -> None:
        num_allowed = int(min(MAX_DONORS, max(1.0, self._transport.traffic.download.bytes_per_s / DONOR_BYTES_PER_S)))
        for donor in sorted(self._candidates(), key=lambda donor: self._num_failures[donor]):
            if len(self._tasks) >= num_allowed:
                return
            is_given_up = self._num_failures[donor] >= MAX_FAILURES and not callable(self._donors)
            if donor not in self._tasks and not is_given_up and self._retry_at_s.get(donor, 0.0) <= self._now_s():
                self._tasks[donor] = group.create_task(self._use(donor), name=f"fetch from {donor}")

    async def _use(self, donor: PeerId) -> None:
        """Fetch leaves from one donor until nothing is missing or something goes wrong."""
        try:
            async with await self._transport.open(donor, BLOB_PROTOCOL) as stream:
                if self._queue is None:
                    await self._begin(await self._fetch_list(stream))
                await self._fetch_leaves(stream)
        except ProtocolError as error:
            logger.warning("peer %s broke the blob protocol and is not asked again: %s", donor, error.reason)
            self._excluded.add(donor)
            self._last_problem = f"{donor}: {error.reason}"
        except TransportError as error:
            logger.debug("donor %s: %s", donor, error)
            num_failures = MAX_FAILURES if isinstance(error, _AbsentError) else self._num_failures[donor] + 1
            self._num_failures[donor] = num_failures
            delay_s = min(FIRST_RETRY_S * 2.0 ** min(num_failures - 1, 100), RETRY_S)
            self._retry_at_s[donor] = self._now_s() + delay_s
            self._last_problem = f"{donor}: {error}"
        except UserError as error:
            self._local_error = error
        finally:
            del self._tasks[donor]
            self._changes.notify()

    async def _begin(self, leaves: LeafList) -> None:
        async with self._opening:
            if self._queue is None:
                self.close()  # the task of another donor may have failed to open it
                self._partial = partial = PartialBlob(self._store, leaves)
                await asyncio.to_thread(partial.open)
                self._queue = LeafQueue(partial.missing)

    async def _ask(self, stream: Stream, leaf: int | None) -> None:
        async with time_limit(SLOW_REPLY_S, "the donor does not read requests"):
            await write_message(stream, BlobRequest(blob=self._blob, leaf=leaf))

    async def _read_reply(self, stream: Stream) -> BlobReply:
        async with time_limit(SLOW_REPLY_S, "the donor does not answer"):
            reply = await read_message(stream, BlobReply)
        if reply.status != "ok":
            raise _AbsentError("it lacks the blob") if reply.status == "missing" else TransportError("it is busy")
        return reply

    async def _fetch_list(self, stream: Stream) -> LeafList:
        await self._ask(stream, None)
        size_bytes = (await self._read_reply(stream)).size_bytes
        if size_bytes is None:
            raise ProtocolError("sent a leaf list without the blob's size")
        if size_bytes > self._max_bytes:
            raise ProtocolError(f"claims a size of {size_bytes} bytes for a blob that has at most {self._max_bytes}")
        hashes = await read_bulk(stream, HASH_BYTES * num_leaves(size_bytes))
        return await asyncio.to_thread(LeafList.checked, self._blob, size_bytes=size_bytes, hashes=bytes(hashes))

    async def _fetch_leaves(self, stream: Stream) -> None:
        assert self._queue is not None
        requested: deque[int] = deque()
        try:
            while not self._is_complete():
                while len(requested) < WINDOW_LEAVES:
                    index = self._queue.take(stream.peer, is_idle=not requested)
                    if index is None:
                        break
                    requested.append(index)
                    await self._ask(stream, index)
                if requested:
                    await self._receive_leaf(stream, requested[0])
                    requested.popleft()
                else:
                    await self._changes.wait(None)
        finally:
            self._queue.give_back(stream.peer, requested)

    async def _receive_leaf(self, stream: Stream, index: int) -> None:
        assert self._partial is not None
        assert self._queue is not None
        await self._read_reply(stream)
        data = await read_bulk(stream, self._partial.leaves.leaf_bytes(index))
        if not await asyncio.to_thread(self._partial.write, index, data):
            raise ProtocolError(f"leaf {index} does not match its hash")
        self._num_failures[stream.peer] = 0
        if self._queue.done(index):
            self._has_progress = True
            self._progress_at_s = self._now_s()
            self._changes.notify()
