"""The limit of a node's rate."""

import asyncio

import pytest

from protocol.wire.throttle import Throttle
from tests.protocol.samples import virtual


async def move(throttle: Throttle, num_bytes: int) -> float:
    """Seconds that a stream needs for these bytes."""
    started_s = asyncio.get_running_loop().time()
    for chunk in throttle.chunks(memoryview(bytes(num_bytes))):
        await throttle.pace(len(chunk))
    return asyncio.get_running_loop().time() - started_s


def limited(bytes_per_s: float) -> Throttle:
    throttle = Throttle()
    throttle.bytes_per_s = bytes_per_s
    return throttle


@virtual
async def test_streams_share_the_rate_and_a_short_message_does_not_wait_for_long_ones() -> None:
    throttle = limited(1e5)
    await asyncio.sleep(100)  # idle time is not saved up
    one, other, short = await asyncio.gather(*(move(throttle, size) for size in (500_000, 500_000, 100)))
    assert (one, other) == pytest.approx((10, 10), rel=0.02)
    assert short < 0.1


@virtual
async def test_a_new_rate_applies_to_a_transfer_in_progress() -> None:
    throttle = limited(1e5)
    asyncio.get_running_loop().call_later(5, setattr, throttle, "bytes_per_s", 5e5)
    assert await move(throttle, 1_000_000) == pytest.approx(6, rel=0.03)


@pytest.mark.parametrize(("other_bytes_per_s", "min_s", "max_s"), [(5e4, 1.7, 2.0), (1e6, 10, 120)])
@virtual
async def test_streams_leave_room_for_the_dht_but_never_stop(
    other_bytes_per_s: float, min_s: float, max_s: float
) -> None:
    throttle = limited(1e5)
    moving = asyncio.create_task(move(throttle, 100_000))
    while not moving.done():
        throttle.charge(int(other_bytes_per_s / 20))
        await asyncio.sleep(0.05)
    assert min_s < moving.result() < max_s
