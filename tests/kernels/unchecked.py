"""A process remembers the result of each check (kernels/checks.py). A test that plants a fault needs its own results."""

import contextlib
from collections.abc import Iterator
from unittest import mock

from kernels import checks


@contextlib.contextmanager
def nothing_checked() -> Iterator[None]:
    """Inside this block, checks run as in a new process. Their results are forgotten afterwards."""
    with mock.patch.multiple(checks, _problems={}, _stores={}):
        yield
