"""Polls a condition for which there is no event to wait for."""

import asyncio
import inspect
import reprlib
import time
from collections.abc import Callable

from protocol.simulated.virtual_time import VirtualTimeLoop

TIMEOUT_S = 500.0
"""Only ends a wait that would never end, so it is long enough for a busy machine. It is below pytest's timeout and the
limit of `story` (tests/bootstrap/stories.py), whose errors do not name the condition."""
_POLL_S = 0.02
_VIRTUAL_POLL_S = 0.25


async def eventually(
    condition: Callable[[], object], *, timeout_s: float = TIMEOUT_S, poll_s: float | None = None
) -> None:
    """Wait until `condition`, which may be asynchronous, is true. Times are those of the loop, so they can be virtual."""
    if poll_s is None:
        poll_s = _VIRTUAL_POLL_S if isinstance(asyncio.get_running_loop(), VirtualTimeLoop) else _POLL_S
    try:
        async with asyncio.timeout(timeout_s) as deadline:
            while not (await found if inspect.isawaitable(found := condition()) else found):  # noqa: ASYNC110
                await asyncio.sleep(poll_s)
    except TimeoutError as error:
        if deadline.expired():
            raise _failure(condition, timeout_s) from error
        raise


def eventually_blocking[T](
    condition: Callable[[], T | None], *, timeout_s: float = TIMEOUT_S, poll_s: float = _POLL_S
) -> T:
    """`eventually` for code without an event loop. Returns the first true value of `condition`."""
    deadline_s = time.monotonic() + timeout_s
    while not (found := condition()):
        if time.monotonic() >= deadline_s:
            raise _failure(condition, timeout_s)
        time.sleep(poll_s)
    return found


def _failure(condition: Callable[[], object], timeout_s: float) -> AssertionError:
    """An error that shows the code of the condition and the variables that it reads."""
    lines = [repr(condition)]
    if inspect.isfunction(condition):
        short = reprlib.Repr()
        short.maxdict = short.maxlist = 50
        short.maxstring = short.maxother = 200
        variables = inspect.getclosurevars(condition).nonlocals
        lines = [inspect.getsource(condition).strip(), *(f"{k} = {short.repr(v)}" for k, v in variables.items())]
    return AssertionError("\n".join([f"this condition was still false after {timeout_s:g} s:", *lines]))
