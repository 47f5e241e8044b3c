"""Huge pages for large vectors."""

import mmap

import pytest
import torch

from kernels import huge_pages
from kernels.huge_pages import in_huge_pages


@pytest.mark.parametrize("has_huge_pages", [True, False])
def test_asking_for_huge_pages_does_not_change_a_tensor(has_huge_pages: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not has_huge_pages:
        monkeypatch.delattr(mmap, "MADV_HUGEPAGE", raising=False)
        huge_pages._madvise.cache_clear()
    try:
        for numel in (0, 1000, (1 << 23) + 1):
            x = torch.empty(numel)
            address = x.data_ptr()
            assert in_huge_pages(x) is x
            assert x.data_ptr() == address
            assert x.fill_(2.0).eq(2.0).all()
            assert in_huge_pages(x[1:]).eq(2.0).all()  # does not begin at a page boundary
    finally:
        huge_pages._madvise.cache_clear()
