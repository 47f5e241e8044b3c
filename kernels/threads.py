"""Runs independent torch computations in parallel threads."""

import math
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

import torch

_SPEEDUP = 0.7
"""With n threads, torch runs an operation about n ** _SPEEDUP times as fast as with one."""


def in_threads[T, R](work: Callable[[T], R], items: Sequence[T], *, max_workers: int | None = None) -> list[R]:
    """Call `work` for all items in several threads, and return the results in the same order.

    By default torch divides every operation among all threads, which then wait for the slowest of them. Here each call
    gets a single thread. If there are fewer items than threads, each call gets several.

    Args:
        max_workers: how many calls may run at the same time; None for as many as torch uses threads.
    """
    total = torch.get_num_threads()
    max_workers = min(total, len(items), max_workers or total)
    # How many calls to run at once, so that all are finished soonest.
    number = min(
        range(max(1, max_workers), 0, -1),
        key=lambda number: math.ceil(len(items) / number) / (total // number) ** _SPEEDUP,
    )
    if number == 1:
        return [work(item) for item in items]
    try:
        with ThreadPoolExecutor(number, initializer=torch.set_num_threads, initargs=(total // number,)) as threads:
            return list(threads.map(work, items))
    finally:
        torch.set_num_threads(total)  # the threads have also changed the default for new ones
