"""The learner of a peer that is a cluster. It runs on rank 0.

The ranks hold the weights that train. Rank 0 also has a copy θ in main memory, on which averaging, snapshots and
checkpoints work as on any peer. Steps do not update θ. A slice of it is gathered before it is read, and scattered after it
has changed, which happens a few times per round.

Each micro-batch is one command. So a step can pause between two of them, and the duty cycle holds for all ranks.
"""

import contextlib
import logging
import math
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from model.data.batches import num_targets
from model.data.shards import Tokens
from model.evaluate import LossSum
from model.training.batch_size import largest_step_sequences
from model.training.initial_model import initial_model
from model.training.optimizer import Group, InnerOptimizer
from model.training.recipe import Recipe
from node.data.batches import BatchSource
from node.learners.cluster.commands import Cluster
from node.learners.cluster.rank_model import RankModel, RankPlan
from node.learners.whole_learner import WholeLearner
from node.rounds.training_state import ALL_WEIGHTS
from protocol.blobs.store import BlobStore
from protocol.run.manifest import Manifest

logger = logging.getLogger(__name__)


class ClusterLearner(WholeLearner):
    """Trains a whole model on all ranks of `cluster`. The other arguments are those of `DeviceLearner`.

    It has no noise, and no smaller weights (see `Savings`).
    All methods may raise the errors of `Cluster.run`.
    """

    def __init__(
        self,
        manifest: Manifest,
        *,
        cluster: Cluster,
        heldout: Tokens,
        store: BlobStore | None,
        recipe: Recipe,
        source: BatchSource | None = None,
    ) -> None:
        assert not recipe.noise
        assert not recipe.savings.small_weights
        self._cluster = cluster
        self._stale: set[str] = set()
        """The parameters of which the ranks have newer values than θ."""
        model = initial_model(manifest, None, store)
        weights = dict(model.named_parameters())
        plan = RankPlan(
            manifest=manifest,
            device_type=recipe.device.type,
            num_threads=torch.get_num_threads(),
            precision=recipe.precision,
            stored_dtypes={name: weight.dtype for name, weight in weights.items()},
            buffers=dict(model.named_buffers()),
            savings=recipe.savings,
            is_sharded=recipe.is_sharded,
            compiles_layers=recipe.compiles_layers,
        )
        cluster.load(plan)
        self._scatter(weights)
        for frozen in (weight for weight in weights.values() if not weight.requires_grad):
            frozen.data = frozen.new_empty(0)  # only the ranks need it
        super().__init__(manifest, model, heldout=heldout, recipe=recipe, source=source)
        if (num_sequences := largest_step_sequences(manifest)) < cluster.place.num_ranks:
            logger.warning("a step has only %d sequences, so further ranks do not make training faster", num_sequences)

    @property
    def devices(self) -> str:
        return f"{self._cluster.place.num_ranks} × {self.recipe.device.type}{' (sharded)' * self.recipe.is_sharded}"

    @property
    def _batch_sequences(self) -> int:
        """One micro-batch for each rank."""
        return self._cluster.place.num_ranks * (self.recipe.micro_batch_size or self.manifest.inner.step_sequences)

    def _compute_gradient(self, sequences: Tensor, must_pause: Callable[[], bool]) -> Generator[None, None, float]:
        num_tokens = num_targets(sequences)
        while True:
            summed_loss = 0.0
            self._cluster.run(RankModel.clear_gradient)
            for number, part in enumerate(torch.split(sequences, self._batch_sequences)):
                if number and must_pause():
                    yield
                summed_loss += self._cluster.run(RankModel.add_gradient, part.clone())  # a view would send all parts
            if self._cluster.run(RankModel.end_gradient, num_tokens):
                return summed_loss / num_tokens

    def step_optimizer(self, tokens: int, *, loss: float = math.nan) -> None:
        super().step_optimizer(tokens, loss=loss)
        self._stale = set(self.flat.shapes)

    def restart(self) -> None:
        self._stale.clear()
        self._write_weights(ALL_WEIGHTS)
        super().restart()

    def _new_optimizer(self) -> InnerOptimizer:
        return _ClusterOptimizer(super()._new_optimizer().param_groups, self._cluster)

    def _loss(self, batches: Iterable[Tensor]) -> LossSum:
        return LossSum.total(
            LossSum(self._cluster.run(RankModel.summed_loss, batch.clone()), num_targets(batch)) for batch in batches
        )

    @contextlib.contextmanager
    def _using(self, weights: Mapping[str, Tensor]) -> Iterator[None]:
        with self.changing(ALL_WEIGHTS):
            self._scatter(weights)
            yield

    @contextlib.contextmanager
    def changing(self, span: slice) -> Iterator[None]:
        self.read_weights(span)
        try:
            yield
        finally:
            self._write_weights(span)

    def read_weights(self, span: slice) -> None:
        if names := [name for name in self.flat.names_in(span) if name in self._stale]:
            self._cluster.run(RankModel.gather_weights, names, into=self.flat.views(self.flat.theta))
            self._stale -= set(names)

    def _write_weights(self, span: slice) -> None:
        views = self.flat.views(self.flat.theta)
        self._scatter({name: views[name] for name in self.flat.names_in(span)})

    def _scatter(self, weights: Mapping[str, Tensor]) -> None:
        self._cluster.run(RankModel.scatter_weights, [*weights], weights=weights)


class _ClusterOptimizer(InnerOptimizer):
    """A proxy for the optimizers of all ranks, with their settings but no state. Creating it resets their state."""

    def __init__(self, groups: Iterable[Group], cluster: Cluster) -> None:
        super().__init__(groups)
        self._cluster = cluster
        cluster.run(RankModel.reset_optimizer)

    def step(self) -> None:  # type: ignore[override]
        settings = [{key: group[key] for key in ("lr", "smoothing", "weight_decay")} for group in self.param_groups]
        self._cluster.run(RankModel.take_step, settings)

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {"state": self._cluster.run(RankModel.gather_optimizer)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._cluster.run(RankModel.scatter_optimizer, [*state_dict["state"]], saved=state_dict["state"])
