"""Decorators for tests that need a GPU.

    @on(GpuSpec(), GpuSpec(has_bf16=False))
    @in_own_process
    def test_ones_add_up(gpu: Gpu) -> None:
        assert torch.ones(2, device=gpu.device).sum() == 2

Installing the emulated GPU cannot be undone, so it is never installed in pytest's own process. A test either has
`in_own_process`, or it starts `llm-node` with `gpu.program`.
"""

import ast
import dataclasses
import functools
import inspect
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import pytest
from _pytest.assertion.rewrite import rewrite_asserts

from tests.gpu.emulated.spec import GpuSpec
from tests.net.process import FORKS

_USUAL = GpuSpec()


def on(*specs: GpuSpec, real: bool = True) -> pytest.MarkDecorator:
    """Run a test with each GPU as its fixture `gpu`.

    If a GPU differs from the default at most in its memory, the test also runs on a real GPU, with the marker `gpu`.
    `real=False` prevents that, for tests that need the emulated GPU's counters or `foreign_bytes`.
    """
    cases = []
    for spec in specs:
        changes = [f"{name}={value}" for name, value in vars(spec).items() if value != getattr(_USUAL, name)]
        changes = ["several" if change.startswith("others=") else change for change in changes]
        cases.append(pytest.param((spec, False), id=",".join(["emulated", *changes])))
        if real and dataclasses.replace(spec, memory_bytes=_USUAL.memory_bytes) == _USUAL:
            cases.append(pytest.param((spec, True), id=",".join(["real", *changes]), marks=pytest.mark.gpu))
    return pytest.mark.parametrize("gpu", cases, indirect=True)


def in_own_process(test: Callable[..., None]) -> Callable[..., None]:
    """Run a test function in a new process that has its `gpu`. Its other arguments must be picklable."""

    @functools.wraps(test)
    def run_in_fork(**arguments: Any) -> None:
        reader, writer = FORKS.Pipe(duplex=False)
        process = FORKS.Process(target=_run, args=(Path(inspect.getfile(test)), test.__name__, arguments, writer))
        process.start()
        writer.close()
        try:
            with reader:
                failure = reader.recv()
        except EOFError:
            process.join()
            failure = f"the test's process crashed with exit code {process.exitcode}"
        finally:
            process.kill()
            process.join()
        if failure:
            pytest.fail(failure, pytrace=False)

    return run_in_fork


def _run(path: Path, name: str, arguments: dict[str, Any], answer: Connection) -> None:
    """Run the test, and send its traceback, or an empty text if it passes."""
    try:
        arguments["gpu"].plug_in()
        _load(path)[name].__wrapped__(**arguments)
    except BaseException:  # the failures of `pytest.raises` are not of the class Exception
        answer.send(traceback.format_exc())
    else:
        answer.send("")


def _load(path: Path) -> dict[str, Any]:
    """The globals of a test file. As in pytest, its assertions show the compared values."""
    source = path.read_bytes()
    tree = ast.parse(source)
    rewrite_asserts(tree, source, str(path))
    namespace: dict[str, Any] = {"__name__": __name__, "__file__": str(path)}
    exec(compile(tree, path, "exec"), namespace)
    return namespace
