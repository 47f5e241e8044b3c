"""An event simulation that computes how long an iteration takes with a given plan.

A micro-batch runs forward along its path, returns to its first node for the loss, and runs backward along the same path.
A node computes one task at a time, in order of arrival. A forward pass takes one of the node's slots; the slot is free
again when the micro-batch's backward pass starts there. A forward pass that waits for a slot does not hold up other
tasks.

Sending activations takes `link_s`. If the case has uplinks and downlinks, a node's payloads queue as in
node/pipeline/passes/forwarder.py. Transfers that still overlap share bandwidth with max-min fairness, which is close to what TCP
does: the connection with the least speed per transfer divides its speed equally, and then the other transfers share what is
left of the other connections in the same way. The part of `link_s` in which no connection is occupied is added at the end.

The planner spends most of its time here. Therefore the simulation is in simulate.c, which is missing if there was no C
compiler at installation. A simulation stops as soon as its iteration can no longer end before `cutoff_s`.
"""

from __future__ import annotations

import ctypes
import functools
import math
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kernels.native import library_named
from node.pipeline.planning.problem import Case, Plan
from protocol.errors import UserError
from protocol.helpers.install_hints import repair_remedy

FORWARD, LOSS, BACKWARD = 0, 1, 2

Paths = NDArray[np.int32]
Numbers = NDArray[np.float64]


class Done(NamedTuple):
    """One task of a finished iteration."""

    node: int
    microbatch: int
    kind: int
    start_s: float
    end_s: float


class _NativeCase(ctypes.Structure):
    """`Case` in simulate.c."""

    _fields_ = (
        *((name, ctypes.c_int32) for name in ("num_nodes", "path_length")),
        *((name, ctypes.c_double) for name in ("backward_multiplier", "loss_multiplier", "gap_s", "gap_first_s")),
        *((name, ctypes.c_void_p) for name in ("forward_s", "link_s", "uplink_s", "downlink_s", "slots")),
    )


def has_simulator() -> bool:
    """Whether simulate.c was compiled at installation."""
    return _compiled() is not None


def why_no_simulator() -> str:
    """The cause and the remedy, in one line."""
    return f"the pipeline planner is not compiled; install a C compiler, then {repair_remedy()}"


class Simulator:
    """Simulates iterations of one case.

    Raises:
        UserError: simulate.c was not compiled.
    """

    def __init__(self, case: Case) -> None:
        if (function := _compiled()) is None:
            raise UserError(why_no_simulator())
        self._function = function
        times = (case.forward_s, case.link_s, case.uplink_s, case.downlink_s)
        self._arrays: list[NDArray[Any]] = [np.array(each, dtype=np.float64) for each in times]
        self._arrays.append(np.array(case.slots_per_node, dtype=np.int32))
        pointers = [array.ctypes.data if array.size else None for array in self._arrays]
        factors = (case.backward_multiplier, case.loss_multiplier, case.gap_s, case.gap_first_s)
        self._native_case = _NativeCase(case.num_nodes, case.path_length, *factors, *pointers)

    def run(self, paths: Paths, *, cutoff_s: float = math.inf, ends: Numbers, starts: Numbers | None = None) -> float:
        """Seconds until the last backward pass has ended; infinite if that never happens, or happens after `cutoff_s`.

        Args:
            paths: [micro-batches, path length], C-contiguous, in the order in which micro-batches start.
            ends: [micro-batches], receives the time at which each micro-batch ended if the result is finite.
            starts: [micro-batches, 2 · path length + 1], receives the start time of each task that starts.
        """
        starts_address = None if starts is None else starts.ctypes.data
        seconds = self._function(
            ctypes.byref(self._native_case), len(paths), paths.ctypes.data, cutoff_s, ends.ctypes.data, starts_address
        )
        if math.isnan(seconds):
            raise MemoryError
        return float(seconds)


@functools.cache
def _compiled() -> ctypes._FuncPointer | None:
    library = library_named("simulate", Path(__file__).parent)
    if library is None:
        return None
    function = library.llm_node_simulate
    function.restype = ctypes.c_double
    function.argtypes = (
        ctypes.c_void_p,
        ctypes.c_int32,
        ctypes.c_void_p,
        ctypes.c_double,
        ctypes.c_void_p,
        ctypes.c_void_p,
    )
    return function


def simulate(case: Case, plan: Plan) -> tuple[float, list[Done]]:
    """The iteration's seconds and its tasks in order; infinity if micro-batches wait for each other forever."""
    kinds = (*[FORWARD] * case.path_length, LOSS, *[BACKWARD] * case.path_length)
    factors = (1.0, case.loss_multiplier, case.backward_multiplier)
    paths = np.array(plan.paths, dtype=np.int32)
    starts = np.full((len(paths), len(kinds)), math.inf)
    seconds = Simulator(case).run(paths, ends=np.empty(len(paths)), starts=starts)
    tasks = [
        Done(node, number, kind, start_s, start_s + factors[kind] * case.forward_s[node])
        for number, path in enumerate(plan.paths)
        for node, kind, start_s in zip((*path, path[0], *reversed(path)), kinds, starts[number].tolist(), strict=True)
        if start_s < math.inf
    ]
    return seconds + case.closing_s, sorted(tasks, key=lambda task: task.start_s)
