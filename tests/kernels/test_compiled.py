"""Compiling in the background gives the same results, and training goes on whatever happens to the compiler."""

import os
import queue
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from kernels import compiled
from kernels.compiled import Compiler, compilable
from model.architectures.presets import PRESETS
from node.events.logged import Logged
from tests.model.shapes import small_model

pytestmark = [pytest.mark.net, pytest.mark.filterwarnings("ignore::DeprecationWarning")]  # of torch's compiler
needs_compiler = pytest.mark.skipif(not shutil.which("g++"), reason="install g++ to test compiling")
plain_calls: list[None] = []


@compilable
def increased(x: torch.Tensor) -> torch.Tensor:
    """Does useless work unless it is compiled, so the compiled version is the faster one on any machine."""
    if not torch.compiler.is_compiling():
        plain_calls.append(None)
        torch.rand(10**6).sort()
    return x + 1.0


@pytest.fixture(autouse=True)
def _nothing_compiled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compiled, "POLL_S", 0.0)
    monkeypatch.setattr(compiled, "_compiled", {})
    for name in ("TORCHINDUCTOR_CACHE_DIR", *compiled._TORCH_SETTINGS):
        monkeypatch.setenv(name, "1")  # so that it is restored afterwards
    compiled._counts.clear()


def compile_now(folder: Path, monkeypatch: pytest.MonkeyPatch) -> object:
    """Compile the calls so far. Returns the number of compiled functions, or the text of the warning."""
    results: queue.Queue[object] = queue.Queue()
    monkeypatch.setattr(compiled.logger, "handle", lambda record: results.put(record.getMessage()))
    with Compiler(folder, has_memory=lambda: True).running(results.put):
        return results.get()


@pytest.mark.slow
@needs_compiler
def test_frequent_calls_are_compiled_and_others_stay_plain(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for size in (3, 3, 3, 3, 3, 4):
        increased(torch.zeros(size))
    assert compile_now(tmp_path / "compiled", monkeypatch) == 1
    for size, num_plain_calls in ((3, 0), (4, 1)):
        plain_calls.clear()
        assert increased(torch.ones(size)).tolist() == [2.0] * size
        assert len(plain_calls) == num_plain_calls


@needs_compiler
@pytest.mark.very_slow
@pytest.mark.parametrize("in_bfloat16", [False, True])
def test_a_compiled_model_has_the_same_gradient(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, in_bfloat16: bool
) -> None:
    model = small_model(PRESETS["1m"])

    def gradient() -> torch.Tensor:
        with torch.autocast("cpu", dtype=torch.bfloat16, enabled=in_bfloat16):
            loss = model.loss(torch.arange(4 * 257).view(4, 257) % 1000)
        return torch.cat([each.flatten() for each in torch.autograd.grad(loss, [*model.parameters()])])

    before = gradient()
    assert compile_now(tmp_path / "compiled", monkeypatch) in range(1, 6)
    assert (gradient() - before).norm() < (0.03 if in_bfloat16 else 1e-5) * before.norm()


@pytest.mark.parametrize("is_cache_at_fault", [True, False])
def test_compiling_is_tried_once_more_without_the_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_cache_at_fault: bool
) -> None:
    def fail_or_compile(self: Compiler, *_: object) -> bool:
        self.folder.mkdir(exist_ok=True)
        if any(self.folder.iterdir()) or not is_cache_at_fault:
            raise ChildProcessError("exit code -11")
        return True

    monkeypatch.setattr(Compiler, "_compile", fail_or_compile)
    (folder := tmp_path / "compiled").mkdir()
    (folder / "kernel.so").touch()
    increased(torch.zeros(3))
    expected = f"{folder} was damaged" if is_cache_at_fault else "compiling failed"
    assert str(compile_now(folder, monkeypatch)).startswith(expected)


@pytest.mark.slow
def test_without_a_compiler_there_is_one_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CXX", str(tmp_path / "missing"))
    increased(torch.zeros(3))
    line = str(compile_now(tmp_path / "compiled", monkeypatch))
    shown = Logged(level="warning", source=compiled.logger.name, text=line).describe()
    assert shown is not None
    assert all(part in shown.text for part in ("No working C++ compiler", "--no-compile"))
    assert not (tmp_path / "compiled").exists()


@pytest.mark.parametrize("wrong", [lambda x: x + 1.1, lambda x: x.detach() + 1.0 + 0.0 * x, lambda x: x * torch.nan])
def test_other_results_or_gradients_are_noticed(wrong: Callable[[torch.Tensor], torch.Tensor]) -> None:
    increased(torch.zeros(30, requires_grad=True))
    with pytest.raises(ArithmeticError, match="increased has other results"):
        compiled._is_faster(wrong, *compiled._counts)


def test_compiling_waits_for_memory_and_ends_when_the_peer_leaves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started: queue.Queue[subprocess.Popen[bytes]] = queue.Queue()
    start, answers = subprocess.Popen, [False, False, True]

    def has_memory() -> bool:
        increased(torch.zeros(3))
        return answers.pop(0)

    def start_and_tell(*arguments: Any, **options: Any) -> subprocess.Popen[bytes]:
        started.put(process := start(*arguments, **options))
        return process

    monkeypatch.setattr(compiled, "Popen", start_and_tell)
    increased(torch.zeros(3))
    with Compiler(tmp_path / "compiled", has_memory).running():
        process = started.get()
    assert (answers, process.returncode) == ([], -9)


def test_the_compiling_process_ends_if_the_peer_is_killed(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "calls")  # reading it never ends
    command = [sys.executable, "-c", "from kernels.compiled import _main; _main()", str(tmp_path)]
    assert subprocess.run(command, input=b"", process_group=0, check=False).returncode == -9
