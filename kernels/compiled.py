"""Compiles small functions for CPUs in the background, while training goes on with their plain versions.

Between its matrix products, a layer runs many short operations, each of which reads and writes whole arrays.
`torch.compile` merges them. But it would stop training until it is done, and it needs a C++ compiler that may be missing.

So a function marked `compilable` counts its calls. `Compiler` passes the frequent calls to another process, which compiles
the function for exactly these shapes and types. The compiled version is used only if it gives the same results as the plain
one and is faster on this machine. Calls with other shapes stay plain, so training never waits for the compiler.
GPUs compile whole layers instead (model/architectures/compiling.py).
"""

import contextlib
import fcntl
import functools
import logging
import os
import pickle
import shutil
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from subprocess import DEVNULL, PIPE, Popen
from typing import Any, NamedTuple, TypeVar, TypeVarTuple, cast

import torch
from torch import Tensor

logger = logging.getLogger(__name__)

Arguments = TypeVarTuple("Arguments")
T = TypeVar("T")

POLL_S = 60.0
"""How often to poll for frequent calls that have not been compiled yet."""
_TOLERANCE = 0.02
"""Largest relative difference between compiled and plain results. In bfloat16, rounding alone causes up to 0.005."""
_TORCH_SETTINGS = {"TORCHINDUCTOR_COMPILE_THREADS": "1", "TORCHINDUCTOR_CPP_CACHE_PRECOMPILE_HEADERS": "0"}
"""Otherwise torch starts a process for each core, and even loading compiles C++ headers into a file of 150 MB."""


class _Layout(NamedTuple):
    shape: torch.Size
    stride: tuple[int, ...]
    dtype: torch.dtype
    requires_grad: bool


class _Call(NamedTuple):
    """Identifies a compiled version of a function. In `arguments`, each tensor is replaced by its `_Layout`."""

    function: Any
    arguments: tuple[object, ...]
    num_threads: int


_counts: Counter[_Call] = Counter()
_compiled: dict[_Call, Callable[..., Any]] = {}
_pinned: ContextVar[dict[_Call, Callable[..., Any]]] = ContextVar("pinned")


def compilable(function: Callable[[*Arguments], T]) -> Callable[[*Arguments], T]:
    """Let `Compiler` replace this function.

    It must be defined at the top level of a module, take a tensor first, and return a tensor or a tuple of tensors. These
    may depend only on its arguments, not on autocast. It may overwrite its arguments, and must accept random ones.
    Arguments that are not tensors must be hashable.
    """

    @functools.wraps(function)
    def run(*arguments: *Arguments) -> T:
        if torch.compiler.is_compiling() or not cast(tuple[Tensor, ...], arguments)[0].is_cpu:
            return function(*arguments)
        call = _Call(run, tuple(map(_layout, arguments)), torch.get_num_threads())
        _counts[call] += 1
        result: T = _pinned.get(_compiled).get(call, function)(*arguments)
        return result

    return run


def pinned(function: Callable[[*Arguments], T]) -> Callable[[*Arguments], T]:
    """`function`, but all its calls use only the versions of `compilable` functions that exist now.

    Activation checkpointing needs this. A version that arrives between the two passes would save other tensors.
    """
    if torch.compiler.is_compiling():
        return function
    versions = dict(_compiled)

    def run(*arguments: *Arguments) -> T:
        token = _pinned.set(versions)
        try:
            return function(*arguments)
        finally:
            _pinned.reset(token)

    return run


def _layout(x: object) -> object:
    if not isinstance(x, Tensor):
        return x
    return _Layout(x.shape, x.stride(), x.dtype, x.requires_grad and torch.is_grad_enabled())


@dataclass(frozen=True)
class Compiler:
    """Compiles the `compilable` functions that this process calls often.

    Args:
        folder: keeps the compiled code, so that a later start needs less time. If compiling fails, it may be
            damaged, so it is deleted for a second attempt. If several processes have the same folder, only one compiles at a time.
        has_memory: tells whether there is enough free memory now to compile.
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
        is_second_attempt = False
        while not stopped.wait(POLL_S):
            if not (calls := [call for call in _frequent_calls() if call not in tried]):
                continue
            has_cache = self.folder.exists()
            try:
                with self.folder.with_suffix(".lock").open("w") as lock:
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    if self.has_memory() and self._compile(calls, stopped):
                        tried.update(calls)
                        if is_second_attempt:
                            logger.error("%s was damaged; the code was compiled again", self.folder)
                        is_second_attempt = False
                        report(len(_compiled))
            except BlockingIOError:  # another process is compiling
                continue
            except Exception as error:  # torch's compiler raises many kinds, and training can do without it
                shutil.rmtree(self.folder, ignore_errors=True)
                if has_cache and not is_second_attempt:
                    is_second_attempt = True
                    continue
                logger.warning(
                    "compiling failed (%.200s), so training is a little slower; install g++, or use --no-compile", error
                )
                return

    def _compile(self, calls: Sequence[_Call], stopped: threading.Event) -> bool:
        """Compile in another process, and load the results; returns False if this was stopped."""
        os.environ.update(_TORCH_SETTINGS, TORCHINDUCTOR_CACHE_DIR=str(self.folder))  # loading reads them, too
        job = self.folder / "job"
        shutil.rmtree(job, ignore_errors=True)
        job.mkdir(parents=True)
        (job / "calls").write_bytes(pickle.dumps(calls))
        command = [sys.executable, "-P", "-c", f"from {__name__} import _main; _main()", str(job)]
        variables = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path), "TMPDIR": str(job)}
        with Popen(command, env=variables, stdin=PIPE, stdout=DEVNULL, stderr=DEVNULL, process_group=0) as process:
            while process.poll() is None:
                if stopped.wait(0.1):
                    os.killpg(process.pid, signal.SIGKILL)  # also ends the C++ compiler
                    return False
        if process.returncode:
            reason = job / "error"
            raise ChildProcessError(reason.read_text() if reason.exists() else f"exit code {process.returncode}")
        for path in job.glob("*.compiled"):
            _compiled[calls[int(path.stem)]] = _load(path)
        return True


def _frequent_calls() -> list[_Call]:
    """The calls so far, without those that are four times rarer than another call of the same function."""
    counts = dict(_counts)
    most = {call.function: count for call, count in sorted(counts.items(), key=lambda each: each[1])}
    return [call for call, count in counts.items() if 4 * count > most[call.function]]


def _load(path: Path) -> Any:
    with path.open("rb") as file:
        function: Any = torch.compiler.load_compiled_function(file)
    function.disable_guard_check()  # `_Call` has already compared the arguments
    return function


# ---- the process that compiles


def _main() -> None:
    """Compile the calls in the given folder. Write a file for each one that has become faster, or the reason of a failure."""

    def end_with_parent() -> None:
        os.read(0, 1)  # returns when the parent has ended, even if it was killed
        os.killpg(0, signal.SIGKILL)

    threading.Thread(target=end_with_parent, daemon=True).start()
    job = Path(sys.argv[1])
    os.nice(10)
    try:
        for number, call in enumerate(pickle.loads((job / "calls").read_bytes())):
            torch.set_num_threads(call.num_threads)
            plain = call.function.__wrapped__
            path = job / f"{number}.compiled"
            compiler: Any = torch.compile(plain, fullgraph=True, dynamic=False)
            compiler.aot_compile((_random_arguments(call), {})).save_compiled_function(str(path))
            if not _is_faster(_load(path), call):
                path.unlink()
    except Exception as error:  # `Compiler` shows it to the owner
        (job / "error").write_text(str(error).strip().partition("\n")[0] or type(error).__name__)
        sys.exit(1)


def _is_faster(compiled: Callable[..., Any], call: _Call) -> bool:
    """Whether the compiled function is faster than the plain one. Raises ArithmeticError if their results differ."""
    plain = call.function.__wrapped__
    for found, expected in zip(_try(compiled, call)[1], _try(plain, call)[1], strict=True):
        if not (found - expected).norm() <= _TOLERANCE * expected.norm():
            raise ArithmeticError(f"{plain.__name__} has other results when it is compiled")
    # The fastest pass counts, because other programs may delay some.
    compiled_s, plain_s = zip(*((_try(compiled, call)[0], _try(plain, call)[0]) for _ in range(9)), strict=True)
    return bool(min(compiled_s) < min(plain_s))


def _try(function: Callable[..., Any], call: _Call) -> tuple[float, list[Tensor]]:
    """The seconds of a forward and a backward pass, and all results and gradients in fp32."""
    arguments = _random_arguments(call)
    trained = [each for each in arguments if isinstance(each, Tensor) and each.requires_grad]
    started_s = time.perf_counter()
    results = [found] if isinstance(found := function(*arguments), Tensor) else [*found]
    if trained:
        results += torch.autograd.grad(results, trained, [each.detach().relu() for each in results])
    return time.perf_counter() - started_s, [each.detach().float() for each in results]


def _random_arguments(call: _Call) -> tuple[object, ...]:
    """Arguments that fit the call, the same ones every time. Integer tensors contain 0 and 1. The values
    of the others are large enough that a softmax has clear peaks."""

    def make(layout: _Layout) -> Tensor:
        x = torch.empty_strided(layout.shape, layout.stride, dtype=layout.dtype)
        return (x.normal_(std=4.0) if x.is_floating_point() else x.random_(2)).requires_grad_(layout.requires_grad)

    torch.manual_seed(0)
    return tuple(make(each) if isinstance(each, _Layout) else each for each in call.arguments)
