"""The threads and processes that do the computing."""

import asyncio
import os
import sys
import threading
import time
from collections.abc import Iterator

import pytest
import torch

from node.computing.compute import NICENESS, ThreadCompute
from protocol.errors import OutOfMemoryError, ProtocolError, is_out_of_memory


@pytest.fixture
def compute() -> Iterator[ThreadCompute]:
    made = ThreadCompute()
    yield made
    made.close()


async def test_calls_run_one_after_another_in_a_thread_of_their_own(compute: ThreadCompute) -> None:
    running = 0
    threads = set()

    def work(number: int, *, twice: bool) -> int:
        nonlocal running
        running += 1
        assert running == 1
        threads.add(threading.get_ident())
        time.sleep(0.001)
        running -= 1
        return 2 * number if twice else number

    results = await asyncio.gather(*(compute.run(work, number, twice=True) for number in range(20)))
    assert results == [2 * number for number in range(20)]
    assert len(threads) == 1
    assert threading.get_ident() not in threads


async def test_training_waits_for_calls_that_follow_each_other(compute: ThreadCompute) -> None:
    first_may_end, second_has_begun, second_may_end = (threading.Event() for _ in range(3))

    def second() -> None:
        second_has_begun.set()
        second_may_end.wait()

    async def run_two() -> None:
        await compute.run(first_may_end.wait)
        await compute.run(second)

    others = asyncio.create_task(run_two())
    await asyncio.sleep(0)
    training = asyncio.create_task(compute.let_others_run())
    await asyncio.sleep(0)
    first_may_end.set()
    await asyncio.to_thread(second_has_begun.wait)
    has_waited = not training.done()
    second_may_end.set()
    await asyncio.gather(training, others)
    assert has_waited


async def test_an_error_is_raised_at_the_caller_and_the_next_call_works(compute: ThreadCompute) -> None:
    with pytest.raises(ZeroDivisionError):
        await compute.run(lambda: 1 // 0)
    assert await compute.run(lambda: 1) == 1


async def test_if_memory_runs_out_the_error_has_one_line_with_the_remedy() -> None:
    for run in (ThreadCompute().run, ThreadCompute().run_in_second_thread):
        with pytest.raises(OutOfMemoryError, match=r"^memory ran out \(.*\); close other programs"):
            await run(torch.empty, 1 << 60)


def test_a_bug_or_the_words_of_another_peer_are_no_lack_of_memory() -> None:
    assert is_out_of_memory(ExceptionGroup("", [MemoryError(), ExceptionGroup("", [torch.OutOfMemoryError()])]))
    assert not is_out_of_memory(ExceptionGroup("", [MemoryError(), KeyError()]))
    assert not is_out_of_memory(ProtocolError("out of memory"))


async def test_a_call_in_progress_is_finished_after_its_caller_was_cancelled(compute: ThreadCompute) -> None:
    begun, may_end = threading.Event(), threading.Event()
    ended = []

    def work() -> None:
        begun.set()
        may_end.wait()
        ended.append(True)

    task = asyncio.create_task(compute.run(work))
    await asyncio.to_thread(begun.wait)
    task.cancel()
    await asyncio.wait([task])
    may_end.set()
    await asyncio.to_thread(compute.close)
    assert task.cancelled()
    assert ended == [True], "close must wait for the call"


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a priority per thread")
async def test_only_the_computing_thread_has_a_low_priority(compute: ThreadCompute) -> None:
    own = os.getpriority(os.PRIO_PROCESS, 0)
    assert await compute.run(os.getpriority, os.PRIO_PROCESS, 0) == max(own, NICENESS)
    assert os.getpriority(os.PRIO_PROCESS, 0) == own


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a priority per thread")
async def test_a_priority_that_the_user_has_lowered_further_is_kept() -> None:
    """Raising it needs administrator rights. Without them, `nice -n 19 llm-node join` would fail."""

    def in_a_thread_of_lowest_priority() -> int:
        os.setpriority(os.PRIO_PROCESS, 0, 19)
        return asyncio.run(ThreadCompute().run(os.getpriority, os.PRIO_PROCESS, 0))

    assert await asyncio.to_thread(in_a_thread_of_lowest_priority) == 19


async def test_run_in_second_thread_does_not_wait_for_the_call_in_progress(compute: ThreadCompute) -> None:
    begun, may_end = threading.Event(), threading.Event()

    def long() -> None:
        begun.set()
        may_end.wait()

    running = asyncio.create_task(compute.run(long))
    await asyncio.to_thread(begun.wait)
    try:
        assert await compute.run_in_second_thread(lambda: 7) == 7
        assert not running.done()
    finally:
        may_end.set()
    await running


# ---- the duration of a call


async def test_the_time_before_a_call_begins_does_not_count(
    compute: ThreadCompute, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = [0.0]
    monkeypatch.setattr(time, "perf_counter", lambda: now_s[0])

    def work(seconds: float) -> str:
        now_s[0] += seconds
        return f"{seconds}"

    results = await asyncio.gather(*(compute.timed(work, seconds) for seconds in (2.0, 0.5)))
    assert results == [("2.0", 2.0), ("0.5", 0.5)]


async def test_a_duty_cycle_rests_after_each_computation(monkeypatch: pytest.MonkeyPatch) -> None:
    rests: list[float] = []

    async def sleep(seconds: float) -> None:
        rests.append(seconds)

    monkeypatch.setattr("node.computing.compute._with_seconds", lambda function: (function(), 2.0))
    monkeypatch.setattr("node.computing.compute.asyncio.sleep", sleep)
    compute = ThreadCompute()
    assert await compute.timed(int) == (0, 2.0)
    compute.duty = 0.25
    assert await compute.timed(int) == (0, 8.0)
    compute.close()
    assert rests == [6.0]


async def test_other_errors_of_torch_are_not_taken_for_a_lack_of_memory(compute: ThreadCompute) -> None:
    with pytest.raises(RuntimeError) as caught:
        await compute.run(torch.dot, torch.zeros(2), torch.zeros(3))
    assert caught.type is RuntimeError


async def test_steps_go_on_beside_a_background_call_but_other_calls_keep_their_order(compute: ThreadCompute) -> None:
    order, may_end = [], threading.Event()

    def background() -> None:
        order.append(("copy", compute.between_steps(threading.get_ident)))
        assert may_end.wait(30.0)
        order.append(("written", compute.is_beside_steps))

    first = asyncio.create_task(compute.run(lambda: order.append(("before", threading.get_ident()))))
    beside = asyncio.create_task(compute.run_beside_steps(background))
    last = asyncio.create_task(compute.run(lambda: order.append(("after", compute.is_beside_steps))))
    await first
    thread, _ = await compute.timed(threading.get_ident)
    assert not beside.done()
    assert not last.done()
    may_end.set()
    await asyncio.gather(beside, last)
    assert order == [("before", thread), ("copy", thread), ("written", True), ("after", False)]


async def test_a_cancelled_background_call_still_ends_before_the_next_call(compute: ThreadCompute) -> None:
    has_begun, may_end, order = threading.Event(), threading.Event(), list[int]()

    def background() -> None:
        has_begun.set()
        assert may_end.wait(30.0)
        order.append(1)

    beside = asyncio.create_task(compute.run_beside_steps(background))
    assert await asyncio.to_thread(has_begun.wait, 30.0)
    beside.cancel()
    after = asyncio.create_task(compute.run(order.append, 2))
    await compute.timed(int)
    may_end.set()
    await after
    assert order == [1, 2]
