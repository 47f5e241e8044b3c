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

MIN_FREE_BYTES = 4 << 30
"""This much of the GPU stays free, and at least as much as is uploaded. The trials of precisions may come first, and building
the model copies some weights once more. The rest of a larger base is uploaded then."""


class EarlyUpload:
    """A context manager, whose end waits for the last file. It does nothing unless `device` has its own memory."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._is_on = has_own_memory(device)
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
        if self._is_on:
            frozen = [tensor for name, tensor in tensors.items() if tensor.ndim > 1 or name.endswith(SCALES_SUFFIX)]
            self._pending = self._thread.submit(self._upload, frozen)

    def _upload(self, tensors: list[Tensor]) -> None:
        with contextlib.suppress(RuntimeError):  # building the model meets the same error, and knows what to do
            new_bytes = sum(tensor.nbytes for tensor in tensors)
            kept_bytes = KEPT_WEIGHTS.size_bytes(self._device) + new_bytes
            if free_gpu_bytes(self._device) - new_bytes >= max(kept_bytes, MIN_FREE_BYTES):
                for tensor in tensors:
                    KEPT_WEIGHTS.upload(tensor, self._device)
