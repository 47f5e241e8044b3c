"""Answers the peer's requests (see node/learners/script/shared_memory.py) with the script's model, and checks that its
steps keep the changes."""

import contextlib
import math
import random
from collections.abc import Callable, Iterator

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from llm_node.api.errors import SwarmError
from llm_node.api.frozen import check_frozen
from llm_node.api.peer_interface import shared_memory
from llm_node.api.peer_process import PeerProcess
from llm_node.api.weights import ModelWeights

Loss = Callable[[], float | Tensor]

_MAX_LOSS_RISE = 0.25
"""If the loss of the run's weights exceeds the script's by this fraction, the script has probably loaded a checkpoint."""
_MIN_LOSS_RISE = 0.1

# For `UndoCheck`.
_NUM_VALUES = 8192
_MIN_VALUES_PER_TENSOR = 16
_MIN_CHANGED = 8
"""With fewer changed values, a step could undo them by chance."""
_NEAR = 0.5
"""A step has undone a change if its distance to the old weights is below this fraction of that to the new ones."""
_VERY_NEAR = 0.1
"""The first change replaces all weights. If it is undone this clearly, the peer must not send its weights even once."""
_MAX_UNDONE = 3
"""It is an error if this many corrections in a row are undone. An ordinary step may also go back, if a correction has overshot."""


class Requests:
    """The script's side of the connection.

    Args:
        discard_weights: see `Swarm`.

    Attributes:
        layout: the run's tensors; empty until the peer has found the run.
        changed: the range of the vector that requests have changed, until the caller resets it.
        was_replaced: whether that was all of it, with other weights.
    """

    def __init__(self, peer: PeerProcess, model: nn.Module, loss: Loss | None, *, discard_weights: bool) -> None:
        self.loss = loss
        self.layout: list[tuple[str, list[int]]] = []
        self.changed = range(0)
        self.was_replaced = False
        self.undo_check = UndoCheck(model)
        self._peer = peer
        self._model = model
        self._may_replace = discard_weights
        self._postponed: dict[tuple[int, int], Tensor] = {}
        """By range, the corrections that the model does not have yet."""
        self._held: shared_memory.Message | None = None
        """A request that cannot be answered without changing the model."""

    def answer_next(self, *, timeout_s: float, may_change: bool = True) -> bool:
        """Answer a request if one arrives in time, and return whether one did.

        Args:
            may_change: if False, the model stays as it is. Corrections then wait for the next call that may change it, but
                the peer already gets weights that include them.

        Raises:
            EOFError: the peer has ended.
            SwarmError: the model does not match the run. Errors of `loss` are passed on, too.
        """
        while may_change and self._postponed:
            (begin, end), values = self._postponed.popitem()
            self._change(begin, end, values, adds=True)
        connection = self._peer.connection
        try:
            if self._held is None and not connection.poll(timeout_s):
                return False
            request = self._held or shared_memory.receive(connection)
        except OSError:
            raise EOFError from None
        self._held = request if request["kind"] == "replace" and not may_change else None
        if self._held is not None:
            return False
        answer: shared_memory.Message = {"error": "the script was interrupted"}
        try:
            answer = {"value": self._carry_out(request, may_change=may_change)}
        finally:
            with contextlib.suppress(OSError):  # the next call notices that the peer has ended
                shared_memory.send(connection, **answer)
        return True

    def _carry_out(self, request: shared_memory.Message, *, may_change: bool) -> float | None:
        kind = request["kind"]
        if kind == "layout":
            self._take_layout(request)
            return None
        begin, end = request["begin"], request["end"]
        if kind == "loss":
            return self._loss_with(begin, end, seed=request["seed"])
        values = self._window[begin:end]
        if kind == "read":
            self._read(begin, end)
        elif kind == "replace":
            self._check_not_worse()
            self._change(begin, end, values, adds=False)
            self.was_replaced = True
        elif may_change:
            self._change(begin, end, values, adds=True)
        else:
            self._postponed[begin, end] = values + self._postponed.get((begin, end), 0.0)
        return None

    def _read(self, begin: int, end: int) -> None:
        self._weights.read(self._window[begin:end], begin, end)
        for (first, last), values in self._postponed.items():
            if (start := max(first, begin)) < (stop := min(last, end)):
                self._window[start:stop] += values[start - first : stop - first]

    def _change(self, begin: int, end: int, values: Tensor, *, adds: bool) -> None:
        with self.undo_check.changing():
            self._weights.write(values, begin, end, adds=adds)
        earlier = self.changed or range(begin, end)
        self.changed = range(min(begin, earlier.start), max(end, earlier.stop))

    def _check_not_worse(self) -> None:
        """Compare the script's weights with the first ones of the swarm, which are in the window."""
        if self._may_replace:
            return
        own = self._loss_with(0, 0, seed=0)
        theirs = self._loss_with(0, self._weights.size, seed=0)
        if own is not None and theirs is not None and theirs > own + max(_MAX_LOSS_RISE * abs(own), _MIN_LOSS_RISE):
            raise SwarmError(
                f"the script's weights have a loss of {own:.3g}, but joining would replace them by the run's, which have "
                f"{theirs:.3g}; start a new run from your weights with llm_node.Host and a new name, or join with "
                "discard_weights=True"
            )
        self._may_replace = True

    def _take_layout(self, request: shared_memory.Message) -> None:
        if request["needs_loss"] and self.loss is None:
            raise SwarmError(
                "this run checks partners by their held-out loss; give Swarm a function `loss`, or create the run with "
                "has_loss=False"
            )
        self._weights = ModelWeights(self._model, request["tensors"])
        if not self.layout:  # after a pause, the script may have changed them on purpose
            check_frozen(self._model, request["frozen"])
        self._window = shared_memory.map_window(self._peer.file, self._weights.size)
        self.layout = request["tensors"]

    def _loss_with(self, begin: int, end: int, *, seed: int) -> float | None:
        if self.loss is None:
            return None
        tensors = self._weights.tensors_in(begin, end)
        own = [tensor.detach().to("cpu", copy=True) for tensor in tensors]
        with torch.no_grad(), _evaluating(self._model, seed):
            try:
                self._weights.write(self._window[begin:end], begin, end)
                torch.clear_autocast_cache()  # it has casts of the old values
                found = float(self.loss())
            finally:
                for tensor, values in zip(tensors, own, strict=True):
                    tensor.data.copy_(values)
                torch.clear_autocast_cache()
        return found if math.isfinite(found) else math.inf


@contextlib.contextmanager
def _evaluating(model: nn.Module, seed: int) -> Iterator[None]:
    """Evaluation mode, with the random numbers of `seed`, so that two losses can be compared. Afterwards, the
    script's modes and random numbers go on as if nothing had happened."""
    modes = {module: module.training for module in model.modules()}
    parallel = {ddp: ddp.require_forward_param_sync for ddp in modes if isinstance(ddp, DistributedDataParallel)}
    gpus = {parameter.device for parameter in model.parameters() if not parameter.is_cpu}
    states = random.getstate(), np.random.get_state()
    try:
        with torch.random.fork_rng([gpu.index or 0 for gpu in gpus], device_type=next((g.type for g in gpus), "cpu")):
            torch.default_generator.manual_seed(seed)
            for gpu in gpus:
                torch.get_device_module(gpu).manual_seed(seed)
            random.seed(seed)
            np.random.seed(seed)
            model.eval()
            for ddp in parallel:  # the other ranks do not take part
                ddp.require_forward_param_sync = False
            yield
    finally:
        random.setstate(states[0])
        np.random.set_state(states[1])
        for module, is_training in modes.items():
            module.training = is_training
        for ddp, syncs in parallel.items():
            ddp.require_forward_param_sync = syncs


class UndoCheck:
    """Notices if the script's next step undoes the swarm's changes, as an optimizer with its own copy of the weights does.

    It reads a sample of the weights before a change, after it, and after the next step. If the step has kept the change, the
    third sample is nearer to the second than to the first. A change that is much smaller than a step proves nothing.
    """

    def __init__(self, model: nn.Module) -> None:
        self._parameters = [
            parameter for parameter in model.parameters() if parameter.requires_grad and parameter.numel()
        ]
        self._before: Tensor | None = None
        self._after = torch.empty(0)
        self._num_undone = 0
        self._is_first = True

    @contextlib.contextmanager
    def changing(self) -> Iterator[None]:
        """The swarm changes weights inside this block."""
        if self._before is None:
            self._before = self._sample()
        yield
        self._after = self._sample()

    def after_step(self) -> None:
        """Raise SwarmError if the steps keep undoing the changes."""
        if self._before is None:
            return
        now = self._sample()
        if now.equal(self._after):  # the optimizer has skipped this step
            return
        is_changed = self._before != self._after
        from_before = float((now - self._before)[is_changed].norm())
        from_after = float((now - self._after)[is_changed].norm())
        self._before = None
        if int(is_changed.sum()) >= _MIN_CHANGED and from_before < _NEAR * from_after:
            self._num_undone += _MAX_UNDONE if self._is_first and from_before < _VERY_NEAR * from_after else 1
        elif from_after < _NEAR * from_before:
            self._num_undone = 0
        self._is_first = False
        if self._num_undone >= _MAX_UNDONE:
            raise SwarmError(
                "the script's step has undone the swarm's changes to the weights, as fp32 master weights outside the model "
                "do; give Swarm the module with the weights that the optimizer updates, or use torch.autocast instead"
            )

    def _sample(self) -> Tensor:
        num_values = max(_NUM_VALUES // max(len(self._parameters), 1), _MIN_VALUES_PER_TENSOR)
        parts = [
            parameter.detach().reshape(-1)[:: parameter.numel() // num_values + 1] for parameter in self._parameters
        ]
        return torch.cat([part.to(parts[0].device, torch.float32) for part in parts]).cpu()
