"""A peer's payloads queue for its uplink, the most urgent first."""

import asyncio

import pytest

from node.learners.pipeline.uplink import HOLD_SHARE, MAX_SPEEDS, MIN_SPEEDS, Uplink
from tests.protocol.samples import virtual

SIZE = 1000


async def send(uplink: Uplink, *, seconds: float, hop: int = 1) -> float:
    """Send a payload that takes this long. Returns the time at which it began."""
    release = await uplink.acquire(SIZE, hop=hop)
    began_s = asyncio.get_running_loop().time()
    await asyncio.sleep(seconds)
    uplink.note_arrival(SIZE, began_s=began_s)
    release()
    return began_s


async def measured() -> Uplink:
    """An uplink on which a payload takes a second."""
    uplink = Uplink()
    for _ in range(MIN_SPEEDS):
        await send(uplink, seconds=1.0)
    return uplink


async def waits(uplink: Uplink, *seconds: float) -> list[float]:
    """How long payloads wait that are ready at the same time, and take this long."""
    now_s = asyncio.get_running_loop().time()
    return [began_s - now_s for began_s in await asyncio.gather(*(send(uplink, seconds=each) for each in seconds))]


@virtual
async def test_the_payload_with_the_longest_way_left_goes_first() -> None:
    uplink = await measured()
    hops = (3, 5, 2, 1, 2)
    began = await asyncio.gather(*(send(uplink, seconds=1.0, hop=hop) for hop in hops))
    assert sorted(range(len(hops)), key=began.__getitem__) == [0, 3, 2, 4, 1]


@virtual
async def test_a_slow_peer_holds_the_uplink_no_longer_than_a_fast_one() -> None:
    assert await waits(await measured(), 100.0, 1.0, 1.0) == pytest.approx([0.0, HOLD_SHARE, 2 * HOLD_SHARE])


@virtual
async def test_a_payload_that_arrives_early_frees_the_uplink() -> None:
    assert await waits(await measured(), 0.1, 1.0) == pytest.approx([0.0, 0.1])


@virtual
async def test_payloads_that_shared_the_uplink_show_its_whole_speed() -> None:
    uplink = Uplink()
    assert await waits(uplink, *[4.0] * 4) == [0.0] * 4, "no payload waits while the speed is unknown"
    assert await waits(uplink, 9.0, 9.0) == pytest.approx([0.0, HOLD_SHARE])


@virtual
async def test_waits_become_longer_if_the_uplink_stays_slower() -> None:
    uplink = await measured()
    for _ in range(2 * MAX_SPEEDS):
        await send(uplink, seconds=5.0)
    assert await waits(uplink, 5.0, 5.0) == pytest.approx([0.0, 5 * HOLD_SHARE])


@pytest.mark.parametrize("has_begun", [False, True])
@virtual
async def test_a_cancelled_payload_does_not_keep_the_uplink(has_begun: bool) -> None:
    uplink = await measured()
    release = await uplink.acquire(SIZE, hop=1)
    waiting = asyncio.create_task(uplink.acquire(SIZE, hop=1))
    await asyncio.sleep(0.1)
    for action in (release, waiting.cancel) if has_begun else (waiting.cancel, release):
        action()
    assert await waits(uplink, 1.0) == [0.0]
