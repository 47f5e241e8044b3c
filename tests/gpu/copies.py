"""Counts copies between RAM and the emulated GPU: those during which a real GPU would be idle, and repeated ones."""

import functools
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from types import SimpleNamespace
from unittest import mock

import torch

from tests.gpu.emulated.meter import Activity, Meter
from tests.gpu.emulated.spec import KIND
from tests.gpu.gpu import Gpu


def without_prefetch_thread(*, is_late: bool = True) -> AbstractContextManager[object]:
    """A model that is placed inside the block copies each layer when it is awaited, or else at once."""

    def submit(function: Callable[..., None], *arguments: object) -> object:
        once = functools.cache(lambda: function(*arguments))
        if not is_late:
            once()
        return SimpleNamespace(result=once)

    return mock.patch("model.architectures.streaming.ThreadPoolExecutor", return_value=SimpleNamespace(submit=submit))


class CopyCounter:
    """A copy is blocking unless it has its own stream, and a matmul is launched between its start and the wait for it.
    The model must be placed `without_prefetch_thread`."""

    def __init__(self, meter: Meter) -> None:
        self._meter = meter
        self._latest_matmul = 0
        self.blocking_bytes = self.overlapped_bytes = 0

    def observe(self, activity: Activity) -> None:
        if activity.name == "mm":
            self._latest_matmul = self._meter.num_launches
        elif activity.kind in ("to_device", "to_host"):
            if torch.get_device_module(KIND).current_stream().num_awaited < self._latest_matmul:
                self.overlapped_bytes += activity.result.nbytes
            else:
                self.blocking_bytes += activity.result.nbytes


class UploadCounter:
    """Counts from now on how often each of these tensors is uploaded."""

    def __init__(self, gpu: Gpu, tensors: Iterable[torch.Tensor]) -> None:
        self._tensors = [*tensors]
        self._counts = {tensor.data_ptr(): 0 for tensor in self._tensors}
        gpu.recorder.observers.append(self._observe)

    def _observe(self, activity: Activity) -> None:
        if activity.kind == "to_device" and (address := activity.arguments[0].data_ptr()) in self._counts:
            self._counts[address] += 1

    def counts(self) -> set[int]:
        return {*self._counts.values()}
