"""Frozen experts in 16 bits, NF4 and MXFP4 compute what `transformers` computes with the same values."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from bootstrap.creation.new_run import planned_run
from kernels.frozen_matrix import FrozenMatrix
from llm_node.cli.reports.descriptions import run_lines
from llm_node.estimate.forecast import flops_per_token
from model.architectures.streaming import streamed_tensors
from model.architectures.wrapped.experts import expert_weights, has_experts, prepare_int8_experts
from model.formats.weights import decode_tensors, encode_weights
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_optimizations import MemoryOptimizations
from protocol.errors import UserError
from tests.delivery.judges import TransformersJudge
from tests.families.publishing import to_mxfp4
from tests.families.table import QWEN3_30B
from tests.llm_node.results.exports import checked, started
from tests.model.architectures.wrapped.families import (
    TOKENS,
    change_config,
    load,
    model_of,
    publish,
    run_of,
    trials_in_this_process,
)

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _quick_trials() -> Iterator[None]:
    with trials_in_this_process():
        yield


def log_probabilities(model: Any) -> list[float]:
    read = model.reader(32)
    tokens = TOKENS[0].tolist()
    return [float(read(tokens[:8]).log_softmax(0)[tokens[8]]), float(read(tokens[8:9]).log_softmax(0)[tokens[9]])]


@pytest.mark.parametrize("family", ["qwen3_moe", "gpt_oss", "gemma4_moe"])
def test_the_gradient_through_frozen_experts_is_that_of_transformers(tmp_path: Path, family: str) -> None:
    experts = next(filter(has_experts, model_of(run_of(tmp_path, family)).modules()))
    generator = torch.Generator().manual_seed(0)
    hidden, weights = (torch.randn(shape, generator=generator, requires_grad=True) for shape in ((9, 64), (9, 2)))
    chosen = torch.tensor([[0, 3], [3, 1], [1, 0]] * 3)  # one expert has no tokens

    def results(*, is_trained: bool) -> list[torch.Tensor]:
        output = experts.requires_grad_(is_trained)(hidden, chosen, weights)
        return [output, *torch.autograd.grad(output.square().sum(), (hidden, weights))]

    exact = results(is_trained=True)
    torch.testing.assert_close(results(is_trained=False), exact)
    prepare_int8_experts(experts)
    with torch.no_grad():
        torch.testing.assert_close(experts(hidden, chosen, weights), exact[0])
    for found, expected in zip(results(is_trained=False), exact, strict=True):
        assert 1e-4 < (found - expected).norm() / expected.norm() < 0.05


@pytest.mark.parametrize(("family", "storage"), [("qwen3_moe", "nf4"), ("gpt_oss", "nf4"), ("gpt_oss", "mxfp4")])
def test_experts_have_4_bits_and_every_export_has_their_values(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str, storage: str
) -> None:
    monkeypatch.setattr("bitsandbytes.nn.modules.has_avx512bf16", lambda: False)  # that kernel rounds to bf16
    base = publish(tmp_path / "base", family)
    if storage == "mxfp4":
        to_mxfp4(base)
    trained = started(tmp_path, model=str(base), rank=2, noise=0.02, base_bits=4)
    assert {weight.dtype for weight in expert_weights(trained.model).values()} == {torch.uint8}
    estimate = MemoryEstimate(trained.manifest).formulas(MemoryOptimizations(num_streamed_layers=2)).streamed_bytes()
    assert 1 <= estimate / sum(tensor.nbytes for tensor in streamed_tensors(trained.model, 2)) < 1.03
    draft = planned_run(str(base), base_bits=4, overrides={"inner.lora_rank": 2})
    assert draft.initial_state.num_quantized == trained.manifest.initial_state.num_quantized > 0
    exports: dict[str, dict[str, Any]] = {"merged": {}, "adapter": {"adapter": True}, "gguf": {"format": "gguf"}}
    for name, options in exports.items():
        check = checked(trained, tmp_path / name, **options)
        assert check.loss == pytest.approx(check.trained_loss, abs=1e-5)
    for name in ("merged", "adapter"):
        found = TransformersJudge(tmp_path / name).log_probabilities(TOKENS[0, :10].tolist(), [8, 9])
        assert found == pytest.approx(log_probabilities(trained.model), abs=1e-4)


def test_damaged_mxfp4_and_full_training_are_refused(tmp_path: Path) -> None:
    file = to_mxfp4(publish(tmp_path / "base", "gpt_oss")) / "model.safetensors"
    with pytest.raises(UserError, match="add --lora"):
        started(tmp_path, model=str(file.parent))
    tensors = decode_tensors(file.read_bytes())
    name = "model.layers.1.mlp.experts.down_proj"
    file.write_bytes(encode_weights(tensors | {f"{name}_scales": tensors[f"{name}_scales"][1:]}))
    with pytest.raises(UserError, match=f"4-bit weight {name} is damaged"):
        started(tmp_path, model=str(file.parent), rank=2)


def test_experts_that_are_published_one_by_one_in_nf4_keep_4_bits(tmp_path: Path) -> None:
    from bitsandbytes.functional import dequantize_4bit, quantize_4bit

    file = publish(tmp_path / "base", "qwen3_moe") / "model.safetensors"
    expected = load(file.parent).model.layers[0].mlp.experts.gate_up_proj.detach()
    expected = dequantize_4bit(*quantize_4bit(expected.view(-1, 64), quant_type="nf4")).view_as(expected)
    tensors = decode_tensors(file.read_bytes())
    for name in [name for name in tensors if ".experts." in name]:
        tensors[name], state = quantize_4bit(tensors[name], quant_type="nf4")
        tensors |= {f"{name}.{key}": tensor for key, tensor in state.as_dict(packed=True).items()}
    file.write_bytes(encode_weights(tensors))
    change_config(file.parent, quantization_config={"load_in_4bit": True, "bnb_4bit_quant_type": "nf4"})
    model = started(tmp_path, model=str(file.parent), rank=2).model
    found = FrozenMatrix.named(model, "network.model.layers.0.mlp.experts.gate_up_proj")
    assert found.values.dtype == torch.uint8
    torch.testing.assert_close(found.dequantize(torch.float32), expected)


def test_a_30b_mixture_gets_a_base_of_18_gb_and_the_operations_of_3b(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps(QWEN3_30B))
    manifest = planned_run(str(tmp_path), overrides={"inner.lora_rank": 16})
    assert round(manifest.model.num_active_parameters / 1e8) == 34, "its card says 3.3B"
    assert flops_per_token(manifest) < 4.2 * manifest.model.num_active_parameters
    line = "Frozen weights: 18.1 GB, quantized to 4 bits (--base-bits 4); 97 % of the parameters have 4 bits"
    assert line in run_lines(manifest)
