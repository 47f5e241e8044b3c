"""The trainer of one stage. It takes inner steps with the gradients from node/pipeline/worker.py."""

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from model.transformer import Stage
from node.pipeline.worker import StageWorker
from node.training.dtypes import FastestDtype
from node.training.initial_model import initial_model
from node.training.training_state import TrainingState
from protocol.blobs import BlobStore
from protocol.manifest import Manifest


class StageTrainer(TrainingState):
    """The training state of one stage's replica.

    Args:
        model: the stage to train; by default that of the run's model, with its initial weights.
        store: has the files with the initial weights, if the run continues from a published model.
        saves_memory: see `initial_model` and `TrainingState`.
    """

    def __init__(
        self,
        manifest: Manifest,
        *,
        stage: int,
        device: str = "cpu",
        model: Stage | None = None,
        store: BlobStore | None = None,
        saves_memory: bool = False,
    ) -> None:
        self.stage = stage
        if model is None:
            model = initial_model(manifest, stage, store, saves_memory=saves_memory)
        super().__init__(manifest, model.to(device), saves_memory=saves_memory)
        self.worker = StageWorker(model, momentum=self._momentum)

    def measure_forward(self, dtypes: Sequence[str] = ("fp32",)) -> float:
        """Choose the fastest of these dtypes, and return the seconds of one micro-batch's forward pass with it."""
        spec = self.manifest.pipeline
        inner = self.manifest.inner
        choice = FastestDtype(dtypes)
        inputs = torch.zeros(spec.microbatch_sequences, inner.sequence_tokens, self.manifest.model.hidden_size)

        def compute(name: str) -> Tensor:
            self.worker.dtype = name
            return self.worker.run_layers(inputs)

        choice.measure(compute)
        self.worker.dtype = choice.best
        return choice.seconds[choice.best]

    def evaluate(self, weights: Mapping[str, Tensor] | None = None) -> float | None:
        return None  # a stage alone has no loss

    def step(self) -> int:
        """Take the inner step of an iteration; returns the number of tokens in its gradient, 0 if there was no step."""
        tokens = self.worker.end_iteration()
        if tokens:
            self.take_step(tokens)
            self.worker.clear()
        return tokens
