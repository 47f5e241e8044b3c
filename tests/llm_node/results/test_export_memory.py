"""An export never holds the whole model."""

from pathlib import Path
from typing import Any, Literal

import pytest
import torch
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode

from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import TrainedModel
from model.architectures.lora import adapters_of
from tests.llm_node.results.exports import started
from tests.model.architectures.wrapped.families import publish, trials_in_this_process
from tests.model.shapes import frozen_in
from tests.node.pretrained import published

pytestmark = pytest.mark.slow


class NewMemory(TorchDispatchMode):
    """Finds the peak size of the tensors that are made inside the block."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.peak_bytes = 0
        self._alive: list[tuple[Any, int]] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor) and result.is_cpu and not func._schema.returns[0].alias_info:
            self._alive = [entry for entry in self._alive if not entry[0].expired()]
            self._alive.append((StorageWeakRef(result.untyped_storage()), result.nbytes))  # type: ignore[no-untyped-call]
            self.peak_bytes = max(self.peak_bytes, sum(size for _, size in self._alive))
        return result


@pytest.fixture(params=["llama", "qwen3_moe"])
def tuned(request: pytest.FixtureRequest, tmp_path: Path) -> TrainedModel:
    """Our decoder or a wrapped mixture of experts. The embedding is much larger than a layer."""
    import transformers  # slow

    shape: dict[str, Any] = {"vocab_size": 8192, "num_hidden_layers": 6}
    if request.param == "llama":
        config = transformers.AutoConfig.for_model(
            "llama", hidden_size=96, intermediate_size=160, num_attention_heads=4, **shape
        )
        model: Any = transformers.AutoModelForCausalLM.from_config(config)
        model.save_pretrained(published(tmp_path))
    else:
        publish(tmp_path / "model", request.param, **shape)
    with trials_in_this_process():
        return started(tmp_path, model=str(tmp_path / "model"), rank=2, noise=0.1)


@pytest.mark.parametrize("format", ["huggingface", "gguf"])
def test_small_chunks_give_the_same_file_with_little_memory(
    tuned: TrainedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, format: Literal["huggingface", "gguf"]
) -> None:
    for number, layer in enumerate(adapters_of(tuned.model).values()):
        frozen_in(layer.weight, (4, 16)[number % 2]).assign(layer, "weight")
        for matrix in (layer.lora_A, layer.lora_B):  # then the order of a sum does not matter
            matrix.data = (16 * matrix.data).round() / 16
        layer.lora_B.data[:, 1:] = 0
    options = ExportOptions(format=format, dtype="float32")
    names = export_model(tuned, tmp_path / "whole", options)
    monkeypatch.setattr("model.formats.merged_weights.CHUNK_VALUES", 1000)
    fractions: list[float] = []
    with NewMemory() as memory:
        export_model(
            tuned, tmp_path / "chunks", options, on_progress=lambda part, total: fractions.append(part / total)
        )
    (name,) = (other for other in names if other.startswith("model."))
    assert (tmp_path / "chunks" / name).read_bytes() == (tmp_path / "whole" / name).read_bytes()
    layer_bytes = 4 * sum(parameter.numel() for parameter in tuned.model.layers[0].parameters())
    assert 0 < memory.peak_bytes < 2 * layer_bytes < 4 * 8192 * tuned.manifest.model.hidden_size
    assert fractions == sorted(fractions)
    assert fractions[-1] == 1.0
