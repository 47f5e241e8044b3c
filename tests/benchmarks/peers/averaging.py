"""A peer that averages with hivemind's `DecentralizedAverager`, with the same model and steps as our peers.

    python -m tests.benchmarks.peers.averaging OPTIONS_AS_JSON

The settings are the best ones for hivemind here: 8-bit compression, all peers in one group, the true bandwidth of the
line, and a common start. With `blocking`, training waits for the average after each round, which is the default of
`averager.step()`. With `delayed`, training continues meanwhile, and the difference is added afterwards, as in
hivemind's Optimizer with `delay_state_averaging`. Events are lines of JSON on standard output.
"""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Any

import hivemind
import torch
from hivemind.averaging import DecentralizedAverager
from hivemind.averaging.control import StepControl
from hivemind.compression import Uniform8BitQuantization
from torch import Tensor

from model.architectures.transformer import Transformer
from model.training.flat_parameters import FlatParameters
from model.training.optimizer import build_optimizer, set_learning_rate
from protocol.run.manifest import ModelSpec
from tests.benchmarks.peers.padded import PaddedSteps


class Work:
    """A model and its optimizer, trained on random tokens, since the time of a step does not depend on the text."""

    def __init__(self, model: ModelSpec, *, sequence_tokens: int) -> None:
        self._model = Transformer(model)
        self.theta: Tensor = FlatParameters(self._model).theta
        self._optimizer = build_optimizer(self._model, "adamw", weight_decay=0.1)
        set_learning_rate(self._optimizer, 1e-4)
        self._batch = torch.randint(0, model.vocab_size, (1, sequence_tokens + 1))

    def step(self) -> None:
        """Take one inner step."""
        self._model.zero_grad()
        self._model.loss(self._batch).backward()  # type: ignore[no-untyped-call]
        torch.nn.utils.clip_grad_norm_(self._model.parameters(), 1.0)
        self._optimizer.step()


class Averaging:
    """Averages the weights, at most once at a time.

    Args:
        theta: the weights.
        averager: hivemind's averager for one tensor of the same shape.
        timeout_s: time after which an average has failed.
    """

    def __init__(self, theta: Tensor, averager: Any, *, timeout_s: float) -> None:
        self._theta, self._averager, self._timeout_s = theta, averager, timeout_s
        self._anchor = torch.empty_like(theta)
        self.control: StepControl | None = None

    @torch.no_grad()
    def start(self) -> None:
        """Start to average the current weights."""
        with self._averager.get_tensors() as (shared,):
            shared.copy_(self._theta)
        self._anchor.copy_(self._theta)
        self._started_s = time.monotonic()
        self.control = self._averager.step(wait=False, timeout=self._timeout_s)

    @torch.no_grad()
    def finish(self) -> None:
        """Wait for the average, and add the difference to the weights."""
        try:
            group = self.control.result(self._timeout_s) if self.control is not None else None
        except Exception as error:  # hivemind raises many types; each means that the average failed
            group = None
            emit("failed", reason=repr(error))
        if group is not None:
            with self._averager.get_tensors() as (shared,):
                self._theta.add_(shared).sub_(self._anchor)
        emit("exchange", ok=group is not None, seconds=time.monotonic() - self._started_s)
        self.control = None


def emit(event: str, **fields: Any) -> None:
    """Print an event."""
    sys.stdout.write(json.dumps({"event": event, **fields}) + "\n")
    sys.stdout.flush()


def main() -> None:
    """Start, wait for a line on standard input, and then train until the process is killed."""
    options = json.loads(sys.argv[1])
    torch.set_num_threads(1)
    work = Work(ModelSpec(**options["model"]), sequence_tokens=options["sequence_tokens"])
    dht = hivemind.DHT(start=True, host_maddrs=[f"/ip4/{options['host']}/tcp/0"], initial_peers=options["peers"])
    averager = DecentralizedAverager(
        [torch.zeros_like(work.theta)],
        dht,
        start=True,
        prefix="utilisation",
        target_group_size=options["group"],
        compression=Uniform8BitQuantization(),
        bandwidth=options["bits_per_s"] / 1e6,
        allreduce_timeout=options["timeout_s"],
        allow_state_sharing=False,
    )
    emit("ready", addresses=[str(address) for address in dht.get_visible_maddrs()])
    steps = PaddedSteps(options["step_s"], Path(options["log"]))
    averaging = Averaging(work.theta, averager, timeout_s=options["timeout_s"])
    sys.stdin.readline()
    num_steps = 0
    while True:
        steps.run(work.step)
        num_steps += 1
        if averaging.control is not None and averaging.control.done():
            averaging.finish()
        if num_steps >= options["round_steps"] and averaging.control is None:
            averaging.start()
            num_steps = 0
            if options["mode"] == "blocking":
                averaging.finish()


if __name__ == "__main__":
    main()
