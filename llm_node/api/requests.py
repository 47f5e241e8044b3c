"""Answers the peer's requests (see node/learners/script/shared_memory.py) with the script's model."""

import contextlib
import math
import random
from collections.abc import Callable, Iterator

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from llm_node.api.errors import SwarmError
from llm_node.api.peer_interface import shared_memory
from llm_node.api.peer_process import PeerProcess
from llm_node.api.weights import ModelWeights

Loss = Callable[[], float | Tensor]


class Requests:
    """The script's side of the connection.

    Attributes:
        layout: the run's tensors; empty until the peer has found the run.
        changed: the range of the vector that requests have changed, until the caller resets it.
        was_replaced: whether that was all of it, with other weights.
    """

    def __init__(self, peer: PeerProcess, model: nn.Module, loss: Loss | None) -> None:
        self.loss = loss
        self.layout: list[tuple[str, list[int]]] = []
        self.changed = range(0)
        self.was_replaced = False
        self._peer = peer
        self._model = model

    def answer_next(self, *, timeout_s: float) -> bool:
        """Answer a request if one arrives in time, and return whether one did.

        Raises:
            EOFError: the peer has ended.
            SwarmError: the model does not match the run. Errors of `loss` are passed on, too.
        """
        connection = self._peer.connection
        try:
            if not connection.poll(timeout_s):
                return False
            request = shared_memory.receive(connection)
        except OSError:
            raise EOFError from None
        answer: shared_memory.Message = {"error": "the script was interrupted"}
        try:
            answer = {"value": self._carry_out(request)}
        finally:
            with contextlib.suppress(OSError):  # the next call notices that the peer has ended
                shared_memory.send(connection, **answer)
        return True

    def _carry_out(self, request: shared_memory.Message) -> float | None:
        kind = request["kind"]
        if kind == "layout":
            self._take_layout(request)
            return None
        begin, end = request["begin"], request["end"]
        if kind == "loss":
            return self._loss_with(begin, end, seed=request["seed"])
        if kind == "read":
            self._weights.read(self._window, begin, end)
            return None
        self._weights.write(self._window, begin, end, adds=kind == "add")
        self.was_replaced |= kind == "replace"
        earlier = self.changed or range(begin, end)
        self.changed = range(min(begin, earlier.start), max(end, earlier.stop))
        return None

    def _take_layout(self, request: shared_memory.Message) -> None:
        if request["needs_loss"] and self.loss is None:
            raise SwarmError(
                "this run checks partners by their held-out loss; give Swarm a function `loss`, or create the run with "
                "has_loss=False"
            )
        self._weights = ModelWeights(self._model, request["tensors"])
        self._window = shared_memory.map_window(self._peer.file, self._weights.size)
        self.layout = request["tensors"]

    def _loss_with(self, begin: int, end: int, *, seed: int) -> float | None:
        if self.loss is None:
            return None
        tensors = self._weights.tensors_in(begin, end)
        own = [tensor.detach().to("cpu", copy=True) for tensor in tensors]
        with torch.no_grad(), _evaluating(self._model, seed):
            try:
                self._weights.write(self._window, begin, end)
                found = float(self.loss())
            finally:
                for tensor, values in zip(tensors, own, strict=True):
                    tensor.copy_(values)
        return found if math.isfinite(found) else math.inf


@contextlib.contextmanager
def _evaluating(model: nn.Module, seed: int) -> Iterator[None]:
    """Evaluation mode, with the random numbers of `seed`, so that two losses can be compared. Afterwards, the
    script's modes and random numbers go on as if nothing had happened."""
    modes = {module: module.training for module in model.modules()}
    parallel = {each: each.require_forward_param_sync for each in modes if isinstance(each, DistributedDataParallel)}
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
            for each in parallel:  # the other ranks do not take part
                each.require_forward_param_sync = False
            yield
    finally:
        random.setstate(states[0])
        np.random.set_state(states[1])
        for module, is_training in modes.items():
            module.training = is_training
        for each, syncs in parallel.items():
            each.require_forward_param_sync = syncs
