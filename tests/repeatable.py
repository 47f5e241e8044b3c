"""Makes tests in virtual time repeat exactly, however fast or busy the machine is.

`VirtualTimeLoop` fixes the order of tasks. This plugin replaces what the code on that loop reads from outside:

- Secrets and nonces come from a generator whose seed is the name of the test.
- Each reading of `time.perf_counter` or `time.monotonic` is one tick later. So all computations seem to be quick.
- `os.fsync` does not wait for the disk.
- Sets of strings have a fixed order in the workers of xdist. To get the same without `-n`, set PYTHONHASHSEED=0.

For every test, torch's global generator is seeded, and the recursion limit is reset, because `torch.compile` raises it.
"""

import asyncio
import functools
import itertools
import os
import random
import sys
import time
from collections.abc import Callable

import pytest

from protocol.simulated.virtual_time import VirtualTimeLoop

TICK_S = 2.0**-10
"""A power of two, so that differences have no rounding errors."""
_RECURSION_LIMIT = sys.getrecursionlimit()
_secret_rng = random.Random(0)


class _Replacement:
    """Stands in for a built-in function. Other threads, and code outside a `VirtualTimeLoop`, still get the real one."""

    def __init__(self, real: Callable[..., object], simulated: Callable[..., object]) -> None:
        functools.update_wrapper(self, real)
        self._real = real
        self._simulated = simulated

    def __call__(self, *args: object) -> object:
        is_virtual = isinstance(asyncio._get_running_loop(), VirtualTimeLoop)
        return (self._simulated if is_virtual else self._real)(*args)


def _replace_in_virtual_time(owner: object, name: str, simulated: Callable[..., object]) -> None:
    setattr(owner, name, _Replacement(getattr(owner, name), simulated))


def install() -> None:
    """Patch this process for good."""
    ticks = itertools.count(1)
    for name in ("perf_counter", "monotonic"):
        _replace_in_virtual_time(time, name, lambda: next(ticks) * TICK_S)
    _replace_in_virtual_time(os, "urandom", _secret_rng.randbytes)
    _replace_in_virtual_time(random, "_urandom", _secret_rng.randbytes)  # the source of `secrets`
    _replace_in_virtual_time(os, "fsync", lambda descriptor: None)


def reseed(name: str) -> None:
    """Make the following draws independent of the earlier ones."""
    _secret_rng.seed(name)
    if (torch := sys.modules.get("torch")) is not None:
        torch.default_generator.manual_seed(0)


def pytest_configure(config: pytest.Config) -> None:
    install()
    if hasattr(config, "workerinput"):  # real nodes must agree although their sets have different orders
        os.environ.pop("PYTHONHASHSEED", None)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes() -> None:
    """Python reads this variable only when it starts."""
    os.environ.setdefault("PYTHONHASHSEED", "0")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """A test does not depend on the tests before it."""
    reseed(item.nodeid)
    sys.setrecursionlimit(_RECURSION_LIMIT)
