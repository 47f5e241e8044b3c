"""Training on a fake GPU, whose tensors have a device, a type and a shape, but no values.

This finds tensors on a wrong device. It needs a build of torch for CUDA, and a machine without a GPU:

    make test-gpu ARGS=tests/node/training/test_fake_gpu.py
"""

import ctypes
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch._subclasses import FakeTensor, FakeTensorMode

from model.data.batches import Windows
from model.lora import add_adapters
from node.pipeline.trainer import StageTrainer
from node.training.recipe import Recipe
from node.training.trainer import Trainer
from tests.node.pipeline.stages import SEQUENCES, TOKENS, staged_manifest

_CAN_FAKE = torch.version.cuda and not torch.cuda.device_count()
pytestmark = [pytest.mark.gpu, pytest.mark.skipif(not _CAN_FAKE, reason="needs torch for CUDA, without a GPU")]


@pytest.fixture(autouse=True, scope="module")
def _no_context() -> Iterator[None]:
    """Before a backward pass, torch calls `hasPrimaryContext` of a C++ object, which fails without a GPU. Give this object
    a copy of its table of methods, in which that method (number 4 in AcceleratorHooksInterface.h) returns false."""
    get_hooks = ctypes.CDLL(f"{torch.__path__[0]}/lib/libtorch_cpu.so")._ZN2at6detail12getCUDAHooksEv
    get_hooks.restype = ctypes.POINTER(ctypes.POINTER(ctypes.c_void_p))
    address = ctypes.cast(get_hooks(), ctypes.POINTER(ctypes.c_void_p))
    old, methods = address[0], (ctypes.c_void_p * 64)(*get_hooks()[0][:64])
    false = ctypes.CFUNCTYPE(ctypes.c_bool)(lambda: False)
    methods[4], address[0] = ctypes.cast(false, ctypes.c_void_p), ctypes.addressof(methods)
    yield
    address[0] = old


@pytest.fixture(autouse=True, params=["all weights", "adapters"])
def _fake_gpu(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[None]:
    def move(model: nn.Module, device: Any) -> nn.Module:
        """`Module.to` does not work with fake tensors."""
        if request.param == "adapters":
            add_adapters(model, 2)
        for module in model.modules():
            for name, x in [*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)]:
                new = torch.empty_like(x, device=device)
                setattr(module, name, nn.Parameter(new, x.requires_grad) if isinstance(x, nn.Parameter) else new)
        return model

    monkeypatch.setattr(nn.Module, "to", move)
    monkeypatch.setattr(FakeTensor, "__float__", lambda _: 1.0)
    monkeypatch.setattr("node.training.initial_model.weights_sha256", lambda _: "0" * 64)
    monkeypatch.setattr("node.training.initial_model.initialise", lambda *_: None)
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda **_: True)
    monkeypatch.setattr("torch.cuda.amp.common.amp_definitely_not_available", lambda: False)
    monkeypatch.setattr(torch.accelerator, "synchronize", lambda _: None)
    with FakeTensorMode(allow_non_fake_inputs=True), torch.autograd.set_multithreading_enabled(False):
        yield


@pytest.mark.parametrize("dtypes", [["fp32"], ["bf16"], ["bf16", "fp32"]])
@pytest.mark.parametrize("saves_memory", [False, True])
def test_a_whole_model_has_all_tensors_on_the_right_device(dtypes: list[str], saves_memory: bool) -> None:
    tokens, device = np.zeros(1000, dtype=np.uint16), torch.device("cuda", 0)
    recipe = Recipe(device=device, dtypes=dtypes, saves_memory=saves_memory)
    trainer = Trainer(staged_manifest(1), heldout=tokens, recipe=recipe)
    [*trainer.step(Windows(tokens, seed=0, sequence_tokens=TOKENS).next(trainer.step_size.sequences))]
    trainer.evaluate(trainer.flat.views(trainer.result))
    trainer.replica.slices[0]._move_to(trainer.replica.base.clone())
    assert {trainer.flat.theta.device, trainer.gradients.vector.device} == {device}
    assert trainer.replica.base.device.type == "cpu"


@pytest.mark.parametrize("saves_memory", [False, True])
def test_stages_have_all_tensors_on_the_right_device(saves_memory: bool) -> None:
    stages = [StageTrainer(staged_manifest(2), stage=s, device="cuda:0", saves_memory=saves_memory) for s in range(2)]
    first, second = (stage.worker for stage in stages)
    stages[1].measure_forward(["bf16"])
    tokens = torch.zeros(SEQUENCES, TOKENS + 1, dtype=torch.int64)
    hidden = first.infer(tokens).cpu()  # as it arrives from the network
    visits = first.admit(tokens), second.admit(hidden)
    gradient = second.backward(visits[1], first.loss(visits[0], second.infer(hidden).cpu())[1].cpu())
    assert gradient is not None
    first.backward(visits[0], gradient.cpu())
    for stage, visit in zip(stages, visits, strict=True):
        assert stage.worker.commit(visit)
        assert stage.step() == SEQUENCES * TOKENS
