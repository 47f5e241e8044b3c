"""One peer's copy of the weights, cut into slices that are exchanged one after another.

A home uplink cannot send a large model in one round. So the weights are cut into consecutive slices of equal size, and round
r exchanges slice r mod their number (as in Streaming DiLoCo, arXiv 2501.18512, which calls a slice a fragment).
A *period* is the time in which each slice is exchanged once. Longer rounds with all weights would send the same bytes,
but the mean would arrive later, and each peer would meet fewer partners. A small model has one slice.

averaging/rule/slice.py has the outer step of one slice. Only the swarm's size is shared between slices.
Each has its own history of partners, so that good updates of other slices do not hide an attack on one.
"""

import functools
import itertools
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor

from averaging.config import DEFAULT_CONFIG, AveragingConfig
from averaging.rule.codecs import CODECS
from averaging.rule.outer_optimizers import OUTER_OPTIMIZERS
from averaging.rule.slice import Slice, Update
from averaging.rule.swarm_size import SwarmSize
from kernels import lattice
from kernels.huge_pages import in_huge_pages
from protocol.identity import PeerId
from protocol.run.manifest import SyncSpec

_DEFAULT_SYNC = SyncSpec()
_EQUAL_TOKENS = 1024
"""What each peer reports if all count equally. It is large, so that a peer with old weights counts almost nothing."""


def slice_spans(num_weights: int, num_slices: int) -> list[slice]:
    """The place of each slice in the weights. Slices consist of whole blocks of the 4-bit format, so very few weights
    give fewer slices."""
    num_blocks = lattice.num_blocks(num_weights)
    num_slices = min(num_slices, num_blocks)
    ends = [min(number * num_blocks // num_slices * lattice.BLOCK, num_weights) for number in range(num_slices + 1)]
    return [slice(begin, end) for begin, end in itertools.pairwise(ends)]


Allocator = Callable[[int, torch.dtype], Tensor]
"""Makes a vector of this many zeros for the CPU."""


def zeros_in_memory(num_values: int, dtype: torch.dtype) -> Tensor:
    """The usual `Allocator`."""
    return in_huge_pages(torch.empty(num_values, dtype=dtype)).zero_()


class SliceTraining(NamedTuple):
    """The training that a slice has had since its last outer step."""

    tokens: int
    num_steps: int


class Replica:
    """Averaging state of one model. Not thread-safe: call it from the thread that trains, between two inner steps.

    Args:
        theta: θ, fp32 or bf16 [N], contiguous, on any device; changed in place.
        sync: names the outer optimizer and the codec.
        inner_optimizer: see `swarm_gains`.
        shapes: of the tensors in θ.
        num_buffer_values: this many values at the end of θ get no outer step, which could make a variance negative.
        loss: returns the loss on a short text if θ[span] were replaced by the given values; None if it cannot be measured.
        zeros: makes `base` and the outer optimizer's state.
    """

    def __init__(
        self,
        theta: Tensor,
        *,
        sync: SyncSpec = _DEFAULT_SYNC,
        inner_optimizer: str | None = None,
        shapes: Mapping[str, torch.Size] | None = None,
        num_slices: int = 1,
        num_buffer_values: int = 0,
        loss: Callable[[slice, Tensor], float | None] = lambda span, values: None,
        zeros: Allocator = zeros_in_memory,
        config: AveragingConfig = DEFAULT_CONFIG,
    ) -> None:
        self._rule = config.rule
        self._max_excess = config.defence.harm.max_excess
        self.theta = theta
        self.base = zeros(theta.numel(), torch.float32)
        """Each slice as it was after its last exchange; fp32 [N], in RAM."""
        as_if_alone = replace(config.swarm_size, max_size=1.0, max_slowness=1.0)
        self.swarm_size = SwarmSize(
            config.swarm_size if sync.outer_method.is_adaptive else as_if_alone, inner_optimizer=inner_optimizer
        )
        self.pace = 1.0
        """See `RoundTimes.pace`."""
        self._spans = slice_spans(theta.numel(), num_slices)
        optimizer = OUTER_OPTIMIZERS[sync.outer_optimizer]
        state = {name: zeros(theta.numel(), dtype) for name, dtype in optimizer.STATE.items()}

        def new_slice(span: slice) -> Slice:
            learnt = slice(span.start, max(span.start, min(span.stop, theta.numel() - num_buffer_values)))
            outer = optimizer(
                hyperparameters={**sync.outer_method.defaults, **sync.outer},
                state={name: vector[learnt] for name, vector in state.items()},
                swarm_size=self.swarm_size,
                shapes=shapes or {"theta": theta.shape},
                span=learnt,
            )
            return Slice(
                theta[span],
                base=self.base[span],
                outer=outer,
                codec=CODECS[sync.codec](span.stop - span.start, config=config.rule.rounding),
                loss=functools.partial(loss, span),
                num_slices=len(self._spans),
                config=config,
            )

        self.slices = [new_slice(span) for span in self._spans]
        self._tokens = [0] * len(self.slices)
        """For each slice, the training tokens since its last exchange."""
        self._inner_steps = [0] * len(self.slices)
        """For each slice, the inner steps since its last outer step."""
        self.copy_to_base()

    def copy_to_base(self) -> None:
        """Set `base` to θ. Slice by slice, because a copy from a GPU to another dtype needs temporary memory."""
        for part in self.slices:
            part.base.copy_(part.theta)

    def slice_of(self, round: int) -> Slice:
        """The slice that is exchanged after `round`."""
        return self.slices[round % len(self.slices)]

    def span_of(self, round: int) -> slice:
        """The place of that slice in θ."""
        return self._spans[round % len(self.slices)]

    def count_step(self, num_tokens: int, *, num_steps: int = 1) -> None:
        """Count inner steps that have this many tokens in total."""
        self._tokens = [tokens + num_tokens for tokens in self._tokens]
        self._inner_steps = [steps + num_steps for steps in self._inner_steps]

    def take_training(self, round: int) -> SliceTraining:
        """The training of this round's slice since its last outer step. Later steps count for the next one."""
        number = round % len(self.slices)
        training = SliceTraining(self._tokens[number], self._inner_steps[number])
        self._tokens[number] = self._inner_steps[number] = 0
        return training

    def end_round(self, round: int, training: SliceTraining | None = None, *, is_alone: bool = False) -> Update:
        """Begin the outer step of this round's slice.

        Args:
            training: the result of `take_training`, if θ is a copy that was made at that time.

        Raises:
            FloatingPointError: the slice is not finite. The caller should call `undo_training`.
        """
        tokens, num_steps = training or self.take_training(round)
        current = self.slice_of(round)
        current.outer.period = round // len(self.slices)
        return current.begin_outer_step(
            round=round,
            tokens=0 if current.is_behind else self.reported_tokens(tokens),
            num_inner_steps=num_steps,
            pace=self.pace,
            is_alone=is_alone,
        )

    def reported_tokens(self, trained: int) -> int:
        """`Update.tokens` after training on this many tokens."""
        return trained if self._rule.weights_by_tokens else _EQUAL_TOKENS

    def take_back_tokens(self, unsent: Update) -> None:
        """Count the tokens of an update that no partner has got for the next one of its slice."""
        self._tokens[unsent.round % len(self.slices)] += unsent.tokens

    def undo_training(self) -> None:
        """Set each slice back to its last exchange. Call this if θ is no longer finite."""
        for part in self.slices:
            part.undo_training()
        self._forget_steps()

    def start_from(self, weights: Tensor) -> None:
        """Replace our weights by those of another peer, fp32 [N]. Exchanges in progress are discarded."""
        for span, part in zip(self._spans, self.slices, strict=True):
            part.start_from(weights[span])
        self._forget_steps()

    def _forget_steps(self) -> None:
        self._tokens = [0] * len(self.slices)
        self._inner_steps = [0] * len(self.slices)

    def fall_behind(self, missed_s: float, *, planned_period_s: float) -> None:
        """Note that the swarm has trained for `missed_s` since our weights were current.

        If that is long, each slice reports no tokens until it has averaged once. So it takes over its partners'
        values if they pass the loss check, instead of pulling them back.
        """
        for part in self.slices:
            part.is_behind = missed_s > self._rule.max_missed_factor * planned_period_s

    @property
    def is_behind(self) -> bool:
        """Whether some slice has not averaged since `fall_behind`."""
        return any(part.is_behind for part in self.slices)

    @property
    def has_diverged(self) -> bool:
        """Whether some slice is so far from all recent partners that this peer should fetch other weights."""
        return any(part.admission.has_diverged for part in self.slices)

    @property
    def usual_distance(self) -> float:
        """The distance (L2 norm over all weights) up to which the update of a partner is not scaled down."""
        return math.hypot(*(part.admission.limit(0.0) for part in self.slices))

    def take_harmful(self, partners: Iterable[PeerId]) -> list[PeerId]:
        """The given partners that have exceeded the bound on steady harm. Their histories begin again."""
        limit = self._max_excess * math.sqrt(len(self.slices))
        harmful = [peer for peer in partners if sum(part.harm.excess(peer) for part in self.slices) > limit]
        for part in self.slices:
            part.harm.forget(harmful)
        return harmful

    def reset_divergence_evidence(self) -> None:
        """See `Admission.reset_divergence_evidence`."""
        for part in self.slices:
            part.admission.reset_divergence_evidence()

    def forget_meetings(self) -> None:
        """See `Admission.forget_meetings`."""
        for part in self.slices:
            part.admission.forget_meetings()

    def state_dict(self) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """The state without θ: the tensors themselves, not copies, and the histories in types that JSON can represent."""
        tensors = {"base": self.base}
        for number, slice_ in enumerate(self.slices):
            tensors |= {f"{number}.{name}": tensor for name, tensor in slice_.state_dict().items()}
        histories = {
            "tokens": self._tokens,
            "inner_steps": self._inner_steps,
            "admission": [part.admission.state_dict() for part in self.slices],
            "outer_steps": [part.outer.num_steps for part in self.slices],
            "swarm_size": self.swarm_size.state_dict(),
        }
        return tensors, histories

    def load_state_dict(self, tensors: Mapping[str, Tensor], histories: Mapping[str, Any]) -> None:
        """Restore a state from `state_dict`. Call this before the first round ends.

        Raises:
            ValueError: a tensor is missing or has another shape; nothing is changed.
        """
        own, _ = self.state_dict()
        for name, tensor in own.items():
            if name not in tensors or tensors[name].shape != tensor.shape:
                raise ValueError(f"averaging state lacks {name!r} of shape {tuple(tensor.shape)}")
        for name, tensor in own.items():
            tensor.copy_(tensors[name])
        for slice_, state in zip(self.slices, histories["admission"], strict=True):
            slice_.admission.load_state_dict(state)
        for part, num_steps in zip(self.slices, histories["outer_steps"], strict=True):
            part.outer.num_steps = num_steps
        self._tokens = list(histories["tokens"])
        self._inner_steps = list(histories["inner_steps"])
        self.swarm_size.load_state_dict(histories["swarm_size"])
