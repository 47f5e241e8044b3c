"""Trusted and unverified peers in one swarm. A round has 60 s, and a payload takes 14 s on a peer's uplink."""

import asyncio
from collections.abc import Iterable

import pytest

from averaging.config import UplinkConfig
from averaging.exchange import MIXED_PROTOCOL, PROTOCOL
from averaging.matchmaking.uplink_capacity import UplinkCapacity
from averaging.transfer import ExchangeResult
from protocol.identity import PeerId
from protocol.wire.slots import Member
from protocol.wire.transport import Stream
from tests.averaging.swarm import Averagers, open_swarm
from tests.protocol.samples import stall, virtual
from tests.protocol.uplinks import SharedUplinks

NUM_BYTES = 14_000


def home_uplinks() -> SharedUplinks:
    return SharedUplinks(lambda peer: 1000.0, latency_s=0.01, burst_s=0.5)


def invite(swarm: Averagers, *, num_trusted: int) -> None:
    swarm.members = {
        peer: Member(invitation="friends" if number < num_trusted else "forum", is_trusted=number < num_trusted)
        for number, peer in enumerate(swarm.ids)
    }


def averaged(results: Iterable[ExchangeResult], among: list[PeerId]) -> dict[PeerId | None, float]:
    return {result.partner: result.seconds for result in results if result.remote and result.partner in among}


@pytest.fixture(autouse=True)
def scaled_uplinks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.wire.messages.MIN_BYTES_PER_S", 10.0)


async def play(*, num_trusted: int, num_public: int, are_silent: bool) -> tuple[list[object], int]:
    """The trusted peers' exchanges with each other in 12 rounds, and the number of those with public peers."""
    num_silent = num_public if are_silent else 0
    async with open_swarm(
        num_trusted + num_public, network=home_uplinks(), partners=2, num_bytes=NUM_BYTES, num_silent=num_silent
    ) as swarm:
        invite(swarm, num_trusted=num_trusted)
        for transport in swarm.transports[len(swarm.averagers) :]:
            transport.handle(PROTOCOL, stall)
            transport.handle(MIXED_PROTOCOL, stall)
        rounds = await asyncio.gather(*(swarm.all_meet(round=round, at_s=70.0 * round) for round in range(12)))
    trusted, public = swarm.ids[:num_trusted], swarm.ids[num_trusted:]
    results = [of for all_peers in rounds for of in all_peers[:num_trusted]]
    return [averaged(of, trusted) for of in results], sum(len(averaged(of, public)) for of in results)


@pytest.mark.slow
@pytest.mark.parametrize("are_silent", [False, True])
@pytest.mark.parametrize("num_trusted", [2, 3])
@virtual
async def test_trusted_peers_average_with_each_other_as_if_there_were_no_public_ones(
    num_trusted: int, are_silent: bool
) -> None:
    alone, _ = await play(num_trusted=num_trusted, num_public=0, are_silent=False)
    found, num_mixed = await play(num_trusted=num_trusted, num_public=6, are_silent=are_silent)
    assert found == [pytest.approx(seconds, abs=1.0) for seconds in alone]
    assert are_silent or num_mixed >= 6 * num_trusted


@virtual
async def test_each_candidate_that_never_answers_is_named() -> None:
    async with open_swarm(3, num_silent=2) as swarm:
        invite(swarm, num_trusted=1)
        for transport in swarm.transports[1:]:
            transport.handle(MIXED_PROTOCOL, stall)
        results = await swarm.meet(0)
    assert {(result.partner, result.outcome) for result in results} == {(peer, "timeout") for peer in swarm.ids[1:]}


@virtual
async def test_silent_public_peers_do_not_make_a_trusted_peer_sit_out_rounds() -> None:
    async with open_swarm(2, num_silent=1) as swarm:
        invite(swarm, num_trusted=1)
        swarm.transports[1].handle(MIXED_PROTOCOL, stall)
        for round in range(12):
            assert await swarm.meet(0, round=round)
        assert not swarm.averagers[0].is_uplink_too_slow


@pytest.mark.parametrize(("round_s", "chunk_bytes"), [(170.0, 640), (60.0, 100)])
@virtual
async def test_a_public_peer_waits_while_its_payload_is_paused_for_the_next_trusted_exchange(
    round_s: float, chunk_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a pause, a whole chunk may take 74 s, and a short one 20 s."""
    for module in ("protocol.wire.messages", "averaging.transfer"):
        monkeypatch.setattr(f"{module}.CHUNK_BYTES", chunk_bytes)
    network = SharedUplinks(lambda peer: NUM_BYTES / (0.55 * round_s), latency_s=0.01, burst_s=0.5)
    async with open_swarm(3, network=network, partners=2, num_bytes=NUM_BYTES, num_slices=4) as swarm:
        invite(swarm, num_trusted=2)
        first, _ = await asyncio.gather(
            *(swarm.all_meet(round=round, at_s=round * round_s, deadline_s=round_s, num_rounds=4) for round in (0, 1))
        )
    assert {result.outcome for result in first[2]} == {"averaged"}


@pytest.mark.parametrize("is_busy", [False, True])
@virtual
async def test_other_traffic_does_not_make_an_uplink_seem_slow(is_busy: bool) -> None:
    """Peer 0 also serves a download, as it does with snapshots. Its exchanges then take twice as long."""

    async def send_for_ever(stream: Stream) -> None:
        while is_busy:
            await stream.write(bytes(500))

    async def download(stream: Stream) -> None:
        while is_busy:
            await stream.read_exactly(500)

    async with open_swarm(3, network=home_uplinks(), num_bytes=NUM_BYTES, num_silent=1) as swarm:
        swarm.transports[0].handle("/download", send_for_ever)
        swarm.ids.pop()
        async with await swarm.transports[2].open(swarm.ids[0], "/download") as stream:
            downloading = asyncio.create_task(download(stream))
            rounds = await asyncio.gather(*(swarm.all_meet(round=round, at_s=60.0 * round) for round in range(6)))
            downloading.cancel()
    assert (rounds[-1][0][0].seconds > 20.0) == is_busy
    assert swarm.averagers[0].payload_s == pytest.approx(14.0, rel=0.15)


@virtual
async def test_exchanges_with_public_peers_alone_do_not_measure_the_uplink_for_the_pace() -> None:
    async with open_swarm(2, network=home_uplinks(), num_bytes=NUM_BYTES) as swarm:
        invite(swarm, num_trusted=0)
        assert swarm.pairs(await swarm.all_meet())
    assert swarm.averagers[0].payload_s == 0.0


@pytest.mark.parametrize(("round_s", "is_too_slow"), [(10.0, True), (20.0, False)])
def test_a_slow_uplink_is_tried_again_when_rounds_get_longer(round_s: float, is_too_slow: bool) -> None:
    config = UplinkConfig()
    capacity = UplinkCapacity(max_partners=2, num_optional=0, num_slices=1, config=config)
    for _ in range(config.num_measurements):
        capacity.begin_round(round_s=10.0, pace=1.0)
        capacity.measure([], has_timeouts=True)
    capacity.begin_round(round_s=round_s, pace=1.0)
    assert capacity.is_too_slow == is_too_slow


@virtual
async def test_uploads_of_blobs_are_told_while_an_exchange_is_in_progress() -> None:
    async with open_swarm(2, network=home_uplinks(), num_bytes=NUM_BYTES) as swarm:
        meeting = asyncio.create_task(swarm.all_meet(round=0))
        await asyncio.sleep(7.0)
        assert swarm.transports[0].traffic.num_exchanges == 1
        await meeting
        assert swarm.transports[0].traffic.num_exchanges == 0
