"""The objective of `--keep-skills`: each step also rehearses a few conversations of the initial model.

Their loss is the KL divergence from that model's stored predictions (model/data/rehearsal.py), as in Learning without
Forgetting (Li and Hoiem, arXiv 1606.09282). The tokens other than the likeliest ones count as one. The cross entropy of the
model's own answers would need no probabilities, but it teaches the chance of sampling, and keeps fewer skills.

The rehearsed tokens do not count as trained, so the length of a run and the claims of its peers stay the same.

N positions, V vocabulary, K likeliest tokens.
"""

import hashlib
import random
import statistics
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn import functional as F

from model.architectures.layers.loss import HeadInput
from model.data.planning import Batch
from model.data.rehearsal import NUM_LIKELIEST, PositionIndex, Rehearsal, as_sequences
from model.data.shards import Tokens
from model.training.objective import Objective

GENERAL_FRACTION, EARLIER_FRACTION = 1 / 8, 1 / 3
"""Each kind of conversation adds about this fraction of a step's tokens, but at least one conversation."""
REHEARSAL_WEIGHT = 2.0
"""A rehearsed token counts as much as this many trained tokens of the run's data."""
_BLOCK_POSITIONS = 256
"""A GPU's chunk of logits is too large for a copy in fp32."""


class KeepingObjective(Objective):
    """The cross entropy on the run's data, plus the divergence on the rehearsed conversations.

    Args:
        has_noise: choose the conversations independently for each call. With differential privacy, one sequence must not
            change what is rehearsed with another.
    """

    def __init__(self, rehearsal: Rehearsal, *, device: torch.device, has_noise: bool = False) -> None:
        kinds = (rehearsal.general, GENERAL_FRACTION), (rehearsal.earlier, EARLIER_FRACTION)
        self._samplers = [_Sampler(own, fraction=fraction, is_secret=has_noise) for own, fraction in kinds if own]
        self._index = PositionIndex(rehearsal.conversations)
        self._ids = rehearsal.ids.to(device, torch.int64)
        self._probabilities = rehearsal.probabilities.to(device, copy=True)

    def begin_step(self, sequences: Tensor) -> Tensor:
        chosen = [tokens for sampler in self._samplers for tokens in sampler.take(sequences)]
        return torch.cat([sequences, as_sequences(chosen, sequences.shape[1])])

    def plan(self, batch: Batch, sequences: Tensor) -> Batch:
        labels = self._index.labels(sequences)
        return batch.with_labels(labels, tokens=sequences) if (labels >= 0).any() else batch

    def summed_loss(self, head: HeadInput, batch: Batch) -> Tensor:
        if batch.labels is None:
            return super().summed_loss(head, batch)
        # The cross entropy is the divergence from a prediction in which the target is certain.
        is_rehearsed = batch.labels[:, None] >= 0
        rows = batch.labels.clamp(min=0)
        certain = F.pad(torch.ones_like(self._probabilities[:1, :1]), (0, NUM_LIKELIEST - 1))
        ids = self._ids.index_select(0, rows).where(is_rehearsed, batch.targets[:, None].clamp(min=0))
        probabilities = self._probabilities.index_select(0, rows).where(is_rehearsed, certain)
        weights = (batch.targets[:, None] >= 0) * (1.0 + (REHEARSAL_WEIGHT - 1.0) * is_rehearsed)

        def chunk_loss(logits: Tensor, chunk: slice) -> tuple[Tensor, Tensor]:
            parts = logits, ids[chunk], probabilities[chunk], weights[chunk]
            blocks = zip(*(torch.split(part, _BLOCK_POSITIONS) for part in parts), strict=True)
            return torch.stack([_divergence(*block, cap=head.cap) for block in blocks]).sum(), logits

        return head.summed(chunk_loss)


def _divergence(logits: Tensor, ids: Tensor, probabilities: Tensor, weights: Tensor, *, cap: float) -> Tensor:
    """The KL divergence of `logits` [N, V] from the `probabilities` of some `ids` [N, K], summed with `weights` [N, 1].
    Its gradient overwrites the logits. See `head_loss` for `cap`."""
    values = logits.float()
    slopes = None
    if cap:
        squashed = torch.tanh(values / cap)
        values = cap * squashed
        slopes = squashed.square_().neg_().add_(1.0)
    below_max = values.gather(1, ids) - values.amax(dim=1, keepdim=True)
    own = torch.softmax(values, dim=1, out=values)
    own_logs = below_max + own.amax(dim=1, keepdim=True).log()  # the probabilities themselves may underflow
    # 1 − the sum of the likeliest ones would be mostly rounding error.
    own_rest = own.scatter_(1, ids, 0.0).sum(dim=1, keepdim=True).clamp(min=1e-20)
    rest = (1.0 - probabilities.sum(dim=1, keepdim=True)).clamp(min=0.0)
    losses = (torch.xlogy(probabilities, probabilities) - probabilities * own_logs).sum(dim=1, keepdim=True)
    losses += torch.xlogy(rest, rest / own_rest)
    gradient = own.mul_(weights * (1.0 - rest / own_rest))
    gradient.scatter_(1, ids, weights * own_logs.exp()).scatter_add_(1, ids, -weights * probabilities)
    logits.copy_(gradient if slopes is None else gradient.mul_(slopes))
    return (weights * losses).sum()


class _Sampler:
    """Goes through some conversations again and again. A batch seeds each new order, so peers differ, and runs repeat."""

    def __init__(self, conversations: Sequence[Tokens], *, fraction: float, is_secret: bool) -> None:
        self._conversations = conversations
        self._per_token = fraction / statistics.fmean(map(len, conversations))
        self._is_secret = is_secret
        self._left: list[Tokens] = []

    def take(self, sequences: Tensor) -> list[Tokens]:
        """The conversations for a step on these sequences."""
        count = min(max(round(self._per_token * sequences.numel()), 1), len(self._conversations))
        if self._is_secret:
            return random.SystemRandom().sample(self._conversations, count)
        if len(self._left) < count:
            seed = hashlib.sha256(sequences.numpy().tobytes()).digest()
            self._left = random.Random(seed).sample(self._conversations, len(self._conversations))
        taken, self._left = self._left[:count], self._left[count:]
        return taken
