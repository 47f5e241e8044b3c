"""Fetching blobs from several donors, some of which send wrong data, stall or crash, on the simulated network."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from protocol.blobs.donors import MAX_DONORS
from protocol.blobs.spread import leaf_indices
from protocol.blobs.store import LEAF_BYTES, MAX_BLOB_BYTES, BlobStore, LeafList
from protocol.blobs.transfer import (
    BLOB_PROTOCOL,
    BlobReply,
    BlobRequest,
    BlobUnavailableError,
    ChosenLeaves,
    WantedLeaves,
    fetch_blob,
    serve_blobs,
)
from protocol.deadlines import PATIENCE_S
from protocol.errors import StreamClosedError, TransportError, UserError
from protocol.identity import PeerId
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.messages import Value, chunk_time_s, pack, read_message, write_bulk, write_frame, write_message
from protocol.wire.transport import Handler, Stream
from tests.protocol.full_disk import largest_file
from tests.protocol.samples import Log, bomb, identity, leaves_of, now_s, offenders, set_link, stall, virtual
from tests.waiting import eventually

NUM_LEAVES = 6
DATA = random.Random(7).randbytes((NUM_LEAVES - 1) * LEAF_BYTES + 1234)
LEAVES = leaves_of(DATA)
BLOB = LEAVES.blob
A, B, C, JOINER = (identity(number).peer_id for number in range(4))
OnLeaf = Callable[[Stream, int], Awaitable[None]]


class Donors:
    """One joiner and any number of donors, on links with 10 ms and 10 MB/s."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.network = MemoryNetwork(link=LinkSpec(latency_s=0.01, bytes_per_s=1e7))
        self.store = BlobStore(root / "joiner")
        self.joiner = self.peer(JOINER)

    def peer(self, name: PeerId) -> MemoryTransport:
        transport = MemoryTransport(self.network, name)
        self.network.add(transport)
        return transport

    def donor(self, name: PeerId, *, handler: Handler | None = None, data: bytes | None = DATA) -> MemoryTransport:
        transport = self.peer(name)
        if handler is not None:
            transport.handle(BLOB_PROTOCOL, handler)
            return transport
        store = BlobStore(self.root / name)
        if data is not None:
            store.put(data)
        serve_blobs(transport, store)
        return transport

    async def fetch(self, *donors: PeerId, **options: Any) -> int:
        """Fetch BLOB. Returns the number of bytes received."""
        before_bytes = self.joiner.traffic.received_bytes
        options = {"donors": donors, "max_bytes": len(DATA), **options}
        await fetch_blob(BLOB, transport=self.joiner, store=self.store, **options)
        assert self.store.read(BLOB) == DATA
        return self.joiner.traffic.received_bytes - before_bytes

    async def received(self, num_bytes: int) -> None:
        async def is_here() -> bool:
            return self.joiner.traffic.received_bytes >= num_bytes

        await eventually(is_here, poll_s=0.02)


@pytest.fixture
def net(tmp_path: Path) -> Donors:
    return Donors(tmp_path)


# ---- donors ----


def scripted(on_leaf: OnLeaf, *, size_bytes: int = len(DATA), hashes: bytes = LEAVES.hashes) -> Handler:
    """The handler of a donor that sends this leaf list, and answers each request for a leaf with `on_leaf`."""

    async def handler(stream: Stream) -> None:
        request = await read_message(stream, BlobRequest)
        await write_message(stream, BlobReply(status="ok", size_bytes=size_bytes))
        await stream.write(hashes * request.needs_list)
        while True:
            wanted = int.from_bytes((await read_message(stream, WantedLeaves)).bitmap, "little")
            await write_message(stream, BlobReply(status="ok", leaves=list(leaf_indices(wanted)), max_leaves=4))
            for index in (await read_message(stream, ChosenLeaves)).leaves:
                await on_leaf(stream, index)

    return handler


async def honest(stream: Stream, index: int) -> None:
    await write_bulk(stream, DATA[index * LEAF_BYTES : (index + 1) * LEAF_BYTES])


async def lie(stream: Stream, index: int) -> None:
    await write_bulk(stream, bytes(LEAVES.leaf_bytes(index)))


async def drip(stream: Stream, index: int) -> None:
    while True:
        await stream.write(b"x")
        await asyncio.sleep(5)


# ---- honest donors ----


@virtual
async def test_a_blob_is_fetched_at_full_speed_and_only_once(net: Donors) -> None:
    net.donor(A)
    received = await asyncio.gather(net.fetch(A), net.fetch(A))
    assert len(DATA) <= received[0] < len(DATA) + 2000
    assert now_s() < 1.0, "5 MB at 10 MB/s, with several leaves in a turn"
    assert await net.fetch(A) == 0
    assert sorted(path.suffix for path in net.store.root.iterdir()) == ["", ".checked", ".leaves"]
    net.donor(C, data=b"")
    empty = LeafList.of_leaves([]).blob
    await fetch_blob(empty, transport=net.joiner, store=net.store, donors=[C], max_bytes=0)
    assert net.store.read(empty) == b""


@virtual
async def test_a_fetched_blob_can_be_served_to_others(net: Donors) -> None:
    net.donor(A)
    await net.fetch(A)
    net.network.crash(A)
    serve_blobs(net.joiner, net.store)
    late = net.peer(C)
    store = BlobStore(net.root / "late")
    await fetch_blob(BLOB, transport=late, store=store, donors=[JOINER], max_bytes=len(DATA))
    assert store.read(BLOB) == DATA


@virtual
async def test_faster_donors_send_more_of_a_blob(net: Donors) -> None:
    data = random.Random(1).randbytes(24 * LEAF_BYTES)
    fast, slow = net.donor(A, data=data), net.donor(B, data=data)
    set_link(net.network, A, JOINER, LinkSpec(latency_s=0.01, bytes_per_s=3e7))
    (blob,) = BlobStore(net.root / A).blobs()
    await fetch_blob(blob, transport=net.joiner, store=net.store, donors=[A, B], max_bytes=len(data))
    assert net.store.read(blob) == data
    assert 2 * slow.traffic.sent_bytes < fast.traffic.sent_bytes < 6 * slow.traffic.sent_bytes
    assert now_s() < 1.2 * len(data) / 4e7 + 0.3


@pytest.mark.expects_warning("was damaged; it is not used")
@virtual
async def test_a_donor_without_an_intact_copy_is_replaced(net: Donors) -> None:
    net.donor(A)
    with (net.root / A / BLOB).open("r+b") as file:
        file.seek(4 * LEAF_BYTES)
        file.write(bytes(100))
    net.donor(C, data=None)
    for donor in (A, C):
        with pytest.raises(TransportError, match="lacks the blob"):
            await net.fetch(donor)
    assert now_s() < 2.0
    net.donor(B)
    assert await net.fetch(A, B) < len(DATA) - LEAF_BYTES, "the intact leaves of the damaged copy must be used"


@virtual
async def test_a_full_disk_is_a_user_error_and_leaves_written_before_are_kept(net: Donors) -> None:
    net.donor(A)
    net.donor(B)
    with largest_file(2 * LEAF_BYTES), pytest.raises(UserError, match=r"^cannot keep a blob in .*; free space"):
        await net.fetch(A, B)
    fetching = asyncio.ensure_future(net.fetch(A, B))
    await net.received(2 * LEAF_BYTES)
    with largest_file(2 * LEAF_BYTES), pytest.raises(UserError, match=r"^cannot keep a blob"):
        await fetching
    assert await net.fetch(A, B) < len(DATA) - LEAF_BYTES


# ---- donors that come and go ----


@virtual
async def test_a_donor_that_crashes_is_replaced(net: Donors) -> None:
    net.donor(A)
    slow = net.donor(B)
    set_link(net.network, B, JOINER, LinkSpec(latency_s=0.01, bytes_per_s=1e6))
    fetching = asyncio.ensure_future(net.fetch(A, B))
    await net.received(2 * LEAF_BYTES)
    net.network.crash(A)
    await fetching
    assert slow.traffic.sent_bytes > LEAF_BYTES


@virtual
async def test_a_cancelled_fetch_ends_only_when_no_thread_renames_its_file(
    net: Donors, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the next fetch of the same blob would rename it, too."""
    to_thread, begun, may_end = asyncio.to_thread, asyncio.Event(), asyncio.Event()

    async def finishing_slowly(function: Callable[..., object], *args: object, **kwargs: object) -> object:
        if function == net.store.finish:
            begun.set()
            await may_end.wait()
        return await to_thread(function, *args, **kwargs)

    monkeypatch.setattr(asyncio, "to_thread", finishing_slowly)
    net.donor(A)
    fetching = asyncio.ensure_future(net.fetch(A))
    await begun.wait()
    fetching.cancel()
    for _ in range(10):
        await asyncio.sleep(0)
    has_ended = fetching.done()
    may_end.set()
    await asyncio.wait([fetching])
    assert not has_ended


@virtual
async def test_a_cancelled_fetch_can_be_continued_and_damaged_leaves_are_fetched_again(net: Donors) -> None:
    net.donor(A)
    fetching = asyncio.ensure_future(net.fetch(A))
    await net.received(3 * LEAF_BYTES + 50_000)
    fetching.cancel()
    with pytest.raises(asyncio.CancelledError):
        await fetching
    with net.store.partial_path(BLOB).open("r+b") as file:
        file.seek(LEAF_BYTES)
        file.write(bytes(4096))
    net.store = BlobStore(net.store.root)
    assert 2 * LEAF_BYTES < await net.fetch(A) <= (NUM_LEAVES - 2) * LEAF_BYTES + 2000


@virtual
async def test_leaves_fetched_before_all_donors_fail_are_kept(net: Donors) -> None:
    async def two_leaves(stream: Stream, index: int) -> None:
        if index >= 2:
            raise StreamClosedError("no more")
        await honest(stream, index)

    with pytest.raises(TransportError, match="no peer was asked"):
        await net.fetch()
    with pytest.raises(TransportError, match="no peer was asked"):
        await net.fetch(JOINER)
    assert now_s() == 0.0
    net.donor(A, handler=scripted(two_leaves))
    for has_progress in (True, False):
        with pytest.raises(BlobUnavailableError) as caught:
            await net.fetch(A)
        assert caught.value.has_progress == has_progress
    net.donor(B)
    assert await net.fetch(B) < len(DATA) - 2 * LEAF_BYTES + 2000


@virtual
async def test_a_fetch_waits_for_donors_that_appear_later(net: Donors) -> None:
    known: list[PeerId] = [B]
    fetching = asyncio.ensure_future(net.fetch(donors=lambda: known))
    await asyncio.sleep(10)
    net.donor(A)
    known.append(A)
    await fetching
    assert now_s() < 12


@virtual
async def test_a_fetch_gives_up_only_after_a_time_without_progress(net: Donors) -> None:
    with pytest.raises(TransportError, match="no peer was asked"):
        await net.fetch(donors=list)
    assert PATIENCE_S <= now_s() < PATIENCE_S + 2

    async def one_leaf_per_stream(stream: Stream, index: int) -> None:
        await asyncio.sleep(12)
        await honest(stream, index)
        raise StreamClosedError("a relay allows no more")

    net.donor(A, handler=scripted(one_leaf_per_stream))
    await net.fetch(donors=lambda: [A])
    assert now_s() > 3 * PATIENCE_S


@virtual
async def test_a_donor_may_fail_more_than_a_thousand_times(net: Donors) -> None:
    with patch("protocol.blobs.donors.RETRY_S", 0.0), pytest.raises(BlobUnavailableError):
        await net.fetch(donors=lambda: [A])


@virtual
async def test_a_fetch_succeeds_over_a_link_that_often_breaks(net: Donors) -> None:
    net.donor(A)
    broken = LinkSpec(latency_s=0.01, bytes_per_s=1e7, stream_loss=0.9, spared_writes=4)
    set_link(net.network, A, JOINER, broken)
    await net.fetch(donors=lambda: [A])
    assert net.store.read(BLOB) == DATA


# ---- malicious donors ----


@pytest.mark.expects_warning("broke the blob protocol")
@virtual
async def test_donors_that_send_wrong_leaves_are_asked_once_and_the_leaves_are_not_kept(net: Donors) -> None:
    liars = [PeerId(f"liar-{index}") for index in range(2 * MAX_DONORS)]
    num_streams = 0

    async def count_and_lie(stream: Stream) -> None:
        nonlocal num_streams
        num_streams += 1
        await scripted(lie)(stream)

    for name in liars:
        net.donor(name, handler=count_and_lie)
    with pytest.raises(TransportError, match=r"now \(liar-\d+: leaf \d does not match its hash\)"):
        await net.fetch(*liars)
    assert num_streams == len(liars)
    net.donor(B)
    await net.fetch(*liars, B)


@pytest.mark.parametrize(
    ("size_bytes", "hashes"),
    [
        (len(DATA) + 1, LEAVES.hashes),
        (MAX_BLOB_BYTES, LEAVES.hashes),
        (len(DATA), bytes(len(LEAVES.hashes))),
        (len(DATA) - 1, LEAVES.hashes),
        (0, bytes(32)),
    ],
)
@pytest.mark.expects_warning("broke the blob protocol")
@virtual
async def test_after_a_wrong_leaf_list_no_leaf_is_requested(net: Donors, size_bytes: int, hashes: bytes) -> None:
    net.donor(A, handler=scripted(honest, size_bytes=size_bytes, hashes=hashes))
    with pytest.raises(TransportError):
        await net.fetch(A)
    assert not list(net.store.root.iterdir())
    assert net.joiner.traffic.received_bytes < 1000
    assert now_s() < 1.0
    net.donor(B)
    await net.fetch(A, B)


@virtual
async def test_a_leaf_that_arrived_only_in_part_is_fetched_again(net: Donors) -> None:
    num_broken = 0

    async def break_off(stream: Stream, index: int) -> None:
        nonlocal num_broken
        if index == 3 and num_broken < 3:
            num_broken += 1
            await stream.write(DATA[3 * LEAF_BYTES : 3 * LEAF_BYTES + 5000])
            raise StreamClosedError("gone in the middle of a leaf")
        await honest(stream, index)

    net.donor(A, handler=scripted(break_off))
    await net.fetch(A)
    assert num_broken == 3


@pytest.mark.parametrize("handler", [scripted(stall), scripted(drip), stall])
@virtual
async def test_a_stalled_donor_is_given_up_and_does_not_delay_the_others(net: Donors, handler: Handler) -> None:
    net.donor(A, handler=handler)
    with pytest.raises(TransportError, match=r"does not answer|too slowly"):
        await net.fetch(A)
    assert now_s() < 400
    net.donor(B)
    began_s = now_s()
    await net.fetch(A, B)
    assert now_s() - began_s < 2.0


# ---- malicious requests ----


async def write_slowly(stream: Stream, data: bytes) -> None:
    for byte in data:
        await stream.write(bytes([byte]))
        await asyncio.sleep(7)


@pytest.mark.expects_warning("broke the protocol /llm-node/blob")
@virtual
async def test_an_invalid_request_is_a_violation(net: Donors, caplog: Log) -> None:
    donor = net.donor(A)
    names = ("../secret", "/" + "a" * 63, BLOB + "\n", BLOB.upper())
    request = pack({"blob": BLOB, "needs_list": False})
    choices: list[Value] = [[-1], [NUM_LEAVES], [2**40], [True], ["0"], [2], [0, 0], [0, 1]]
    attempts = [
        [bomb(300)],
        [b"\xdf" + b"\xff" * 4],
        *([pack({"blob": name, "needs_list": True})] for name in names),
        *([request, pack({"bitmap": bitmap})] for bitmap in (b"", bytes([1 << NUM_LEAVES]))),
        *([request, pack({"bitmap": b"\3"}), pack({"leaves": leaves})] for leaves in choices),
    ]
    for frames in attempts:
        async with await net.joiner.open(A, BLOB_PROTOCOL) as stream:
            for frame in frames:
                await write_frame(stream, frame)
            with pytest.raises(StreamClosedError):
                await stream.read_exactly(1000)
    assert offenders(caplog) == [JOINER] * len(attempts)
    assert donor.incoming.num_bugs == 0


@virtual
async def test_streams_of_peers_that_write_slowly_or_do_not_read_are_closed(net: Donors) -> None:
    donor = net.donor(A)
    messages = [BlobRequest(blob=BLOB, needs_list=True), WantedLeaves(bitmap=b"\1"), ChosenLeaves(leaves=[0])]
    for num_messages in range(len(messages) + 1):
        async with await net.joiner.open(A, BLOB_PROTOCOL) as stream, asyncio.timeout(chunk_time_s(LEAF_BYTES) + 8):
            for message in messages[:num_messages]:
                await write_message(stream, message)
            with pytest.raises(StreamClosedError):
                await write_slowly(stream, (90).to_bytes(4) + bytes(90))
            assert not donor.streams


@pytest.mark.slow
@pytest.mark.net
async def test_a_blob_arrives_over_libp2p_although_one_of_two_donors_leaves(tmp_path: Path) -> None:
    from tests.protocol.nodes import transport_in

    async with AsyncExitStack() as stack, AsyncExitStack() as leaver:
        first = await stack.enter_async_context(transport_in(tmp_path / "a"))
        known = await first.addresses()
        second = await leaver.enter_async_context(transport_in(tmp_path / "b", initial_peers=known))
        joiner = await stack.enter_async_context(transport_in(tmp_path / "joiner", initial_peers=known))
        for transport, name in ((first, "a"), (second, "b")):
            store = BlobStore(tmp_path / name / "blobs")
            store.put(DATA)
            serve_blobs(transport, store)
        donors, store = [second.peer_id, first.peer_id], BlobStore(tmp_path / "joiner" / "blobs")
        fetching = asyncio.ensure_future(
            fetch_blob(BLOB, transport=joiner, store=store, donors=donors, max_bytes=len(DATA))
        )

        async def has_a_leaf() -> bool:
            return joiner.traffic.received_bytes > LEAF_BYTES

        await eventually(has_a_leaf)
        await leaver.aclose()
        await fetching
        assert store.read(BLOB) == DATA


@virtual
async def test_a_low_download_limit_is_not_split_among_donors_until_each_seems_too_slow(net: Donors) -> None:
    donors = [net.donor(name) for name in (A, B, C)]
    net.joiner.traffic.download.bytes_per_s = 50_000
    await net.fetch(A, B, C)
    assert sum(donor.traffic.sent_bytes > 0 for donor in donors) == 1
