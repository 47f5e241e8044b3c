"""The fixture `world`, with which a test runs on both transports: the simulated network and the real one."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.protocol.transports import Transports


@pytest.fixture(params=["memory", pytest.param("libp2p", marks=[pytest.mark.net, pytest.mark.slow])])
async def world(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Transports]:
    before = asyncio.all_tasks()
    async with AsyncExitStack() as stack:
        yield Transports(request.param, tmp_path, stack)
    assert asyncio.all_tasks() - before <= {asyncio.current_task()}, "a task was left behind"
