"""A trainer's backend (model/training/backend.py) for a cluster. It runs on rank 0.

The ranks hold the weights that train. Rank 0 also has a copy θ in RAM, on which averaging, snapshots and
checkpoints work as on any peer. Steps do not update θ. A slice of it is gathered before it is read, and scattered after it
has changed, which happens a few times per round.

Each micro-batch is one command. So a step can pause between two of them, and the duty cycle holds for all ranks.
"""

import contextlib
import logging
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor

from kernels.frozen_matrix import SCALES_SUFFIX, FrozenMatrix
from model.data.batches import num_targets
from model.evaluate import LossSum
from model.formats.rehearsal_file import read_rehearsal
from model.training.flat_parameters import FlatParameters
from model.training.initial_model import unplaced_initial_model
from model.training.optimizer import InnerOptimizer, optimizer_for_run
from model.training.optimizer_table import Group
from model.training.recipe import Recipe
from node.learners.cluster.commands import Cluster
from node.learners.cluster.rank_model import RankModel, RankPlan
from node.rounds.training_state import ALL_WEIGHTS
from protocol.blobs.store import BlobStore
from protocol.helpers.time_account import spending
from protocol.run.manifest import Manifest
from protocol.run.step_rule import StepSettings, largest_batch_size

logger = logging.getLogger(__name__)


class ClusterBackend:
    """The run's initial model on all ranks of `cluster`. The other arguments are those of `DeviceBackend`.

    It has no noise, no streaming and no bf16 weights (see `MemoryOptimizations`). The ranks hold a 4-bit base
    dequantized, in the dtype to which a single device dequantizes it for each matmul.
    All methods may raise the errors of `Cluster.run`.
    """

    gathers_state = True

    def __init__(self, manifest: Manifest, *, cluster: Cluster, store: BlobStore | None, recipe: Recipe) -> None:
        assert not recipe.noise
        assert not recipe.optimizations.bf16_weights
        self.recipe = recipe
        self._inner = manifest.inner
        self._cluster = cluster
        self._stale: set[str] = set()
        """The parameters of which the ranks have newer values than θ."""
        model = self.model = unplaced_initial_model(manifest, store)
        weights = dict(model.named_parameters())
        dtypes = {
            name: weight.dtype if weight.is_floating_point() else recipe.precision.dtype
            for name, weight in weights.items()
        }
        plan = RankPlan(
            manifest=manifest,
            device_type=recipe.device.type,
            num_threads=torch.get_num_threads(),
            precision=recipe.precision,
            stored_dtypes={
                name: recipe.frozen_dtype(dtype) if weights[name].ndim > 1 else dtype for name, dtype in dtypes.items()
            },
            buffers={
                name: buffer
                for name, buffer in model.named_buffers()
                if name.removesuffix(SCALES_SUFFIX) not in weights
            },
            optimizations=recipe.optimizations,
            is_sharded=recipe.is_sharded,
            compiles_layers=recipe.compiles_layers,
            uses_triton=recipe.uses_triton,
            replays=recipe.replays,
            rehearsal=read_rehearsal(manifest, store),
        )
        self._objective = plan.objective(torch.device("cpu"))
        cluster.load(plan)
        for name in weights:  # one at a time, because a converted copy of all may not fit into memory
            self._scatter({name: FrozenMatrix.named(model, name).dequantize(plan.stored_dtypes[name]).contiguous()})
        self.flat = FlatParameters(model)
        if (num_sequences := largest_batch_size(manifest)) < cluster.place.num_ranks:
            logger.warning("a batch has only %d sequences, so further ranks do not make training faster", num_sequences)

    @property
    def devices(self) -> str:
        return f"{self._cluster.place.num_ranks} × {self.recipe.device.type}{' (sharded)' * self.recipe.is_sharded}"

    @property
    def loss_batch_size(self) -> int:
        """One micro-batch for each rank."""
        return self._cluster.place.num_ranks * (self.recipe.micro_batch_size or self._inner.step_sequences)

    def compute_gradient(self, sequences: Tensor, must_pause: Callable[[], bool]) -> Generator[None, None, Tensor]:
        num_tokens = self._objective.count(sequences)
        sequences = self._objective.begin_step(sequences)
        while True:
            summed_loss = 0.0
            self._cluster.run(RankModel.clear_gradient)
            for number, part in enumerate(torch.split(sequences, self.loss_batch_size)):
                if number and must_pause():
                    yield
                summed_loss += self._cluster.run(RankModel.add_gradient, part.clone())  # a view would send all parts
            if self._cluster.run(RankModel.end_gradient, num_tokens):
                return torch.tensor(summed_loss / num_tokens)

    def new_optimizer(self) -> InnerOptimizer:
        groups = optimizer_for_run(self.model, self._inner, self.recipe).param_groups
        return _ClusterOptimizer(groups, self._cluster, after_step=lambda: self._stale.update(self.flat.shapes))

    def loss(self, batches: Iterable[Tensor]) -> LossSum:
        return LossSum.total(
            LossSum(self._cluster.run(RankModel.summed_loss, batch.clone()), num_targets(batch)) for batch in batches
        )

    @contextlib.contextmanager
    def using(self, weights: Mapping[str, Tensor]) -> Iterator[None]:
        self.read_weights(ALL_WEIGHTS)
        try:
            self._scatter(weights)
            yield
        finally:
            self.write_weights(ALL_WEIGHTS)

    def read_weights(self, span: slice) -> None:
        if names := [name for name in self.flat.names_in(span) if name in self._stale]:
            self._cluster.run(RankModel.gather_weights, names, into=self.flat.views(self.flat.theta))
            self._stale -= set(names)

    def write_weights(self, span: slice) -> None:
        names = self.flat.names_in(span)
        self._stale -= set(names)
        views = self.flat.views(self.flat.theta)
        self._scatter({name: views[name] for name in names})

    def _scatter(self, weights: Mapping[str, Tensor]) -> None:
        self._cluster.run(RankModel.scatter_weights, [*weights], weights=weights)


class _ClusterOptimizer(InnerOptimizer):
    """A proxy for the optimizers of all ranks, with their settings but no state. Creating it resets their state."""

    def __init__(self, groups: Iterable[Group], cluster: Cluster, *, after_step: Callable[[], None]) -> None:
        super().__init__(groups)
        self._after_step = after_step
        self._cluster = cluster
        cluster.run(RankModel.reset_optimizer)

    @spending("optimizer")
    def update(self, settings: StepSettings, loss: Tensor) -> Tensor:
        norm = self._cluster.run(RankModel.take_step, settings, float(loss))
        self._after_step()
        return torch.tensor(norm)

    def state_dict(self) -> dict[str, Any]:
        return {"state": self._cluster.run(RankModel.gather_optimizer)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._cluster.run(RankModel.scatter_optimizer, [*state_dict["state"]], saved=state_dict["state"])
