"""A trainer's backend (backend.py) for one GPU or the CPU."""

import contextlib
import math
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping

import torch
from torch import Tensor

from kernels.graphs import Graphs
from kernels.threads import in_threads
from model.architectures.layers.precision import Precision
from model.architectures.transformer import trained_parameters
from model.evaluate import LossSum
from model.formats.rehearsal_file import read_rehearsal
from model.training.choose_precision import late_compiling
from model.training.dpo import Dpo
from model.training.flat_parameters import FlatParameters
from model.training.gradients import Gradients
from model.training.initial_model import initial_model, mapped_initial_model
from model.training.keeping import KeepingObjective
from model.training.memory_estimate import BUSY_GPU_TOKENS
from model.training.mixed_precision import MixedPrecision
from model.training.objective import Objective
from model.training.offloading import OffloadedModel
from model.training.optimizer import InnerOptimizer, optimizer_for_run
from model.training.passes import Passes
from model.training.privacy import NoisyGradient
from model.training.recipe import PLAIN_RECIPE, Recipe
from model.training.recipe_trial import RecipeTrial
from protocol.blobs.store import BlobStore
from protocol.errors import is_out_of_memory
from protocol.run.manifest import Manifest


class DeviceBackend:
    """The run's initial model on `recipe.device`.

    Args:
        store: has the files with the initial weights, if the run continues from a pretrained model. Offloading
            always needs it.
    """

    gathers_state = False

    def __init__(self, manifest: Manifest, *, store: BlobStore | None = None, recipe: Recipe = PLAIN_RECIPE) -> None:
        self.recipe = recipe
        self._inner = manifest.inner
        self._device = recipe.device
        self._offloaded: OffloadedModel | None = None
        if recipe.optimizations.offloading:
            assert store is not None
            self.model = mapped_initial_model(manifest, store)  # RAM may have no room for a copy in fp32
            self._offloaded = OffloadedModel(self.model, recipe)
        else:
            self.model = initial_model(manifest, None, store, recipe=recipe)
        self.flat = self._offloaded.flat if self._offloaded else FlatParameters(self.model)
        self._on_device = self._offloaded.on_gpu if self._offloaded else self.model
        self._one_pass = self._offloaded.one_pass if self._offloaded else contextlib.nullcontext
        trained = [*trained_parameters(self.model).values()]
        self._noisy = NoisyGradient(trained, noise=recipe.noise) if recipe.noise else None
        self.graphs = Graphs(recipe.device, is_on=recipe.replays)
        mixed = MixedPrecision(recipe.device, recipe.precision)
        self._dpo = Dpo(manifest, self.model, mixed=mixed, in_parts=self._in_parts) if manifest.dpo_beta else None
        objective = self._dpo or Objective()
        if rehearsal := read_rehearsal(manifest, store):
            objective = KeepingObjective(rehearsal, device=recipe.device, has_noise=bool(recipe.noise))
        passes = Passes(
            self._on_device,
            mixed=mixed,
            graphs=self.graphs,
            objective=objective,
            one_pass=self._one_pass,
            may_compile=late_compiling(RecipeTrial.of_run(manifest, recipe.device), recipe),
        )
        micro_batch_size = recipe.micro_batch_size or manifest.inner.step_sequences
        self.gradients = Gradients(
            passes, self.flat, micro_batch_size=micro_batch_size, spare_tokens=recipe.spare_tokens
        )

    @property
    def devices(self) -> str:
        return str(self._device)

    @property
    def loss_batch_size(self) -> int:
        """Sequences per batch of an evaluation. Graphs keep their memory, so a GPU that has them takes a small batch.
        Weights that are read from files for each batch need a large one."""
        size = self.gradients.part_sequences
        if self.graphs.is_on and not self.recipe.prepares_int8:
            return min(size, max(1, BUSY_GPU_TOKENS // self._inner.sequence_tokens))
        return size

    def new_optimizer(self) -> InnerOptimizer:
        return optimizer_for_run(self.model, self._inner, self.recipe, graphs=self.graphs)

    def compute_gradient(self, sequences: Tensor, must_pause: Callable[[], bool]) -> Generator[None, None, Tensor]:
        if self._noisy is None:
            return (yield from self.gradients.compute_in_parts(sequences, must_pause=must_pause))
        for number, sequence in enumerate(sequences):
            if number:
                yield
            self.gradients.compute(sequence[None])
            self._noisy.add()
        self._noisy.finish(self._inner.step_sequences)
        return torch.tensor(math.nan)  # the loss would tell others something about the text

    def loss(self, batches: Iterable[Tensor]) -> LossSum:
        batches = [*batches]
        try:
            return self._total_loss(batches)
        except RuntimeError as error:
            if not (self.graphs.is_on and is_out_of_memory(error)):
                raise
        self.graphs.release()  # not above, where the error still keeps the tensors alive
        return self._total_loss(batches)

    def _total_loss(self, batches: list[Tensor]) -> LossSum:
        if self._dpo is not None:
            return self._dpo.measure(torch.cat(batches))
        with self._one_pass():
            return LossSum.total(in_threads(self._summed_loss, batches, max_workers=self._max_workers))

    @property
    def _max_workers(self) -> int:
        return self.gradients.micro_batch_size // self.gradients.part_sequences

    def _in_parts(self, work: Callable[[Tensor], Tensor], sequences: Tensor) -> list[Tensor]:
        return in_threads(work, torch.split(sequences, self.loss_batch_size), max_workers=self._max_workers)

    @torch.no_grad()  # in each thread
    def _summed_loss(self, batch: Tensor) -> LossSum:
        with Precision(self.flat.theta.dtype).autocast(self._device):
            return LossSum.of_batch(self._on_device.loss(batch), batch)

    def using(self, weights: Mapping[str, Tensor]) -> contextlib.AbstractContextManager[None]:
        return self._offloaded.using(weights) if self._offloaded else self._pointing_at(weights)

    @contextlib.contextmanager
    def _pointing_at(self, weights: Mapping[str, Tensor]) -> Iterator[None]:
        """On a CPU, the parameters become views of `weights`. A GPU has no room for a second copy of the model, so
        `weights` take the place of the gradient."""
        parameters = trained_parameters(self.model)
        with contextlib.ExitStack() as stack:
            stack.callback(self._point_at, self.flat.views(self.flat.theta))
            if self.flat.theta.is_cpu:
                self._point_at(weights)
            else:
                views = self.flat.views(stack.enter_context(self.gradients.vector_as_scratch()))
                self._point_at({name: views[name].copy_(weights[name]) for name in parameters})
            yield

    def read_weights(self, span: slice) -> None:
        """The model's parameters are views of θ, so there is nothing to copy."""

    def write_weights(self, span: slice) -> None:
        """See `read_weights`."""

    def _point_at(self, weights: Mapping[str, Tensor]) -> None:
        for name, parameter in trained_parameters(self.model).items():
            parameter.data = weights[name]
