"""Computes gradients as fast as this machine can, on all its devices and within its memory.

On a processor, each thread computes the gradient of different sequences, so threads do not wait for each other. The
fastest number format differs between machines, so the possible formats are compared on one layer from time to time.

Each device but the first has a process of its own, which only computes gradients. In each step it gets the weights and
its share of the sequences, and its gradient is added to that of the first device. Weights and gradients travel through
torch.distributed, with NCCL between CUDA cards and gloo otherwise.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import math
import os
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from multiprocessing import get_context
from multiprocessing.connection import Connection
from multiprocessing.context import SpawnProcess
from pathlib import Path

import torch
from torch import Tensor
from torch import distributed as dist

from averaging.replica import FlatParameters
from kernels.compiled import Compiler
from kernels.native import in_threads
from model.formats.weights import trained_parameters
from model.optim import fast_dtype
from model.transformer import RotaryTables, Transformer, recompute_layers
from node.machine.compute import end_with_parent, is_out_of_memory
from protocol.errors import OutOfMemoryError, UserError

logger = logging.getLogger(__name__)

LoadModel = Callable[..., Transformer]

LONGEST_PART_S = 60.0
"""A part is the sequences that a thread computes at once. Training can pause only between two parts, and by default a round
lasts a minute. If a part would take a single thread longer than this, all threads share it."""
MEASURE_S, MEASURE_PASSES = 0.5, 20
"""A speed measurement takes two passes per number format, and then goes on until one of these limits is reached."""
MEASURING_SHARE = 0.002
"""Number formats are compared repeatedly, so seldom that this takes 0.2 % of the time."""
GROW_S = 3600.0
"""This long after memory has run out, try twice as many sequences at once. Another program may have used it, such as a
game."""
_PATIENCE = timedelta(minutes=10)
"""How long a process waits for the weights or the gradient of another, or for the others to start."""


class FastestFormat:
    """Chooses the number format of matrix products with which training is fastest.

    bfloat16 is much faster on some processors and cards, and much slower on others.

    Args:
        formats: the possible formats, `fp32` or `bf16`.
    """

    def __init__(self, formats: Sequence[str]) -> None:
        self.seconds = dict.fromkeys(formats, math.inf)
        """The fastest pass so far with each format. Other programs can only delay a pass, so a measurement at a busy time is
        corrected by the next one at a quiet time."""

    @property
    def best(self) -> str:
        """The fastest format."""
        return min(self.seconds, key=self.seconds.__getitem__)

    def measure(self, compute: Callable[[str], Tensor]) -> None:
        """Time a few passes with each format in turn. `compute` runs one pass in the given format."""
        total_s = 0.0
        for number, name in enumerate(itertools.islice(itertools.cycle(self.seconds), MEASURE_PASSES)):
            if number >= 2 * len(self.seconds) and total_s >= MEASURE_S:
                break
            started_s = time.perf_counter()
            compute(name).cpu()  # waits until a graphics card has finished
            total_s += (seconds := time.perf_counter() - started_s)
            self.seconds[name] = min(self.seconds[name], seconds)


def possible_formats(device: torch.device | str, wanted: str = "auto") -> list[str]:
    """The number formats worth comparing on a device, or only the wanted one. The first is expected to be the fastest."""
    if wanted != "auto":
        return [wanted]
    return ["bf16", "fp32"] if fast_dtype(torch.device(device)) == torch.bfloat16 else ["fp32"]


def best_device() -> str:
    """The graphics cards of this machine, or else its processor."""
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    return "cpu" if accelerator is None else accelerator.type


def all_devices(name: str) -> list[torch.device]:
    """The devices that a name stands for: `cuda:1` for one card, `cuda` for all cards of the same model as the first,
    because a slower card would delay every step."""
    if name != "cuda":
        return [torch.device(name)]
    kinds = [torch.cuda.get_device_name(number) for number in range(torch.cuda.device_count())]
    return [torch.device("cuda", number) for number, kind in enumerate(kinds) if kind == kinds[0]]


class Gradients:
    """Computes the gradient of a model on one device.

    Args:
        model: the model, on its device.
        flat: its trained parameters.
        formats: the number formats to compare.
        sequences_at_once: how many sequences are computed at once, by all threads together. It is halved whenever memory
            runs out, and grows again later. If even one sequence does not fit, the backward pass computes the layers again.
        momentum: before each step, the old gradient is multiplied by this instead of set to zero (see
            `StatelessOptimizer`).
    """

    def __init__(
        self,
        model: Transformer,
        flat: FlatParameters,
        *,
        formats: Sequence[str],
        sequences_at_once: int,
        momentum: float = 0.0,
    ) -> None:
        self.sequences_at_once, self._momentum = sequences_at_once, momentum
        self._most_at_once, self._grows_at_s, self._compares_at_s = sequences_at_once, 0.0, 0.0
        self.vector = torch.zeros_like(flat.theta)
        """The gradient [P], of the same type as the weights. The `grad` of each parameter is a view of it."""
        self._model, self._device = model, flat.theta.device
        self.format = FastestFormat(["bf16"] if flat.theta.dtype == torch.bfloat16 else formats)
        self._part_s = 0.0
        """Estimate of how long a part takes a single thread."""
        trained = trained_parameters(model)
        for name, view in flat.views(self.vector).items():
            trained[name].grad = view

    @property
    def part_sequences(self) -> int:
        """How many sequences a thread computes at once."""
        return max(1, self.sequences_at_once // (torch.get_num_threads() if self._device.type == "cpu" else 1))

    def compare_formats(self, sequence_tokens: int) -> None:
        """Measure the forward pass of the first layer in all number formats, if that is due.

        Whole steps would show the speed better, but they would need the memory of the largest format.
        """
        if len(self.format.seconds) == 1 or (started_s := time.monotonic()) < self._compares_at_s:
            return
        model = self._model
        hidden = torch.ones(self.part_sequences, sequence_tokens, model.config.hidden_size, device=self._device)
        tables = RotaryTables(model.cos[:sequence_tokens], model.sin[:sequence_tokens])

        @torch.no_grad()
        def compute(name: str) -> Tensor:
            with in_bfloat16(self.vector, always=name == "bf16"):
                return torch.sum(model.model.layers["0"](hidden, tables, None))

        self.format.measure(compute)
        self._compares_at_s = started_s + (time.monotonic() - started_s) / MEASURING_SHARE

    def compute(self, sequences: Tensor, *, share: float = 1.0) -> float:
        """Compute the gradient of `share` times the mean loss of `sequences`, int64 [B, T + 1].

        Returns:
            This part of the loss, in nats per token.

        Raises:
            UserError: there is not enough memory for a single sequence.
        """
        computing = self.compute_in_parts(sequences, share=share)
        while True:
            try:
                next(computing)
            except StopIteration as end:
                return float(end.value)
            except OutOfMemoryError as error:  # the callers cannot repeat a step
                raise UserError(str(error)) from None

    def compute_in_parts(
        self, sequences: Tensor, *, share: float = 1.0, must_pause: Callable[[], bool] = lambda: False
    ) -> Generator[None, None, float]:
        """Like `compute`, but yields soon after `must_pause()` has become true. Then no thread is computing.

        Raises:
            OutOfMemoryError: there is not enough memory for a single sequence.
        """
        while True:
            if self.sequences_at_once < self._most_at_once and time.monotonic() >= self._grows_at_s:
                self.sequences_at_once = min(2 * self.sequences_at_once, self._most_at_once)
                self._grows_at_s = time.monotonic() + GROW_S
            if self._momentum:  # after memory ran out, the gradient of the failed attempt stays in the momentum
                self.vector.mul_(self._momentum)
            else:
                self.vector.zero_()
            size, loss = self.part_sequences, 0.0
            parts: Sequence[Tensor] = torch.split(sequences, size)
            most = self.sequences_at_once // size if self._part_s < LONGEST_PART_S else 1
            try:
                self.compare_formats(sequences.shape[1] - 1)
                while parts:
                    add = functools.partial(
                        self._add, share=share / len(sequences), must_pause=must_pause, started=set[int]()
                    )
                    losses = in_threads(add, parts, most=most)
                    loss += sum(value for value in losses if value is not None)
                    parts = [part for part, value in zip(parts, losses, strict=True) if value is None]
                    if parts:
                        yield
                return loss
            except RuntimeError as error:
                if not is_out_of_memory(error):
                    raise
                problem = str(error).splitlines()[0][:200]
            if self._device.type != "cpu":
                getattr(torch, self._device.type).empty_cache()  # some libraries cannot use the memory that torch keeps
            if self.sequences_at_once > 1:
                self.sequences_at_once //= 2
                self._grows_at_s = time.monotonic() + GROW_S
                logger.warning(
                    "memory ran out; for an hour, at most %d sequences are computed at once", self.sequences_at_once
                )
            elif recompute_layers(self._model):
                logger.warning("memory ran out; from now on this peer saves some and trains more slowly")
            else:
                raise OutOfMemoryError(
                    f"not enough memory to train on one sequence ({problem}); use a machine with more memory"
                )

    def _add(self, part: Tensor, *, share: float, must_pause: Callable[[], bool], started: set[int]) -> float | None:
        """Add the gradient of `share` times the summed loss of some sequences, and return this loss.

        If training must pause, this does nothing and returns None, unless this thread has computed nothing yet. So
        training always makes progress, and no core is idle while another one computes.

        Args:
            started: the ids of the threads that have computed a part.
        """
        if must_pause() and threading.get_ident() in started:
            return None
        started.add(threading.get_ident())
        started_s = time.perf_counter()
        with in_bfloat16(self.vector, always=self.format.best == "bf16"):
            loss = self._model.loss(part.to(self._device)) * (share * len(part))
        loss.backward()  # type: ignore[no-untyped-call]
        value = float(loss.detach())
        self._part_s = (time.perf_counter() - started_s) * torch.get_num_threads()
        return value


def in_bfloat16(weights: Tensor, *, always: bool = False) -> torch.autocast:
    """Compute matrix products in bfloat16 inside a `with` block, if the weights have this type or `always` is set."""
    enabled = always or weights.dtype == torch.bfloat16
    return torch.autocast(weights.device.type, dtype=torch.bfloat16, enabled=enabled)


# ---- several devices


class SeveralDevices:
    """Computes gradients on several devices of about the same speed. A process can have only one such object at a time.

    Args:
        first: computes on the first device, in this process.
        flat: the trained parameters there.
        load_model: makes the model on the device given as `device`; must be picklable.
        others: the other devices.
        compiler: runs in the process of each other device; None for none.
    """

    def __init__(
        self,
        first: Gradients,
        flat: FlatParameters,
        *,
        load_model: LoadModel,
        others: Sequence[torch.device],
        compiler: Compiler | None,
    ) -> None:
        self._first, self._theta = first, flat.theta
        self._connections: list[Connection] = []
        self._processes: list[SpawnProcess] = []
        self._folder = tempfile.TemporaryDirectory(prefix="devices-")
        group = _Group(Path(self._folder.name) / "meeting", len(others) + 1, 0, flat.theta.device)
        context = get_context("spawn")
        new_gradients = functools.partial(
            Gradients, formats=[*first.format.seconds], sequences_at_once=first.sequences_at_once
        )
        try:
            for rank, device in enumerate(others, start=1):
                ours, theirs = context.Pipe()
                given = (theirs, replace(group, rank=rank, device=device), load_model, new_gradients, compiler)
                self._processes.append(context.Process(target=_compute_for_others, args=given, daemon=True))
                self._processes[-1].start()
                theirs.close()
                self._connections.append(ours)
                _answer(ours)  # one after another, because each needs main memory for the whole model while it starts
            group.enter()
        except BaseException:
            self._end_processes()
            raise

    def compute(self, sequences: Tensor) -> float:
        """Compute the gradient of the mean loss of `sequences`, int64 [B, T + 1], and return this loss.

        Args:
            sequences: at least one for each device.

        Raises:
            UserError: a device has too little memory, or its process has ended.
        """
        own, *others = sequences.tensor_split(1 + len(self._connections))
        try:
            for connection, part in zip(self._connections, others, strict=True):
                connection.send((part.numpy(), len(part) / len(sequences)))
            dist.broadcast(self._theta, 0)
            loss = self._first.compute(own, share=len(own) / len(sequences))
            loss += sum(map(_answer, self._connections))
            dist.reduce(self._first.vector, 0)
        except (OSError, RuntimeError) as error:
            raise UserError(_FAILED.format(reason=str(error).partition("\n")[0])) from None
        return loss

    def close(self) -> None:
        """End the other processes. NCCL wants all to leave the group together."""
        for connection in self._connections:
            with contextlib.suppress(OSError):  # the process has failed
                connection.send(None)
        dist.destroy_process_group()
        self._end_processes()

    def _end_processes(self) -> None:
        for process in self._processes:
            process.kill()
            process.join()
        self._folder.cleanup()


_FAILED = "the process of another device failed ({reason}); choose a single device with --device"


def _answer(connection: Connection) -> float:
    """Wait for the answer of another device's process: 0 when it has started, then the loss of each step.

    Raises:
        UserError: the error that it sent instead, or it has ended.
    """
    try:
        found: float | UserError = connection.recv()
    except (OSError, EOFError):
        found = UserError(_FAILED.format(reason="it has ended"))
    if isinstance(found, UserError):
        raise found
    return found


@dataclass(frozen=True)
class _Group:
    """The processes of all devices, and the number and device of this one. They find each other through the file `meeting`."""

    meeting: Path
    size: int
    rank: int
    device: torch.device

    def enter(self) -> None:
        """Wait until all have entered."""
        if sys.platform == "linux":  # the host name may resolve to an address that this machine does not have
            os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
        backend = "nccl" if self.device.type == "cuda" else "gloo"
        address = f"file://{self.meeting}"
        dist.init_process_group(backend, init_method=address, rank=self.rank, world_size=self.size, timeout=_PATIENCE)


def _compute_for_others(
    connection: Connection,
    group: _Group,
    load_model: LoadModel,
    new_gradients: Callable[[Transformer, FlatParameters], Gradients],
    compiler: Compiler | None,
) -> None:
    """Main function of the process of each device but the first."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C also reaches this process, but only the peer reacts to it
    end_with_parent()
    try:
        if group.device.type == "cuda":
            torch.cuda.set_device(group.device)
        model = load_model(device=group.device)
        flat = FlatParameters(model)
        gradients = new_gradients(model, flat)
        connection.send(0.0)
        group.enter()
        with compiler.running() if compiler else contextlib.nullcontext():
            while (task := connection.recv()) is not None:
                sequences, share = task
                dist.broadcast(flat.theta, 0)
                connection.send(gradients.compute(torch.from_numpy(sequences), share=share))
                dist.reduce(gradients.vector, 0)
        dist.destroy_process_group()
    except UserError as error:
        connection.send(error)
