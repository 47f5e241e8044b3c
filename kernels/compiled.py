"""Compiles small functions of tensors in the background, while training goes on with their plain versions.

Between its matrix products, a layer runs many short operations, each of which reads and writes whole arrays.
`torch.compile` merges them. But it would stop training until it is done, and it needs a C++ compiler that may be missing.

So a function marked `compilable` counts its calls. `Compiler` passes the frequent calls to another process, which compiles
the function for exactly these shapes and types. The compiled version is used only if it gives the same results as the plain
one and is faster on this machine. Calls with other shapes stay plain, so training never waits for the compiler.
"""

import contextlib
import functools
import logging
import os
import pickle
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, TypeVar, TypeVarTuple

import torch
from torch import Tensor

logger = logging.getLogger(__name__)

Arguments = TypeVarTuple("Arguments")
T = TypeVar("T")

LOOK_S = 60.0
"""How often to look for frequent calls that have not been compiled yet."""
_TOLERANCE = 0.02
"""Largest relative difference between compiled and plain results. In bfloat16, rounding alone causes up to 0.005."""


class _Layout(NamedTuple):
    shape: torch.Size
    stride: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device
    requires_grad: bool


class _Call(NamedTuple):
    """Everything on which compiled code depends. In `arguments`, each tensor is replaced by its `_Layout`."""

    function: Any
    arguments: tuple[object, ...]
    num_threads: int


_counts: Counter[_Call] = Counter()
_compiled: dict[_Call, Callable[..., Any]] = {}


def compilable(function: Callable[[*Arguments], T]) -> Callable[[*Arguments], T]:
    """Let `Compiler` replace this function. It must be defined at the top level of a module, return tensors that depend
    only on its arguments, and accept random ones. Arguments that are not tensors must be hashable."""

    @functools.wraps(function)
    def run(*arguments: *Arguments) -> T:
        call = _Call(run, tuple(map(_layout, arguments)), torch.get_num_threads())
        _counts[call] += 1
        result: T = _compiled.get(call, function)(*arguments)
        return result

    return run


def _layout(x: object) -> object:
    if not isinstance(x, Tensor):
        return x
    return _Layout(x.shape, x.stride(), x.dtype, x.device, x.requires_grad and torch.is_grad_enabled())


@dataclass(frozen=True)
class Compiler:
    """Compiles the `compilable` functions that this process calls often.

    Args:
        folder: keeps the compiled code, so that a later start needs less time. It is deleted if compiling fails.
        has_memory: tells whether there is enough free memory for compiling now.
    """

    folder: Path
    has_memory: Callable[[], bool]

    @contextlib.contextmanager
    def running(self, report: Callable[[int], object] = int) -> Iterator[None]:
        """Compile in the background during the block. After a failure, this logs one warning and stops.

        Args:
            report: called from another thread with the number of compiled functions in use, after each compilation.
        """
        stopped = threading.Event()
        thread = threading.Thread(target=self._work, args=(stopped, report), name="compiler")
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()

    def _work(self, stopped: threading.Event, report: Callable[[int], object]) -> None:
        tried = set(_compiled)
        while not stopped.wait(LOOK_S):
            calls = [call for call in _frequent_calls() if call not in tried]
            if not calls or not self.has_memory():
                continue
            tried.update(calls)
            try:
                if self._compile(calls, stopped):
                    report(len(_compiled))
            except Exception as error:  # torch's compiler raises many kinds, and training can do without it
                shutil.rmtree(self.folder, ignore_errors=True)  # damaged files may be the cause
                logger.warning(
                    "compiling failed (%.200s), so training is a little slower; install g++, or use --no-compile", error
                )
                return

    def _compile(self, calls: Sequence[_Call], stopped: threading.Event) -> bool:
        """Compile in another process, and load the results; returns False if this was stopped."""
        # Loading reads these variables, too. Without the second, torch starts a process for each core.
        os.environ.update(TORCHINDUCTOR_CACHE_DIR=str(self.folder), TORCHINDUCTOR_COMPILE_THREADS="1")
        job = self.folder / f"job-{os.getpid()}"
        job.mkdir(parents=True, exist_ok=True)
        (job / "calls").write_bytes(pickle.dumps(calls))
        command = [sys.executable, "-P", "-c", f"from {__name__} import _main; _main()", str(job)]
        variables = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "TMPDIR": str(job)}
        try:
            nowhere = subprocess.DEVNULL
            process = subprocess.Popen(
                command, env=variables, stdin=nowhere, stdout=nowhere, stderr=nowhere, process_group=0
            )
            while process.poll() is None:
                if stopped.wait(0.1):
                    os.killpg(process.pid, signal.SIGKILL)  # also ends the C++ compiler
                    process.wait()
                    return False
            if process.returncode:
                reason = job / "error"
                raise ChildProcessError(reason.read_text() if reason.exists() else f"exit code {process.returncode}")
            for path in job.glob("*.compiled"):
                _compiled[calls[int(path.stem)]] = _load(path)
        finally:
            shutil.rmtree(job, ignore_errors=True)
        return True


def _frequent_calls() -> list[_Call]:
    """The calls since the last look that were at least a quarter as frequent as the most frequent one of their function."""
    counts = dict(_counts)
    _counts.clear()
    most = {call.function: count for call, count in sorted(counts.items(), key=lambda each: each[1])}
    return [call for call, count in counts.items() if 4 * count >= most[call.function]]


def _load(path: Path) -> Callable[..., Any]:
    with path.open("rb") as file:
        function: Any = torch.compiler.load_compiled_function(file)
    function.disable_guard_check()  # `_Call` has already compared the arguments
    return function  # type: ignore[no-any-return]


# ---- the process that compiles


def _main() -> None:
    """Compile the calls in the given folder. Write a file for each one that has become faster, or the reason of a failure."""
    job = Path(sys.argv[1])
    os.nice(10)
    try:
        for number, call in enumerate(pickle.loads((job / "calls").read_bytes())):
            torch.set_num_threads(call.num_threads)
            plain, path = call.function.__wrapped__, job / f"{number}.compiled"
            compiler: Any = torch.compile(plain, fullgraph=True, dynamic=False)
            compiler.aot_compile((_random_arguments(call), {})).save_compiled_function(str(path))
            if not _is_faster(_load(path), call):
                path.unlink()
    except Exception as error:
        (job / "error").write_text(str(error).strip().partition("\n")[0])
        sys.exit(1)


def _is_faster(compiled: Callable[..., Any], call: _Call) -> bool:
    """Whether the compiled function is faster than the plain one. Raises ArithmeticError if their results differ."""
    plain = call.function.__wrapped__
    for found, expected in zip(_try(compiled, call)[1], _try(plain, call)[1], strict=True):
        if not (found - expected).norm() <= _TOLERANCE * expected.norm():
            raise ArithmeticError(f"{plain.__name__} has other results when it is compiled")
    seconds = [(_try(compiled, call)[0], _try(plain, call)[0]) for _ in range(9)]
    return min(each[0] for each in seconds) < min(each[1] for each in seconds)  # other programs interrupt some


def _try(function: Callable[..., Any], call: _Call) -> tuple[float, list[Tensor]]:
    """The seconds of a forward and a backward pass, and all results and gradients in fp32."""
    arguments = _random_arguments(call)
    trained = [each for each in arguments if isinstance(each, Tensor) and each.requires_grad]
    started_s = time.perf_counter()
    results = [found] if isinstance(found := function(*arguments), Tensor) else [*found]
    if trained:
        results += torch.autograd.grad(results, trained, [each.detach().relu() for each in results])
    if results[0].is_cuda:
        torch.cuda.synchronize(results[0].device)
    return time.perf_counter() - started_s, [each.detach().float() for each in results]


def _random_arguments(call: _Call) -> tuple[object, ...]:
    """Arguments that fit the call, the same ones every time. Integer tensors contain 0 and 1."""

    def make(layout: _Layout) -> Tensor:
        x = torch.empty_strided(layout.shape, layout.stride, dtype=layout.dtype, device=layout.device)
        return (x.normal_() if x.is_floating_point() else x.random_(2)).requires_grad_(layout.requires_grad)

    torch.manual_seed(0)
    return tuple(make(each) if isinstance(each, _Layout) else each for each in call.arguments)
