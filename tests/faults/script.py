"""A user's script in the same process as its peer. Its model is a vector, which each step moves towards a target."""

import asyncio
from typing import Any

import torch
from torch import Tensor

from node.learners.script.channel import ScriptChannel
from node.learners.script.shared_memory import Counters

NUM_VALUES = 4096
_TARGET = torch.randn(NUM_VALUES, generator=torch.Generator().manual_seed(0))
_LEARNING_RATE = 0.01
_GRADIENT_NOISE = 0.5


def script_loss(weights: Tensor) -> float:
    """It begins near 5, and falls about as fast as that of the tiny language model."""
    return 2.0 + 3.0 * float((weights - _TARGET).square().mean())


class ToyScript(ScriptChannel):
    """Answers the peer's requests at once (node/learners/script/shared_memory.py)."""

    def __init__(self, *, step_s: float, step_samples: int, seed: int, lr: float = _LEARNING_RATE) -> None:
        self._lr = lr
        self.counters = Counters()
        self._weights = torch.zeros(NUM_VALUES)
        self._step_s = step_s
        self._step_samples = step_samples
        self._generator = torch.Generator().manual_seed(seed)
        self._answer: float | None = None

    async def train(self) -> None:
        """Take steps whenever the peer allows it, until `end` is called."""
        while True:
            await asyncio.sleep(self._step_s if self.counters.may_train else 0.5)
            if self.counters.is_done:
                return
            if self.counters.may_train:
                noise = _GRADIENT_NOISE * torch.randn(NUM_VALUES, generator=self._generator)
                self._weights.lerp_(_TARGET + noise, self._lr)
                self.counters.loss = script_loss(self._weights)
                self.counters.num_steps += 1
                self.counters.num_samples += self._step_samples

    def end(self) -> None:
        """Stop training and wait for the other peers, as at the end of `with Swarm(...)`."""
        self.counters.is_waiting = self.counters.is_done = True

    def open_window(self, num_values: int) -> None:
        self.window = torch.zeros(num_values)

    def post(self, kind: str, **fields: Any) -> None:
        span = slice(fields.get("begin"), fields.get("end"))
        self._answer = None
        if kind == "read":
            self.window[span] = self._weights[span]
        elif kind == "add":
            self._weights[span] += self.window[span]
        elif kind == "replace":
            self._weights[span] = self.window[span]
        elif kind == "loss":
            weights = self._weights.clone()
            weights[span] = self.window[span]
            self._answer = script_loss(weights)

    def wait(self) -> float | None:
        return self._answer
