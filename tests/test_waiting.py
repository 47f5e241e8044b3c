"""A wait that would never end fails, and says what it waited for."""

import asyncio

import pytest

from tests.protocol.samples import now_s, virtual
from tests.waiting import TIMEOUT_S, eventually, eventually_blocking


@virtual
async def test_the_deadline_is_in_virtual_time_and_the_error_shows_the_condition() -> None:
    peers = ["a"]
    with pytest.raises(AssertionError, match=r"len\(peers\) == 2.*\npeers = \['a'\]"):
        await eventually(lambda: len(peers) == 2)
    assert now_s() == pytest.approx(TIMEOUT_S)


@virtual
async def test_a_condition_that_hangs_fails_but_its_own_timeout_is_passed_on() -> None:
    with pytest.raises(AssertionError, match="still false"):
        await eventually(asyncio.Event().wait)
    with pytest.raises(TimeoutError):
        await eventually(lambda: asyncio.wait_for(asyncio.Event().wait(), 1.0))


def test_a_blocking_wait_returns_the_value_or_fails() -> None:
    assert eventually_blocking(["found", None].pop) == "found"
    with pytest.raises(AssertionError, match="lambda: False"):
        eventually_blocking(lambda: False, timeout_s=0.0)
