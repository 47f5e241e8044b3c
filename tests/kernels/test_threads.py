"""Work in several threads."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from kernels.threads import in_threads


@pytest.mark.usefixtures("six_threads")
@pytest.mark.parametrize(
    ("num_items", "max_workers", "num_threads"),
    [(0, None, []), (1, None, [6]), (2, None, [3]), (8, None, [2]), (30, 2, [3]), (30, None, [1])],
)
def test_the_calls_share_the_threads_so_that_few_have_nothing_to_do(
    num_items: int, max_workers: int | None, num_threads: list[int]
) -> None:
    found = in_threads(lambda item: (item, torch.get_num_threads()), range(num_items), max_workers=max_workers)
    assert [item for item, _ in found] == [*range(num_items)]
    assert [*{number for _, number in found}] == num_threads
    with pytest.raises(ZeroDivisionError):
        in_threads(lambda item: 1 // item, range(num_items + 2))
    with ThreadPoolExecutor() as new:
        assert new.submit(torch.get_num_threads).result() == 6
