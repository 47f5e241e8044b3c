"""Blobs in a crowd whose nodes have equal uplinks. Leaves are tiny, but take as long as real ones at 20 Mbit/s."""

import asyncio
import contextlib
import functools
import random
from collections.abc import AsyncIterator, Coroutine, Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from protocol.blobs.donors import BlobSources, Donors
from protocol.blobs.store import BlobStore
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
from protocol.errors import TransportError
from protocol.helpers.bounded_table import Priority, Rank
from protocol.identity import BlobId, PeerId
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.simulated.uplinks import Uplinks
from protocol.wire.messages import read_message, write_message
from protocol.wire.slots import Member
from protocol.wire.transport import Gatekeeper, Stream
from tests.protocol.samples import identity, now_s, stall, virtual

LEAF_BYTES = 4096
LEAF_S = 0.4
BOOTSTRAP, HOLDER, *OTHERS = (identity(number).peer_id for number in range(34))


class LeafUplinks(Uplinks):
    """Only leaves take time, and count as traffic."""

    async def send(self, peer: PeerId, protocol: str, data: bytes | memoryview) -> int:
        return await super().send(peer, protocol, data) if len(data) == LEAF_BYTES else 0


class BlobCrowd:
    def __init__(self, root: Path) -> None:
        self.public: set[PeerId] = set()
        self.leaf_s: dict[PeerId, float] = {}
        self.uplinks = LeafUplinks(lambda peer: LEAF_BYTES / self.leaf_s.get(peer, LEAF_S))
        self.network = MemoryNetwork(link=LinkSpec(latency_s=0.03), uplinks=self.uplinks)
        self.transports = {peer: MemoryTransport(self.network, peer) for peer in (BOOTSTRAP, HOLDER, *OTHERS)}
        self.stores = {peer: BlobStore(root / peer) for peer in self.transports}
        gate = SimpleNamespace(
            member=self._member,
            priority=lambda peer: (
                Priority(Rank.CONNECTED, "crowd") if peer in self.public else Priority(Rank.TRUSTED, peer)
            ),
            note_call=lambda peer: None,
            lapse_check=lambda peer: bool,
        )
        for peer, transport in self.transports.items():
            self.network.add(transport)
            transport.incoming.gate = cast(Gatekeeper, gate)
            serve_blobs(transport, self.stores[peer], bootstrap_node=BOOTSTRAP, uplink_bytes_per_s=LEAF_BYTES / LEAF_S)

    def _member(self, peer: PeerId) -> Member:
        return Member("crowd", is_trusted=False) if peer in self.public else Member("friends", is_trusted=True)

    def put(self, peer: PeerId, num_leaves: int) -> BlobId:
        return self.stores[peer].put(random.Random(num_leaves).randbytes(num_leaves * LEAF_BYTES))

    def num_sent(self, peer: PeerId) -> int:
        return self.transports[peer].traffic.sent_bytes // LEAF_BYTES

    async def fetch(self, peer: PeerId, blob: BlobId, donors: Donors = (HOLDER,)) -> float:
        """Returns the duration, in multiples of LEAF_S."""
        began_s = now_s()
        await fetch_blob(blob, transport=self.transports[peer], store=self.stores[peer], donors=donors, max_bytes=2**30)
        return (now_s() - began_s) / LEAF_S

    async def leech(self, peer: PeerId, blob: BlobId, *, stalls: bool = False) -> None:
        """Download the first leaf from HOLDER again and again. A stalling peer never ends its turn."""
        while True:
            with contextlib.suppress(TransportError):
                async with await self.transports[peer].open(HOLDER, BLOB_PROTOCOL) as stream:
                    await write_message(stream, BlobRequest(blob=blob, needs_list=False))
                    await read_message(stream, BlobReply)
                    await write_message(stream, WantedLeaves(bitmap=b"\1"))
                    await write_message(stream, ChosenLeaves(leaves=(await read_message(stream, BlobReply)).leaves))
                    await stream.read_exactly(LEAF_BYTES + stalls)
            await asyncio.sleep(2.0)


@pytest.fixture
def crowd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> BlobCrowd:
    for module in ("store", "transfer"):
        monkeypatch.setattr(f"protocol.blobs.{module}.LEAF_BYTES", LEAF_BYTES)
    return BlobCrowd(tmp_path)


@contextlib.asynccontextmanager
async def meanwhile(work: Iterable[Coroutine[None, None, object]], *, head_start_s: float = 5.0) -> AsyncIterator[None]:
    async with asyncio.TaskGroup() as group:
        tasks = list(map(group.create_task, work))
        await asyncio.sleep(head_start_s)
        yield
        for task in tasks:
            task.cancel()


@virtual
async def test_a_blob_reaches_a_crowd_that_knows_only_its_holder_in_a_few_upload_times(crowd: BlobCrowd) -> None:
    blob = crowd.put(HOLDER, 24)
    assert max(await asyncio.gather(*(crowd.fetch(peer, blob) for peer in OTHERS[:16]))) < 3 * 24
    assert sum(map(crowd.num_sent, crowd.transports)) < 1.1 * 16 * 24


@virtual
async def test_the_bootstrap_node_and_small_blobs_do_not_wait_behind_a_crowd(crowd: BlobCrowd) -> None:
    blob = crowd.put(HOLDER, 16)
    async with meanwhile(crowd.leech(peer, blob) for peer in OTHERS[1:16]):
        assert await crowd.fetch(BOOTSTRAP, blob) < 2.5 * 16
        assert await crowd.fetch(OTHERS[0], crowd.put(HOLDER, 2)) < 4 * 2


@pytest.mark.parametrize("is_public", [False, True])
@virtual
async def test_many_stalling_downloaders_do_not_block_another_one(crowd: BlobCrowd, is_public: bool) -> None:
    blob = crowd.put(HOLDER, 40)
    crowd.public = set(OTHERS[not is_public :])
    async with meanwhile((crowd.leech(peer, blob, stalls=True) for peer in OTHERS[1:17]), head_start_s=60.0):
        assert await crowd.fetch(OTHERS[0], blob) < 2 * 40


@virtual
async def test_a_very_slow_uplink_is_not_divided_among_all_downloaders(crowd: BlobCrowd) -> None:
    crowd.leaf_s[HOLDER] = 1000.0
    blob = crowd.put(HOLDER, 8)
    async with meanwhile((crowd.leech(peer, blob) for peer in OTHERS[:12]), head_start_s=10.0):
        assert crowd.uplinks[HOLDER].sent_bytes.total() <= 5 * LEAF_BYTES


@virtual
async def test_a_very_slow_uplink_still_delivers_shards_to_a_crowd(
    crowd: BlobCrowd, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("protocol.wire.messages.MIN_BYTES_PER_S", LEAF_BYTES / 64)  # the deadline of a real leaf
    crowd.leaf_s[HOLDER] = leaf_s = 20 * LEAF_S
    num_shards = 0

    async def fetch_shards(peer: PeerId) -> None:
        nonlocal num_shards
        while True:
            with contextlib.suppress(BlobUnavailableError):
                await crowd.fetch(peer, crowd.stores[HOLDER].put(f"{peer} {now_s()}".encode().ljust(LEAF_BYTES)))
                num_shards += 1

    async with meanwhile(map(fetch_shards, OTHERS[:16]), head_start_s=30 * leaf_s):
        assert num_shards >= 20


@virtual
async def test_an_exchange_gets_half_of_the_uplink(crowd: BlobCrowd) -> None:
    blob = crowd.put(HOLDER, 8)
    crowd.transports[HOLDER].traffic.num_exchanges = 1
    async with meanwhile(crowd.leech(peer, blob) for peer in OTHERS[:8]):
        began_s = now_s()
        await crowd.uplinks[HOLDER].send_bulk(20 * LEAF_BYTES, kind="exchange")
        assert now_s() - began_s < 2 * 20 * LEAF_S


@virtual
async def test_the_bootstrap_node_does_not_shut_out_a_newcomer_during_exchanges(crowd: BlobCrowd) -> None:
    crowd.transports[HOLDER].traffic.num_exchanges = 1
    async with meanwhile([crowd.fetch(BOOTSTRAP, crowd.put(HOLDER, 100), [HOLDER])], head_start_s=0.1):
        assert await crowd.fetch(OTHERS[0], crowd.put(HOLDER, 10), [HOLDER]) < 3 * 10


@virtual
async def test_the_bootstrap_node_sends_a_shard_once_and_then_names_its_holders(crowd: BlobCrowd) -> None:
    shard = crowd.put(BOOTSTRAP, 1)
    sources = BlobSources(lambda: [BOOTSTRAP], guesses=lambda: OTHERS[::-1])
    for peer in OTHERS[:6]:
        assert await crowd.fetch(peer, shard, sources) < 2.5
        assert crowd.transports[peer].counts.streams <= 3
    assert crowd.num_sent(BOOTSTRAP) == 1
    assert sum(map(crowd.num_sent, OTHERS)) == 5
    crowd.network.crash(BOOTSTRAP)
    assert await crowd.fetch(HOLDER, shard, sources) < 5


@pytest.mark.parametrize("is_slow", [False, True])
@virtual
async def test_the_bootstrap_node_sends_weights_only_if_the_other_holder_is_slow(
    crowd: BlobCrowd, is_slow: bool
) -> None:
    crowd.put(BOOTSTRAP, 40)
    crowd.leaf_s[HOLDER] = 2.0 if is_slow else LEAF_S
    assert await crowd.fetch(OTHERS[0], crowd.put(HOLDER, 40), [BOOTSTRAP, HOLDER]) < 1.5 * 40
    assert bool(crowd.num_sent(BOOTSTRAP)) == is_slow


@virtual
async def test_many_stalling_donors_do_not_keep_a_download_from_a_trusted_holder(crowd: BlobCrowd) -> None:
    blob = crowd.put(HOLDER, 20)
    leaves = crowd.stores[HOLDER].leaves(blob)

    async def offer_all_and_stall(stream: Stream) -> None:
        reply = functools.partial(BlobReply, status="ok", size_bytes=leaves.size_bytes, peers=[*OTHERS[-8:]])
        request = await read_message(stream, BlobRequest)
        await write_message(stream, reply())
        await stream.write(leaves.hashes * request.needs_list)
        wanted = int.from_bytes((await read_message(stream, WantedLeaves)).bitmap, "little")
        await write_message(stream, reply(leaves=[index for index in range(20) if wanted >> index & 1], max_leaves=20))
        await stall(stream)

    crowd.public = set(OTHERS)
    for peer in OTHERS[1:]:
        crowd.transports[peer].handle(BLOB_PROTOCOL, offer_all_and_stall)
    assert await crowd.fetch(OTHERS[0], blob, lambda: OTHERS[:16] + [HOLDER] * (now_s() > 7)) < 2.5 * 20


@virtual
async def test_downloaders_give_up_when_the_only_holder_has_gone(crowd: BlobCrowd) -> None:
    blob = crowd.put(HOLDER, 20)
    asyncio.get_running_loop().call_later(3.0, crowd.network.crash, HOLDER)
    errors = await asyncio.gather(*(crowd.fetch(peer, blob) for peer in OTHERS[:3]), return_exceptions=True)
    assert all(isinstance(error, BlobUnavailableError) and error.has_progress for error in errors)
    assert now_s() < 60


@pytest.mark.parametrize("is_public", [False, True])
@virtual
async def test_a_blob_is_not_missing_while_a_trusted_holder_is_busy(crowd: BlobCrowd, is_public: bool) -> None:
    async def be_busy(stream: Stream) -> None:
        await read_message(stream, BlobRequest)
        await write_message(stream, BlobReply(status="busy"))

    crowd.public = {HOLDER} if is_public else set()
    crowd.transports[HOLDER].handle(BLOB_PROTOCOL, be_busy)
    with pytest.raises(BlobUnavailableError) as caught:
        await crowd.fetch(OTHERS[0], crowd.put(HOLDER, 8), [HOLDER, BOOTSTRAP])
    assert caught.value.is_missing == is_public
    assert now_s() == pytest.approx(60 if is_public else 300, abs=5)
