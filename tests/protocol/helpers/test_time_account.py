"""Where a peer's time goes."""

import contextlib
import time

import pytest

from node.computing.compute import ThreadCompute
from protocol.helpers.time_account import spending


async def test_each_moment_counts_for_exactly_one_activity(monkeypatch: pytest.MonkeyPatch) -> None:
    passed_s: list[float] = []
    monkeypatch.setattr(time, "perf_counter", lambda: sum(passed_s))

    def average() -> float:
        with spending("averaging") as block:
            passed_s.append(2)
            with contextlib.suppress(MemoryError), spending("evaluation"):
                passed_s.append(4)
                raise MemoryError
            passed_s.append(8)
        return block.seconds

    with contextlib.closing(ThreadCompute()) as compute:
        compute.account.add_start(0.5)
        passed_s.append(1)
        compute.account.set_default("waiting")
        assert await compute.run(average) == 10
        await compute.timed(passed_s.append, 16)
        with spending("checkpoints"):  # not on the compute thread
            passed_s.append(32)
        totals_s = {name: seconds for name, seconds in compute.account.totals_s().items() if seconds}
    assert totals_s == {"starting": 1.5, "averaging": 10, "evaluation": 4, "gradients": 16, "waiting": 32}
