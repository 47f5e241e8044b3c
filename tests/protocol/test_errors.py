"""Errors of other libraries fit into our messages."""

import pytest

from protocol.errors import one_line


@pytest.mark.parametrize(
    ("message", "line"),
    [
        ("\nno kernel image\nCompile with TORCH_USE_CUDA_DSA", "no kernel image"),
        ("Invalid field 'size':\n    expected int", "Invalid field 'size': expected int"),
        ("a; b\x1b[2J", "a, b\\x1b[2J"),
        ("x" * 1000, "x" * 199 + "…"),
        ("", "RuntimeError"),
    ],
    ids=["several lines", "colon", "unsafe", "long", "empty"],
)
def test_an_error_becomes_one_printable_line(message: str, line: str) -> None:
    assert one_line(RuntimeError(message)) == line
