"""Plans on the host how a device computes a batch of sequences, so that the device never has to report a size.

Where the model allows it, the conversations follow each other in one row, without the tokens that no loss depends on.
Conversations often begin alike, with a system prompt or tool definitions. A token's hidden states depend only on the tokens up to
it, so they are equal wherever this prefix is equal. The conversations then become a prefix tree, which has each of them once.
The loss and the gradient stay the same.

B sequences of T tokens, U tokens that the layers compute, N trained positions.
"""

import itertools
import math
from collections.abc import Hashable
from dataclasses import dataclass, field, replace
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor
from torch.nn import functional as F

from kernels.graphs import upload
from model.data.batch_format import is_packed, one_per_row, positions, token_ids

type _Indices = npt.NDArray[np.int64]

_CPU_ALIGNMENT, _CPU_SHAPES = 8, 32
"""A CPU rounds U up to one of this many values, because it prepares a kernel for each shape."""
_GPU_ALIGNMENT = 64
_SHAPES_PER_DOUBLING = 8
"""Each fixed shape needs a graph. With this many, rounding up adds 4 % on average."""
_TARGET_SHAPES = 4
"""For one U, there are this many values of N. Few are enough, because the head takes at most a fifth of a step."""
_MAX_MASKED_FRACTION, _MAX_COPIED_FRACTION = 0.9, 0.8
"""A tree must have at most this fraction of the tokens, because its attention needs a mask, or copies of the keys."""


@dataclass(frozen=True, kw_only=True)
class Layout:
    """The forms of a batch that a model takes on its device.

    Attributes:
        keeps_apart: a row may have several conversations.
        has_starts: attention takes the `starts` of the conversations, and else needs a mask.
        text_has_starts: plain text gets them too.
        is_flat: all conversations may share one row, also as a tree.
        max_masked_tokens, max_masked_depth: the limits of a tree that needs a mask.
        has_fixed_shapes: sizes are rounded up to a few values.
    """

    keeps_apart: bool = True
    has_starts: bool = False
    text_has_starts: bool = False
    is_flat: bool = False
    max_masked_tokens: int = 0
    max_masked_depth: float = math.inf
    has_fixed_shapes: bool = False


@dataclass(frozen=True, kw_only=True)
class Batch:
    """The input of one forward pass. Its tensors are int64, except for `starts`.

    Attributes:
        ids: [B, T], or [1, U].
        targets: [N], the token that each trained position must predict; negative for padding.
        trained: [N], the index of each of those positions in the flattened `ids`; None if that is all of them.
        positions: like `ids`, the position of each token in its conversation; None for plain text without `starts`.
        max_length: no conversation is longer.
        starts: int32; see `packed_attention`. With `copies`, these are indices in those.
        ends: for a tree with a mask, [U], the index after each token's last descendant. Its order is depth-first.
        copies: for a tree with `starts`, the index in `ids` of each token of the whole conversations.
        originals: [U], the index in `copies` of each token's first copy.
        labels: [N], a number for each target, which the objective chooses (model/training/objective.py); −1 for padding.
        extras: any further numbers for the objective. They must fit into int32, and their shape is part of the batch's.
        groups: for a model that cannot keep conversations apart, the shapes of the passes into which `ids` [1, U] is divided.
        places: [B · T], the index in `ids` of each token of the sequences, or −1 if it is left out. None if `ids` are
            the sequences themselves. This stays on the host.
    """

    ids: Tensor
    targets: Tensor
    max_length: int
    trained: Tensor | None = None
    positions: Tensor | None = None
    starts: Tensor | None = None
    ends: Tensor | None = None
    copies: Tensor | None = None
    originals: Tensor | None = None
    labels: Tensor | None = None
    extras: Tensor | None = None
    groups: tuple[torch.Size, ...] = ()
    places: _Indices | None = field(default=None, repr=False)

    @property
    def _tensors(self) -> dict[str, Tensor]:
        return {name: value for name, value in vars(self).items() if isinstance(value, Tensor)}

    @property
    def kind(self) -> Hashable:
        """Batches of one kind run the same code."""
        return *self._tensors, bool(self.groups)

    @property
    def shape(self) -> Hashable:
        """Batches of one kind and shape differ only in their `values`."""
        return self.max_length, self.groups, *(tensor.shape for tensor in self._tensors.values())

    def with_labels(self, labels: Tensor, *, tokens: Tensor) -> Batch:
        """This batch with one of the int64 `labels` [B, T + 1] for each target. It was planned for `tokens`."""
        if self.groups:
            parts = zip(one_per_row(tokens), one_per_row(tokens, values=labels), strict=True)
            found = torch.cat([part[:, 1:][group[:, 1:] >= 0] for group, part in parts])
        else:
            found = labels[:, 1:][tokens[:, 1:] >= 0]
        return replace(self, labels=F.pad(found, (0, len(self.targets) - len(found)), value=-1))

    def values(self) -> Tensor:
        """All tensors as one int32 vector, so that one copy takes them to a device."""
        return torch.cat([tensor.flatten() for tensor in self._tensors.values()]).int()

    def with_values(self, values: Tensor) -> Batch:
        """A batch of this shape with these `values`, on their device."""
        own = self._tensors
        sizes = [tensor.numel() for tensor in own.values()]
        parts = dict(zip(own, torch.split(values.long(), sizes), strict=True))
        changes = {name: parts[name].view(tensor.shape).to(tensor.dtype) for name, tensor in own.items()}
        return replace(self, **changes)  # type: ignore[arg-type]

    def to(self, device: torch.device) -> Batch:
        """This batch on a device, without waiting for it."""
        return self if device.type == "cpu" else self.with_values(upload(self.values(), device))


def plan_batch(tokens: Tensor, layout: Layout) -> Batch:
    """The batch for int64 `tokens` [B, T + 1] (batch_format.py), which should be in RAM. Any values are safe."""
    tokens = tokens.cpu()
    if not layout.keeps_apart and is_packed(tokens):
        return _in_groups(tokens)
    if layout.is_flat and is_packed(tokens[:, :-1]) and (conversations := _conversations(tokens)):
        flat = (
            _with_starts(tokens, conversations, layout) if layout.has_starts else _masked(tokens, conversations, layout)
        )
        if flat is not None:
            return flat
    return _in_rows(tokens, layout)


def trained_positions(targets: Tensor) -> tuple[Tensor | None, Tensor]:
    """`trained` and `targets` of a `Batch`, from the token after each position."""
    targets = targets.flatten()
    trained = (targets >= 0).nonzero()[:, 0]
    return (None, targets) if len(trained) == len(targets) else (trained, targets[trained])


def _in_rows(tokens: Tensor, layout: Layout) -> Batch:
    num_rows, length = tokens[:, :-1].shape
    trained, targets = trained_positions(tokens[:, 1:])
    inputs = F.pad(tokens[:, :-1], (0, 0, 0, _fixed_size(num_rows) - num_rows if layout.has_fixed_shapes else 0))
    batch = Batch(ids=token_ids(inputs), targets=targets, trained=trained, max_length=length)
    has_starts = layout.has_starts and (layout.text_has_starts or is_packed(inputs))
    if has_starts or is_packed(inputs):
        batch = replace(batch, positions=(own := positions(inputs)))
        batch = replace(batch, starts=_starts(own.flatten().numpy(), layout)) if has_starts else batch
    return _with_fixed_targets(batch) if layout.has_fixed_shapes else batch


def _in_groups(tokens: Tensor) -> Batch:
    groups = one_per_row(tokens)
    trained, targets = trained_positions(torch.cat([group[:, 1:].flatten() for group in groups]))
    return Batch(
        ids=token_ids(torch.cat([group[:, :-1].flatten() for group in groups]))[None],
        targets=targets,
        trained=trained,
        max_length=tokens.shape[1] - 1,
        groups=tuple(group[:, :-1].shape for group in groups),
    )


class _Conversation(NamedTuple):
    """Its ids up to the last one whose prediction counts in the loss, and its start among all inputs."""

    ids: _Indices
    start: int


def _conversations(tokens: Tensor) -> list[_Conversation]:
    """The conversations that have a trained token. They are sorted, so that equal beginnings follow each other."""
    ids = token_ids(tokens[:, :-1]).flatten().numpy()
    starts = np.flatnonzero(positions(tokens[:, :-1]).numpy() == 0)
    ends = np.maximum.reduceat((tokens[:, 1:].numpy().ravel() >= 0) * np.arange(1, len(ids) + 1), starts)
    found = [_Conversation(ids[start:end], int(start)) for start, end in zip(starts, ends, strict=True) if end]
    return sorted(found, key=lambda conversation: conversation.ids.tobytes())


def _paths(conversations: list[_Conversation], *, shares_prefixes: bool) -> tuple[list[_Indices], int]:
    """For each conversation, the index of each of its tokens in the one row; and the length of that row."""
    paths = [np.arange(size := len(conversations[0].ids))]
    for (before, _), (ids, _) in itertools.pairwise(conversations):
        common = min(len(before), len(ids)) if shares_prefixes else 0
        common = int(np.append(before[:common] != ids[:common], True).argmax())
        paths.append(np.concatenate([paths[-1][:common], np.arange(size, size := size + len(ids) - common)]))
    return paths, size


def _flat(tokens: Tensor, conversations: list[_Conversation], paths: list[_Indices], size: int) -> Batch:
    """The conversations in one row of this size. Its padding forms conversations of its own."""
    length = tokens.shape[1] - 1
    ids = np.zeros(size, np.int64)
    own_positions = (np.arange(size) - 1 - max(path.max() for path in paths)) % length
    places = np.full(len(tokens) * length, -1)
    for (own, start), path in zip(conversations, paths, strict=True):
        ids[path] = own
        own_positions[path] = np.arange(len(own))
        places[start : start + len(own)] = path
    is_trained = tokens[:, 1:].flatten() >= 0
    return Batch(
        ids=torch.from_numpy(ids)[None],
        positions=torch.from_numpy(own_positions)[None],
        trained=torch.from_numpy(places)[is_trained],
        targets=tokens[:, 1:].flatten()[is_trained],
        max_length=length,
        places=places,
    )


def _masked(tokens: Tensor, conversations: list[_Conversation], layout: Layout) -> Batch | None:
    """The tree; None if it would not save time and memory. Attention's cost may grow with the square of its size."""
    paths, size = _paths(conversations, shares_prefixes=True)
    num_inputs = tokens[:, 1:].numel()
    size = _round_up(size, _CPU_ALIGNMENT * math.ceil(num_inputs / (_CPU_ALIGNMENT * _CPU_SHAPES)))
    max_size = min(_MAX_MASKED_FRACTION * num_inputs, max(layout.max_masked_tokens, tokens.shape[1] - 1))
    if size > max_size or max(map(len, paths)) > layout.max_masked_depth:
        return None
    ends = np.arange(1, size + 1)
    for path, end in zip(paths, np.maximum.accumulate([path[-1] + 1 for path in paths]), strict=True):
        ends[path] = end
    return replace(_flat(tokens, conversations, paths, size), ends=torch.from_numpy(ends))


def _with_starts(tokens: Tensor, conversations: list[_Conversation], layout: Layout) -> Batch:
    def padded(size: int) -> int:
        fixed = _round_up(_fixed_size(size), _GPU_ALIGNMENT) if layout.has_fixed_shapes else size
        return min(fixed, tokens[:, 1:].numel())

    whole_paths, whole_size = _paths(conversations, shares_prefixes=False)
    paths, size = _paths(conversations, shares_prefixes=True)
    is_tree = padded(size) <= _MAX_COPIED_FRACTION * padded(whole_size)
    batch = _flat(tokens, conversations, whole_paths, padded(tokens[:, 1:].numel() if is_tree else whole_size))
    assert batch.positions is not None
    starts = _starts(batch.positions[0].numpy(), layout)
    if is_tree:
        copies = np.concatenate(paths)
        batch = replace(
            _flat(tokens, conversations, paths, padded(size)),
            copies=F.pad(torch.from_numpy(copies), (0, batch.ids.numel() - whole_size)),
            originals=F.pad(torch.from_numpy(np.unique(copies, return_index=True)[1]), (0, padded(size) - size)),
        )
    batch = replace(batch, starts=starts)
    return _with_fixed_targets(batch) if layout.has_fixed_shapes else batch


def _starts(own_positions: _Indices, layout: Layout) -> Tensor:
    """With fixed shapes, empty conversations follow. Most batches have fewer than one conversation per _GPU_ALIGNMENT tokens."""
    starts = np.flatnonzero(own_positions == 0)
    count = max(len(starts), len(own_positions) // _GPU_ALIGNMENT)
    count = 1 << (count - 1).bit_length() if layout.has_fixed_shapes else len(starts)
    return F.pad(torch.from_numpy(starts), (0, count + 1 - len(starts)), value=len(own_positions)).int()


def _with_fixed_targets(batch: Batch) -> Batch:
    size = batch.ids.numel()
    if batch.trained is not None:
        size = _round_up(len(batch.targets), math.ceil(size / _TARGET_SHAPES))
        batch = replace(batch, trained=F.pad(batch.trained, (0, size - len(batch.targets))))
    return replace(batch, targets=F.pad(batch.targets, (0, size - len(batch.targets)), value=-1))


def _fixed_size(size: int) -> int:
    return _round_up(size, max(1, (1 << (size - 1).bit_length()) // (2 * _SHAPES_PER_DOUBLING)))


def _round_up(size: int, multiple: int) -> int:
    return multiple * math.ceil(size / multiple)
