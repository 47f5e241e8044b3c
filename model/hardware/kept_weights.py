"""Keeps frozen weights on a GPU from one model to the next, so that a command uploads each of them once.

`llm-node train` uploads a base model while it stores and hashes it. Its peer trains with those copies, and at the end they
serve the trained and the initial model. A tensor is recognized by its address, which `map_file` keeps the same for one file.

Plans count the kept memory as free (`free_on`). So whoever places a model must first `release` what leaves no room for it.
"""

import contextlib
import threading
from collections.abc import Hashable, Iterable, Iterator
from typing import NamedTuple

import torch
from torch import Tensor

from model.hardware.mapped_memory import release_pages


class _Copy(NamedTuple):
    stored: Tensor
    """Holding it keeps other tensors from getting its address."""
    on_gpu: Tensor


class KeptWeights:
    """Copies of the host's tensors. There are none outside `keeping`. Several threads may use this."""

    def __init__(self) -> None:
        self._copies: dict[Hashable, _Copy] = {}
        self._num_users = 0
        self._lock = threading.Lock()

    @property
    def is_keeping(self) -> bool:
        return self._num_users > 0

    @contextlib.contextmanager
    def keeping(self) -> Iterator[None]:
        """Keep copies until the outermost of these blocks ends. No frozen weight may be changed meanwhile."""
        with self._lock:
            self._num_users += 1
        try:
            yield
        finally:
            with self._lock:
                self._num_users -= 1
            if not self.is_keeping:
                self.release()

    def put(self, stored: Tensor, on_gpu: Tensor) -> None:
        """Keep a copy, which may be rounded. A CPU's copy is ignored."""
        with self._lock:
            if self.is_keeping and not on_gpu.is_cpu:
                self._copies[_key(stored)] = _Copy(stored.detach(), on_gpu.detach())

    def take(self, stored: Tensor, device: torch.device, dtype: torch.dtype) -> Tensor:
        """Remove the tensor's copy, and return it if it is on `device` and has the stored dtype or `dtype`.
        Otherwise return `stored`."""
        with self._lock:
            copy = self._copies.pop(_key(stored), None)
        if copy is None or copy.on_gpu.device != device or copy.on_gpu.dtype not in (stored.dtype, dtype):
            return stored
        return copy.on_gpu

    def release(self, *, keep: Iterable[Tensor] = ()) -> bool:
        """Delete all copies but those of the tensors in `keep`; returns whether there were any."""
        keys = {*map(_key, keep)}
        with self._lock:
            num_before = len(self._copies)
            self._copies = {key: copy for key, copy in self._copies.items() if key in keys}
            return len(self._copies) < num_before

    def size_bytes(self, device: torch.device | str, *, without: Iterable[Tensor] = ()) -> int:
        """The memory of the copies on a device, `without` those of some tensors."""
        keys = {*map(_key, without)}
        wanted = torch.device(device)
        with self._lock:
            copies = [copy.on_gpu for key, copy in self._copies.items() if key not in keys]
        return sum(
            copy.nbytes
            for copy in copies
            if (copy.device.type, copy.device.index or 0) == (wanted.type, wanted.index or 0)
        )

    def upload(self, stored: Tensor, device: torch.device) -> None:
        """Keep an exact copy of the tensor, unless there is a copy."""
        if _key(stored) not in self._copies:
            self.put(stored, stored.to(device))
            release_pages(stored)


def _key(tensor: Tensor) -> Hashable:
    return tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()


KEPT_WEIGHTS = KeptWeights()
"""There is one for the process, because all its models share the GPU's memory."""
NO_KEPT_WEIGHTS = KeptWeights()
"""Always empty. It is for the small models of trials, which must neither add nor release any."""
