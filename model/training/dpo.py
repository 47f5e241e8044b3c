"""Direct preference optimization (DPO; Rafailov et al., arXiv 2305.18290), as an objective of the step.

    ratio = log p(chosen) − log p(rejected)
    loss  = −log σ(β · (ratio − the reference's ratio)), averaged over the pairs

The reference is the model with which the run has begun. A run with DPO trains only adapters, so that is the same model with its
first adapters. A pair's reference ratio never changes, so a peer computes it once, and keeps it on the device.

P pairs, B sequences of T tokens.
"""

import contextlib
import functools
import hashlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace

import torch
from torch import Tensor
from torch.nn import functional as F

from model.architectures.language_model import LanguageModel
from model.architectures.layers.loss import HeadInput
from model.architectures.layers.precision import FP32, Precision
from model.architectures.transformer import trained_parameters
from model.data.pairs import answer_numbers, as_conversations, num_pairs
from model.data.planning import Batch
from model.evaluate import LossSum
from model.training.mixed_precision import MixedPrecision
from model.training.objective import Objective
from protocol.run.manifest import Manifest

_TABLE_PAIRS = 1 << 20
_MAX_KNOWN_PAIRS = 1 << 17
"""Beyond this number, the known ratios are forgotten. The rest of the table is room for the pairs of one step."""

type InParts = Callable[[Callable[[Tensor], Tensor], Tensor], Sequence[Tensor]]
"""Calls a function with consecutive parts of a batch that fit into memory, perhaps in several threads."""


@torch.no_grad()
def log_ratios(model: LanguageModel, sequences: Tensor) -> Tensor:
    """The ratio [P] of each pair in a batch [B, T + 1], on the model's device."""
    conversations = as_conversations(sequences)
    batch = _with_answers(model.plan(conversations), conversations)
    return model.summed_loss(batch.to(model.device), _ratios)[: int(num_pairs(sequences).sum())]


def pair_loss(ratios: Tensor, reference: Tensor, *, beta: float) -> LossSum:
    """The loss and the accuracy of pairs with these ratios [P]. A tie counts half, so the reference itself has 50 %."""
    margins = (ratios - reference).cpu().double()
    num_correct = float((margins > 0).sum() + (margins == 0).sum() / 2)
    return LossSum(float(-F.logsigmoid(beta * margins).sum()), len(margins), num_correct)


class Dpo(Objective):
    """The objective of a run with `inner.dpo_beta`. `model` must still have the run's initial weights."""

    def __init__(self, manifest: Manifest, model: LanguageModel, *, mixed: MixedPrecision, in_parts: InParts) -> None:
        self._beta = manifest.inner.dpo_beta
        self._model = model
        self._mixed = mixed
        self._in_parts = in_parts
        is_continued = manifest.initial_state.adapters is not None
        self._reference = {  # new adapters have no effect, like zeros, which need no memory
            weight: weight.detach().clone() if is_continued else weight.new_zeros(()).expand_as(weight)
            for weight in trained_parameters(model).values()
        }
        self._trained = _KnownRatios(model.device)
        self._measured = _KnownRatios(model.device)
        """These are in fp32, like every measured loss. A measurement may also interrupt a step."""

    def count(self, sequences: Tensor) -> int:
        return int(num_pairs(sequences).sum())

    def begin_step(self, sequences: Tensor) -> Tensor:
        conversations = as_conversations(sequences)
        self._trained.add(conversations, self._reference_ratios, precision=self._mixed.precision)
        return conversations

    def plan(self, batch: Batch, sequences: Tensor) -> Batch:
        places = self._trained.places(sequences)
        extras = F.pad(places, (0, _max_pairs(batch) - len(places)), value=-1)
        return replace(_with_answers(batch, sequences), extras=extras)

    def summed_loss(self, head: HeadInput, batch: Batch) -> Tensor:
        assert batch.extras is not None
        margins = _ratios(head, batch) - self._trained.values[batch.extras.clamp(min=0)]
        return -F.logsigmoid(self._beta * margins).where(batch.extras >= 0, 0.0).sum()

    def measure(self, sequences: Tensor) -> LossSum:
        """The loss of the weights in use on a batch [B, T + 1] of any size."""
        known = self._measured
        known.add(sequences, self._reference_ratios, precision=FP32)
        reference = known.values[known.places(sequences).to(known.values.device)]
        return pair_loss(self._own_ratios(sequences, FP32), reference, beta=self._beta)

    def _own_ratios(self, sequences: Tensor, precision: Precision) -> Tensor:
        return torch.cat([*self._in_parts(functools.partial(self._ratios_of_part, precision), sequences)])

    def _ratios_of_part(self, precision: Precision, part: Tensor) -> Tensor:
        with precision.autocast(self._model.device):  # in each thread
            return log_ratios(self._model, part)

    def _reference_ratios(self, sequences: Tensor, precision: Precision) -> Tensor:
        with self._as_reference():
            return self._own_ratios(sequences, precision)

    @contextlib.contextmanager
    def _as_reference(self) -> Iterator[None]:
        own = {weight: weight.data for weight in self._reference}
        try:
            for weight, initial in self._reference.items():
                weight.data = initial
            yield
        finally:
            for weight, values in own.items():
                weight.data = values


class _KnownRatios:
    """The reference's ratios of the sequences that were seen. `values` keeps its address, so a graph can read it."""

    def __init__(self, device: torch.device) -> None:
        self.values = torch.zeros(_TABLE_PAIRS, device=device)
        self._places: dict[bytes, range] = {}
        self._size = 0
        self._precision: Precision | None = None

    def add(self, sequences: Tensor, compute: Callable[[Tensor, Precision], Tensor], *, precision: Precision) -> None:
        """Compute the ratios that are missing. A peer changes its precision after an overflow, which may have spoilt them."""
        if self._size > _MAX_KNOWN_PAIRS or precision != self._precision:
            self._places.clear()
            self._size = 0
            self._precision = precision
        if not (missing := {key: row for row in sequences if (key := _key(row)) not in self._places}):
            return
        rows = torch.stack([*missing.values()])
        ends = [*itertools.accumulate(num_pairs(rows).tolist(), initial=self._size)]
        self.values[ends[0] : ends[-1]] = compute(rows, precision)
        self._places.update(zip(missing, itertools.starmap(range, itertools.pairwise(ends)), strict=True))
        self._size = ends[-1]

    def places(self, sequences: Tensor) -> Tensor:
        """The index [P] in `values` of each pair."""
        return torch.tensor([place for row in sequences for place in self._places[_key(row)]], dtype=torch.int64)


def _key(row: Tensor) -> bytes:
    return hashlib.sha256(row.numpy().tobytes()).digest()[:16]


def _with_answers(batch: Batch, conversations: Tensor) -> Batch:
    return batch.with_labels(answer_numbers(conversations), tokens=conversations)


def _max_pairs(batch: Batch) -> int:
    """It follows from the batch's shape, so the number of pairs needs no further graphs."""
    return len(batch.targets)


def _ratios(head: HeadInput, batch: Batch) -> Tensor:
    """The ratio of each pair, and then zeros up to `_max_pairs`. Padding has no loss, so it may go to any pair."""
    assert batch.labels is not None
    answers = batch.labels.clamp(min=0)
    losses = head.cross_entropies(batch.targets)
    return losses.new_zeros(_max_pairs(batch)).index_add(0, answers // 2, losses * (2 * (answers % 2) - 1))
