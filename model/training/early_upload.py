"""Uploads each file of a frozen base while the next one is converted or hashed. The model is built later, from the kept
copies (model/hardware/kept_weights.py)."""

import contextlib
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Self

import torch
from torch import Tensor

from kernels.frozen_matrix import SCALES_SUFFIX
from model.hardware.devices import free_gpu_bytes, has_own_memory
from model.hardware.kept_weights import KEPT_WEIGHTS
from protocol.run.manifest import Manifest

MIN_FREE_BYTES = 4 << 30
"""This much of the GPU stays free, and at least as much as is uploaded. The trials of precisions may come first, and building
the model copies some weights once more. The rest of a larger base is uploaded then."""


def is_uploaded_early(manifest: Manifest) -> bool:
    """Whether a peer of this run has the whole base, and does not train it."""
    return manifest.inner.lora_rank > 0 and not manifest.stages


def has_room_for(new_bytes: int, gpu: torch.device) -> bool:
    """Whether this much more may be kept on the GPU before the model is built."""
    return free_gpu_bytes(gpu) - new_bytes >= max(KEPT_WEIGHTS.size_bytes(gpu) + new_bytes, MIN_FREE_BYTES)


class EarlyUpload:
    """A context manager, whose end waits for the last file. It does nothing unless `device` has its own memory."""

    def __init__(self, device: torch.device | None) -> None:
        self._gpu = device if device is not None and has_own_memory(device) else None
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="upload")
        self._pending = self._thread.submit(lambda: None)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self._thread.shutdown()

    def add(self, tensors: Mapping[str, Tensor]) -> None:
        """Begin with the tensors of a checked file. This waits for the previous one, so that no file leaves the page cache
        between its two readers."""
        self._pending.result()
        if self._gpu is not None:
            frozen = [tensor for name, tensor in tensors.items() if tensor.ndim > 1 or name.endswith(SCALES_SUFFIX)]
            self._pending = self._thread.submit(_upload, frozen, self._gpu)


def _upload(tensors: list[Tensor], gpu: torch.device) -> None:
    with contextlib.suppress(RuntimeError):  # building the model meets the same error, and knows what to do
        if has_room_for(sum(tensor.nbytes for tensor in tensors), gpu):
            for tensor in tensors:
                KEPT_WEIGHTS.upload(tensor, gpu)
