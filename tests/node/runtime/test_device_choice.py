"""Which device runs inference."""

import pytest
import torch

from model.architectures.presets import PRESETS
from model.architectures.transformer import Transformer
from node.runtime.device_choice import copy_to, run_inference, usable_device
from protocol.errors import OutOfMemoryError, UserError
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


def test_inference_uses_a_gpu_with_enough_free_memory_and_gives_it_back(monkeypatch: pytest.MonkeyPatch) -> None:
    gpus = plug_in(monkeypatch, FakeGpu(taken_bytes=70 * GIB))
    refuse_tensors(monkeypatch)
    precisions: list[str] = []
    monkeypatch.setattr(torch, "set_float32_matmul_precision", precisions.append)
    assert run_inference(lambda device: (str(device), precisions[-1]), weight_bytes=GIB) == ("cuda:0", "highest")
    assert gpus.num_releases == 1
    assert run_inference(str, weight_bytes=10 * GIB) == "cpu"
    assert run_inference(str, weight_bytes=GIB, wanted="cpu") == "cpu"


def test_the_cpu_takes_over_unless_the_gpu_was_named(monkeypatch: pytest.MonkeyPatch) -> None:
    plug_in(monkeypatch, FakeGpu())
    attempts = refuse_tensors(monkeypatch)
    assert run_inference(torch.ones(1).to, weight_bytes=4).is_cpu
    assert len(attempts) == 1
    with pytest.raises(OutOfMemoryError, match="--device cpu"):
        run_inference(torch.ones(1).to, weight_bytes=4, wanted="cuda")


def test_a_copy_keeps_tied_weights_and_leaves_the_original_in_main_memory() -> None:
    model = Transformer(PRESETS["1m"])
    model.lm_head.weight = model.get_parameter("model.embed_tokens.weight")
    copied = copy_to(model, torch.device("meta"))
    assert copied.lm_head.weight is copied.model.embed_tokens.weight
    assert all(each.is_meta for each in copied.state_dict().values())
    assert all(each.is_cpu for each in model.state_dict().values())
