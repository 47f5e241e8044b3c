"""Which device runs inference."""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

from model.architectures.presets import PRESETS
from model.architectures.streaming import place, shallow_copy
from model.architectures.transformer import Transformer
from node.computing import device_choice
from node.computing.device_choice import InferenceDevice, _warn_once, usable_device
from protocol.errors import DataError, OutOfMemoryError, UserError
from tests.model.hardware.fake_builds import install
from tests.model.hardware.fake_gpus import GIB, FakeGpu, plug_in, refuse_tensors


@pytest.mark.parametrize("device", ["", "tpu", "cuda:77", "cpu:"])
def test_a_device_that_torch_cannot_use_is_refused(device: str) -> None:
    assert usable_device("cpu") == "cpu"
    with pytest.raises(UserError, match=r"^cannot use --device[^\n]*$"):
        usable_device(device)


@pytest.mark.expects_warning("torch cannot use the GPU")
def test_a_gpu_that_torch_cannot_use_is_reported_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def zeros(size: int, device: torch.device) -> None:
        raise RuntimeError("no kernel image is available\nfor this GPU")

    plug_in(monkeypatch, FakeGpu())
    monkeypatch.setattr(torch, "zeros", zeros)
    assert usable_device("auto") == usable_device("auto") == "cpu"
    (message,) = caplog.messages
    assert "torch cannot use the GPU (no kernel image is available)" in message


@pytest.mark.parametrize(
    ("capability", "remedy"), [((6, 1), "cu126"), ((7, 0), "cu126"), ((7, 5), "update its driver")]
)
def test_a_gpu_that_is_too_old_for_the_build_of_torch_is_told_the_right_build(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capability: tuple[int, int], remedy: str
) -> None:
    install(monkeypatch, tmp_path, "cu132", driver=580, capability=capability)
    monkeypatch.setattr(torch, "zeros", Mock(side_effect=RuntimeError("no kernel image is available")))
    with pytest.raises(UserError, match=remedy):
        usable_device("cuda")


@pytest.mark.expects_warning("a GPU is not used")
def test_a_gpu_that_torch_does_not_list_is_reported_once_unless_the_cpu_was_chosen(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    install(monkeypatch, tmp_path, "cpu", driver=580, capability=(8, 9))
    _warn_once.cache_clear()
    assert (usable_device("cpu"), caplog.messages) == ("cpu", [])
    assert usable_device("auto") == usable_device("auto") == "cpu"
    (message,) = caplog.messages
    assert "`uv tool install --reinstall --python 3.15 --torch-backend auto .`" in message


@pytest.fixture
def timing(monkeypatch: pytest.MonkeyPatch) -> Iterator[Mock]:
    """Stands for `measure_speed`, on GPUs that pass the test of `usable_device`."""
    monkeypatch.setattr(torch, "zeros", Mock())
    monkeypatch.setattr(device_choice, "measure_speed", measure := Mock())
    yield measure
    device_choice._is_faster_than_cpu.cache_clear()


@pytest.mark.parametrize(("gpu_flops", "chosen"), [(0.5e11, "cpu"), (2e11, "xpu")])
def test_an_integrated_gpu_is_timed_once_and_used_only_if_it_is_faster(
    monkeypatch: pytest.MonkeyPatch, timing: Mock, gpu_flops: float, chosen: str
) -> None:
    plug_in(monkeypatch, FakeGpu(is_integrated=True), kind="xpu")
    timing.side_effect = lambda device: Mock(flops=1e11 if device.type == "cpu" else gpu_flops)
    assert usable_device("auto") == usable_device("auto") == chosen
    assert timing.call_count == 2


@pytest.mark.expects_warning("xpu:0 cannot train")
def test_an_integrated_gpu_that_fails_its_timing_is_not_used(monkeypatch: pytest.MonkeyPatch, timing: Mock) -> None:
    plug_in(monkeypatch, FakeGpu(is_integrated=True), kind="xpu")
    timing.side_effect = UserError("xpu:0 cannot train")
    assert usable_device("auto") == "cpu"


@pytest.mark.parametrize(
    ("kind", "are_integrated", "requested"),
    [("xpu", [False], "auto"), ("xpu", [True, False], "auto"), ("mps", [True], "auto"), ("xpu", [True], "xpu")],
)
def test_a_discrete_an_apple_or_a_named_gpu_is_not_timed(
    monkeypatch: pytest.MonkeyPatch, timing: Mock, kind: str, are_integrated: list[bool], requested: str
) -> None:
    plug_in(monkeypatch, *(FakeGpu(name=str(flag), is_integrated=flag) for flag in are_integrated), kind=kind)
    assert (usable_device(requested), timing.call_count) == (kind, 0)


def test_inference_uses_a_gpu_with_enough_free_memory_and_gives_it_back(monkeypatch: pytest.MonkeyPatch) -> None:
    gpus = plug_in(monkeypatch, FakeGpu(taken_bytes=70 * GIB))
    refuse_tensors(monkeypatch)
    precisions: list[str] = []
    monkeypatch.setattr(torch, "set_float32_matmul_precision", precisions.append)
    assert [*InferenceDevice().stream(lambda device: (str(device), precisions[-1]))] == ["cuda:0", "highest"]
    assert gpus.num_releases == 1
    assert [*InferenceDevice("cpu").stream(lambda device: [str(device)])] == ["cpu"]


@pytest.mark.expects_warning("too little free memory, so the CPU")
@pytest.mark.parametrize("choice", [InferenceDevice(), InferenceDevice("cuda", must_finish=True)])
def test_the_cpu_takes_over_with_an_immediate_warning_unless_the_gpu_was_named(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, choice: InferenceDevice
) -> None:
    plug_in(monkeypatch, FakeGpu())
    attempts = refuse_tensors(monkeypatch)
    monkeypatch.setattr("logging.lastResort", held_back := Mock())
    _warn_once.cache_clear()
    assert next(choice.stream(torch.ones(1).to)).is_cpu
    assert len(attempts) == len(caplog.messages) == held_back.flush.call_count == 1
    with pytest.raises(OutOfMemoryError, match="--device cpu"):
        next(InferenceDevice("cuda").stream(torch.ones(1).to))


def test_a_copy_keeps_tied_weights_and_leaves_the_original_in_ram() -> None:
    model = Transformer(PRESETS["1m"])
    model.lm_head.weight = model.get_parameter("model.embed_tokens.weight")
    copied = shallow_copy(model)
    place(copied, torch.device("meta"))
    assert copied.lm_head.weight is copied.model.embed_tokens.weight
    assert all(tensor.is_meta for tensor in copied.state_dict().values())
    assert all(tensor.is_cpu for tensor in model.state_dict().values())


@pytest.mark.expects_warning("CUBLAS_STATUS_NOT_SUPPORTED")
def test_the_cpu_takes_over_from_a_kernel_that_fails_in_a_wrapped_model(monkeypatch: pytest.MonkeyPatch) -> None:
    plug_in(monkeypatch, FakeGpu())
    refuse_tensors(monkeypatch)
    error = DataError("transformers cannot compute the model")
    with pytest.raises(DataError):
        next(InferenceDevice().stream(Mock(side_effect=[error, [1]])))
    error.__cause__ = RuntimeError("CUBLAS_STATUS_NOT_SUPPORTED")
    assert next(InferenceDevice().stream(Mock(side_effect=[error, [1]]))) == 1


@pytest.mark.expects_warning("illegal memory access")
def test_the_cpu_takes_over_although_a_crashed_gpu_cannot_free_its_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    plug_in(monkeypatch, FakeGpu())
    error = RuntimeError("CUDA error: an illegal memory access was encountered")
    monkeypatch.setattr(torch.get_device_module("cuda"), "empty_cache", Mock(side_effect=error))
    assert next(InferenceDevice("cuda", must_finish=True).stream(Mock(side_effect=[error, [1]]))) == 1
