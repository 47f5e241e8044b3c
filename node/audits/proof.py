"""A proof of training, and the test of it.

The proof is the change that a peer's own steps have made to some of its weights, without what averaging has added. A step
lowers the loss of its own sequences more than that of others. So the auditor shifts its own weights backwards and
forwards along the proof, and compares how much the loss drops for claimed and for control sequences. Templar's Gauntlet
(arXiv 2505.21684) uses a similar test. Making such a change takes the gradients of the claimed sequences, so it costs
about as much as training on them.

A payload of an exchange would be a poor proof: it also has the training of other peers, which a thief could pass on.
"""

import itertools
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from averaging.config import AuditConfig
from kernels import lattice
from protocol.errors import ProtocolError
from protocol.helpers.time_account import spending

_IN_LAYER = re.compile(r"\.\d+\.")
_MAX_PER_DISTANCE = 6.5 * lattice.STEP_PER_DISTANCE
"""A block's largest value is encoded as 6.5 steps. Up to 7 can be read."""


def audited_span(shapes: Mapping[str, torch.Size], *, num_slices: int, config: AuditConfig) -> slice:
    """The part of θ that proofs cover: the middle of the layers. Embeddings would only show which tokens a text has."""
    ends = [*itertools.accumulate((shape.numel() for shape in shapes.values()), initial=0)]
    numbers = [number for number, name in enumerate(shapes) if _IN_LAYER.search(name)] or range(len(shapes))
    begin, end = ends[numbers[0]], ends[numbers[-1] + 1]
    size = max(min(end - begin, ends[-1] // num_slices, config.max_weights), 1)
    first = (begin + end - size) // 2
    return slice(first, first + size)


def encode_proof(progress: Tensor) -> bytes:
    """The change of the audited weights, fp32 [N], in 4 bits per value."""
    distance = lattice.in_blocks(progress).abs().amax(dim=1) / _MAX_PER_DISTANCE
    return lattice.encode(progress, distance).numpy().tobytes()


@dataclass(frozen=True, kw_only=True)
class AuditModel:
    """The auditor's own model.

    Args:
        weights: its values in the audited span, fp32 [N] in RAM.
        loss_with: returns the mean loss of int64 sequences [B, T + 1] with other values for these weights.
    """

    weights: Tensor
    loss_with: Callable[[Tensor, Tensor], float]

    @spending("evaluation")
    def read_shift(self, proof: bytes, config: AuditConfig) -> Tensor:
        """The proof as a shift of the weights, fp32 [N]. Too small a shift would drown in rounding errors.

        Raises:
            ProtocolError: the proof has the wrong size.
        """
        if len(proof) != lattice.payload_bytes(len(self.weights)):
            raise ProtocolError("proof of a wrong length")
        payload = torch.frombuffer(bytearray(proof), dtype=torch.uint8)
        progress = lattice.decode(payload, torch.zeros_like(self.weights))[0].double().nan_to_num(0.0, 0.0, 0.0)
        length, norm = float(progress.norm()), float(self.weights.norm())
        target = min(max(length, config.min_shift * norm), config.max_shift * norm)
        return (progress * (target / length if length else 0.0)).float()

    @spending("evaluation")
    def loss_drops(self, sequences: Tensor, shift: Tensor) -> list[float]:
        """For each of the sequences [B, T + 1], its loss half a shift behind our weights minus that half a shift ahead."""
        behind, ahead = self.weights - shift / 2, self.weights + shift / 2
        return [self.loss_with(row[None], behind) - self.loss_with(row[None], ahead) for row in sequences]


def area_under_curve(claimed: Sequence[float], controls: Sequence[float]) -> float:
    """The fraction of all pairs in which the claimed sequence has the larger drop. It is about 0.5 without training."""
    return sum(one > other for one in claimed for other in controls) / (len(claimed) * len(controls))


def evidence_of(auc: float, *, num_sequences: int, config: AuditConfig) -> float:
    """The log-likelihood ratio of "trained" to "not trained", for this many claimed and as many control sequences.

    The variance is that of the Mann–Whitney statistic. The loss drops themselves are not used, because a proof can make
    a few of them as large as it likes.
    """
    variance = (2 * num_sequences + 1) / (12 * num_sequences**2)
    return config.evidence_scale * (config.honest_auc - 0.5) * (auc - (config.honest_auc + 0.5) / 2) / variance
