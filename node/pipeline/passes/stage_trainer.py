"""The optimizer step of one stage, with the gradients that worker.py has summed over an iteration."""

import math
import time
from dataclasses import replace

import torch
from torch import Tensor

from model.architectures.transformer import Stage
from model.data.batch_format import START
from model.training.flat_parameters import FlatParameters
from model.training.optimizer import optimizer_for_run
from model.training.recipe import PLAIN_RECIPE, Recipe
from node.pipeline.passes.codec import plain_tokens
from node.pipeline.passes.worker import StageWorker
from protocol.run.manifest import Manifest
from protocol.run.step_rule import StepConditions, step_settings

MEASURE_S, MEASURE_PASSES = 0.5, 20
"""A speed measurement takes two passes, and then goes on until one of these limits is reached."""


class StageTrainer:
    """Trains one replica of a stage.

    Args:
        model: with its initial weights, on `recipe.device`.
    """

    def __init__(self, manifest: Manifest, model: Stage, *, recipe: Recipe = PLAIN_RECIPE) -> None:
        self.manifest = manifest
        self.recipe = recipe
        self.stage = model.number
        self.flat = FlatParameters(model)
        self.worker = StageWorker(model, recipe)
        self.restart()

    def restart(self) -> None:
        """Reset the optimizer."""
        self.optimizer = optimizer_for_run(self.worker.stage, self.manifest.inner, self.recipe)
        self.gradient_norm = math.nan
        """The gradient norm of this stage's parameters, as in `StepStats`."""

    def step(self, conditions: StepConditions) -> int:
        """Take the step of an iteration; returns the number of tokens in its gradient, 0 if there was no step."""
        tokens = self.worker.end_iteration()
        if tokens:
            conditions = replace(conditions, gradient_tokens=tokens)
            settings = step_settings(self.manifest, conditions)
            self.gradient_norm = float(self.optimizer.update(settings, torch.tensor(self.worker.mean_loss)))
        self.worker.clear()  # the head may have a gradient even if all micro-batches were lost
        return tokens

    def measure_forward(self) -> float:
        """The seconds of one micro-batch's forward pass. The fastest pass counts, since other programs can only delay one."""
        spec = self.manifest.pipeline
        inner = self.manifest.inner
        hidden = torch.zeros(spec.microbatch_sequences, inner.sequence_tokens, self.manifest.model.hidden_size)
        tokens = plain_tokens(hidden)
        if self.recipe.uses_triton:
            self._compile_passes(hidden, tokens)
            if self.manifest.may_have_conversations:
                self._compile_passes(hidden, tokens.index_fill(1, torch.tensor(1), ~START))
        seconds: list[float] = []
        while len(seconds) < 2 or (sum(seconds) < MEASURE_S and len(seconds) < MEASURE_PASSES):
            started_s = time.perf_counter()
            self.worker.forward(
                self.worker.admit(hidden if self.stage else tokens, tokens)
            ).cpu()  # waits until a GPU has finished
            seconds.append(time.perf_counter() - started_s)
        return min(seconds)

    def _compile_passes(self, hidden: Tensor, tokens: Tensor) -> None:
        """Run a micro-batch that does not count. Otherwise other peers would wait while its passes are compiled."""
        visit = self.worker.admit(hidden if self.stage else tokens, tokens)
        if not self.stage:
            self.worker.loss(visit, hidden)
        self.worker.backward(visit, hidden)
        self.worker.clear()
