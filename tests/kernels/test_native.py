"""Loading C libraries."""

from pathlib import Path

from kernels import native


def test_a_library_that_was_not_compiled_is_reported_as_missing(tmp_path: Path) -> None:
    assert native.library_named("outer_step", tmp_path) is None
