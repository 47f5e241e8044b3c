"""What all learners of language models have in common: the inner optimizer, its learning rate, and the source of the text."""

from __future__ import annotations

import contextlib
import math
from collections.abc import AsyncIterator, Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from model.architectures.language_model import ModelPart
from model.training.batch_size import MAX_LEARNING_RATE_FACTOR, StepSize
from model.training.flat_parameters import FlatParameters
from model.training.learning_rate import loss_factor
from model.training.optimizer import CLIP_NORM, InnerOptimizer, build_optimizer, set_learning_rate, set_weight_decay
from model.training.recipe import Recipe
from node.data.batches import BatchSource
from node.events.rounds import CompilingDone, TrainingStarted
from node.rounds.learner import Learner
from protocol.errors import UserError
from protocol.run.manifest import Manifest


class DecoderLearner(Learner):
    """Trains a language model, or a stage of our decoder.

    Args:
        model: with its initial weights, on the device for training.
        recipe: how this machine trains.
        source: provides the text for `step`. The plain methods work without it.
    """

    flat: FlatParameters

    def __init__(self, manifest: Manifest, model: ModelPart, *, recipe: Recipe, source: BatchSource | None) -> None:
        self.recipe = recipe
        self._module = model
        self._source = source
        super().__init__(manifest, FlatParameters(model), keeps_ema=recipe.keeps_ema)
        self.optimizer = self._new_optimizer()
        self.lr_share = 1.0
        self.step_size = StepSize(sequences=manifest.inner.step_sequences)
        self.least_noise = recipe.noise
        """The smallest noise of any training step in this run (model/training/privacy.py)."""

    @property
    def devices(self) -> str:
        """The devices that train, for the owner."""
        return str(self.recipe.device)

    @property
    def source(self) -> BatchSource:
        assert self._source is not None
        return self._source

    @contextlib.asynccontextmanager
    async def running(self, data: dict[str, Any] | None) -> AsyncIterator[None]:
        events, recipe = self.session.events, self.recipe
        self.source.resume(data)
        with contextlib.ExitStack() as stack:
            stack.callback(self.source.stop_downloads)
            if recipe.compiler is not None:
                stack.enter_context(
                    recipe.compiler.running(lambda number: events.emit(CompilingDone(functions=number)))
                )
            yield

    def started(self) -> TrainingStarted:
        inner, recipe = self.manifest.inner, self.recipe
        return TrainingStarted(
            round=self.state.round,
            device=self.devices,
            precision=str(recipe.precision),
            optimizer=inner.optimizer,
            micro_batch_size=recipe.micro_batch_size,
            savings=recipe.savings.names(has_adapters=inner.lora_rank > 0),
            compiles=recipe.compiles_layers or recipe.compiler is not None,
        )

    def step_optimizer(self, tokens: int, *, loss: float = math.nan) -> None:
        """Take a step of the inner optimizer with the current gradients, which are those of `loss` on `tokens` tokens."""
        inner = self.manifest.inner
        swarm_size = self.state.replica.swarm_size
        gains = swarm_size.gains
        factor = self.step_size.lr_factor
        if inner.optimizer == "muon":  # the limit is that of the fast peers, so that no slow peer exceeds their rate
            factor = min(factor * swarm_size.slow_peer_factor, MAX_LEARNING_RATE_FACTOR)
        else:  # AdamW learns much less if its learning rate is too high, so it gets only the outer momentum
            gains = replace(gains, learning_rate=1.0)
        rate = inner.lr * self.lr_share * factor * gains.learning_rate * loss_factor(loss)
        set_learning_rate(self.optimizer, rate, smoothing=self.step_size.smoothing)
        set_weight_decay(self.optimizer, inner.weight_decay * gains.weight_decay)
        torch.nn.utils.clip_grad_norm_(self._module.parameters(), CLIP_NORM)
        self.optimizer.step()
        self.state.count_step(tokens)

    def restart(self) -> None:
        self.optimizer = self._new_optimizer()

    def _new_optimizer(self) -> InnerOptimizer:
        return build_optimizer(
            self._module,
            self.manifest.inner.optimizer,
            weight_decay=self.manifest.inner.weight_decay,
            muon_dtype=self.recipe.precision.dtype,
            state_bits=self.recipe.savings.state_bits,
        )

    def state_dict(self) -> dict[str, Tensor]:
        tensors: dict[str, Tensor] = {}
        for index, state in self.optimizer.state_dict()["state"].items():
            tensors |= {f"optimizer.{index}.{key}": value for key, value in state.items()}
        return tensors

    def saved_values(self) -> dict[str, Any]:
        data = None if self._source is None else self._source.state_dict()
        return {"least_noise": self.least_noise, "data": data}

    def load_state_dict(self, tensors: Mapping[str, Tensor]) -> None:
        states: dict[int, dict[str, Tensor]] = {}
        for key, value in tensors.items():
            if key.startswith("optimizer."):
                _, index, name = key.split(".", 2)
                states.setdefault(int(index), {})[name] = value
        self.optimizer.load_state_dict({"state": states})

    def continue_from(self, meta: Mapping[str, Any]) -> None:
        earlier_noise = float(meta.get("least_noise", 0.0))
        if meta["tokens"] and earlier_noise and not self.least_noise:
            raise UserError(
                f"this peer has protected its text with noise; join with --noise {earlier_noise:g} again, or with another "
                "--home folder"
            )
        if meta["tokens"] or self.state.tokens:
            self.least_noise = min(self.least_noise, earlier_noise)
