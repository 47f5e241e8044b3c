"""Gives each peer other batches, and recognises peers that have the same ones.

Comparing weights would not show that, because peers start at different times. So each peer publishes a short hash of the
inputs of its first steps (node/peer/script_workload.py compares them).
"""

import hashlib
import random
import weakref
from collections.abc import Callable, Iterator, Sized
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch import distributed as dist
from torch.utils.data import Sampler

NUM_SEEDS = 1 << 31
_NUM_HASHED_STEPS = 3
_MAX_HASHED_VALUES = 1 << 16


class PeerSampler(Sampler[int]):
    """See `Swarm.sampler`.

    Args:
        seed: returns a seed that is the same on all ranks.
    """

    def __init__(self, dataset: Sized, seed: Callable[[], int]) -> None:
        self._dataset = dataset
        self._seed = seed
        self._num_passes = 0

    def __len__(self) -> int:
        return -(-len(self._dataset) // _rank_and_world_size()[1])

    def __iter__(self) -> Iterator[int]:
        rank, num_ranks = _rank_and_world_size()
        self._num_passes += 1
        order = torch.randperm(
            len(self._dataset), generator=torch.Generator().manual_seed(self._seed() + self._num_passes)
        )
        # All ranks must take equally many steps, so the last ones may repeat an index.
        yield from order[torch.arange(rank, len(self) * num_ranks, num_ranks) % max(len(order), 1)].tolist()


def _rank_and_world_size() -> tuple[int, int]:
    return (dist.get_rank(), dist.get_world_size()) if dist.is_available() and dist.is_initialized() else (0, 1)


def reseed_globals(seed: int) -> None:
    """Add `seed` to the seed of torch, and give the result to numpy and Python too. Ranks with equal seeds stay equal."""
    seed = (torch.initial_seed() + seed) % NUM_SEEDS
    torch.manual_seed(seed)
    np.random.seed(seed)
    random.seed(seed)


def reseed_loader(loader: Any, seed: int) -> None:
    """Change the seeds of a data loader and its samplers, which a trainer has created before the peer existed."""
    if isinstance(generator := getattr(loader, "generator", None), torch.Generator):
        generator.manual_seed(seed)
    for name in ("seed", "initial_seed"):
        if isinstance(getattr(loader, name, None), int):
            setattr(loader, name, seed)
    for name in ("sampler", "batch_sampler"):
        if (inner := getattr(loader, name, None)) is not None:
            reseed_loader(inner, seed)


class BatchesHash:
    """Hashes the first input that any module of the model gets in each of the first steps. Then it removes its hooks."""

    def __init__(self, model: nn.Module) -> None:
        self._digests: list[bytes] = []
        self._has_input = False
        self._num_steps = 0
        modules = [module for module in model.modules() if not isinstance(module, torch.jit.ScriptModule)]
        _hashes.update(dict.fromkeys(modules, self))
        self._hooks = [module.register_forward_pre_hook(_on_forward, with_kwargs=True) for module in modules]

    def add(self, inputs: tuple[Any, ...]) -> None:
        """Take the arguments of a module."""
        if self._has_input:
            return
        tensors = [
            value for value in inputs if type(value) is Tensor and value.layout == torch.strided and not value.is_nested
        ]
        if tensors:
            self._has_input = True
            samples = [tensor.detach().reshape(-1)[:: tensor.numel() // _MAX_HASHED_VALUES + 1] for tensor in tensors]
            data = b"".join(sample.cpu().to(torch.complex64).numpy().tobytes() for sample in samples)
            self._digests.append(hashlib.sha256(data).digest())

    def end_step(self) -> int:
        """The hash, which has 32 bits; 0 unless this was the last hashed step, and the hooks have seen inputs."""
        self._has_input = False
        self._num_steps += 1
        if self._num_steps != _NUM_HASHED_STEPS:
            return 0
        self.close()
        return int.from_bytes(hashlib.sha256(b"".join(self._digests)).digest()[:4]) if self._digests else 0

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()


_hashes: weakref.WeakKeyDictionary[nn.Module, BatchesHash] = weakref.WeakKeyDictionary()


def _on_forward(module: nn.Module, inputs: tuple[Any, ...], named: dict[str, Any]) -> None:
    """A plain function, so that the script can still copy and pickle its model."""
    if not torch.compiler.is_compiling() and torch.is_grad_enabled() and module in _hashes:
        _hashes[module].add((*inputs, *named.values()))
