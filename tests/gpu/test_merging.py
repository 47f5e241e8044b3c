"""An export merges its adapters on the GPU."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file

from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import TrainedModel
from model.architectures.lora import adapters_of
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.scenarios import in_own_process, on
from tests.llm_node.results.exports import started
from tests.model.architectures.wrapped.families import publish, trials_in_this_process

pytestmark = pytest.mark.slow


def tuned(folder: Path, family: str, *, bits: int) -> TrainedModel:
    source = publish(folder / "source", family, dtype="bfloat16")
    return started(folder, model=str(source), rank=2, noise=0.05, base_bits=bits)


def exported_on(device: str, trained: TrainedModel, folder: Path) -> dict[str, torch.Tensor]:
    export_model(replace(trained, device=device), folder / device, ExportOptions())
    return dict(load_file(folder / device / "model.safetensors"))


@on(GpuSpec())
@in_own_process
def test_the_gpu_merges_every_adapter_as_the_cpu_does(gpu: Gpu, tmp_path: Path) -> None:
    for family, bits in [("qwen2", 4), ("gpt2", 16)]:
        with trials_in_this_process():
            trained = tuned(tmp_path / family, family, bits=bits)
            expected = exported_on("cpu", trained, tmp_path / family)
            with mock.patch.object(torch, "addmm", wraps=torch.addmm) as merges:
                torch.testing.assert_close(exported_on(gpu.kind, trained, tmp_path / family), expected)
        assert sum(not call.args[0].is_cpu for call in merges.call_args_list) == len(adapters_of(trained.model))


@on(GpuSpec())
@pytest.mark.expects_warning("merges adapters wrongly")
@in_own_process
def test_the_cpu_replaces_a_gpu_that_merges_wrongly(gpu: Gpu, tmp_path: Path) -> None:
    def without_adapter_on_gpu(frozen: torch.Tensor, *matrices: Any, alpha: float) -> torch.Tensor:
        return frozen.addmm(*matrices, alpha=alpha * frozen.is_cpu)

    trained = tuned(tmp_path, "qwen2", bits=16)
    expected = exported_on("cpu", trained, tmp_path)
    with mock.patch.object(torch, "addmm", without_adapter_on_gpu):
        torch.testing.assert_close(exported_on(gpu.kind, trained, tmp_path), expected, rtol=0, atol=0)
