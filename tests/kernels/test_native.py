"""Loading C libraries."""

import ctypes
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

import pytest

from kernels import int8, native


def test_a_library_that_was_not_compiled_is_reported_as_missing(tmp_path: Path) -> None:
    assert native.library_named("outer_step", tmp_path) is None


def test_a_library_that_an_older_version_has_left_in_a_clone_is_not_loaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for suffix in (EXTENSION_SUFFIXES[0], ".abi3.so"):
        (tmp_path / f"_outer_step{suffix}").touch()
    monkeypatch.setattr(ctypes, "CDLL", str)
    assert str(native.library_named("outer_step", tmp_path)).endswith(".abi3.so")


def test_int8_does_without_its_library_if_openmp_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(name: str) -> None:
        raise OSError("libgomp.so.1: cannot open shared object file")

    monkeypatch.setattr(int8, "library_named", fail)
    assert int8._library.__wrapped__() is None
