"""A 4-bit base is the one that transformers and bitsandbytes load, whether it was published so or `init` has quantized it."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

from bootstrap.creation.new_run import planned_run
from llm_node.cli.reports.descriptions import run_lines
from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from model.architectures.lora import adapters_of
from model.architectures.presets import PRESETS
from model.architectures.streaming import streamed_tensors
from model.formats.huggingface_export import model_settings
from model.formats.pretrained_4bit import nf4_codes, nf4_scales, read_nf4
from model.formats.weights import decode_tensors, encode_weights
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_optimizations import MemoryOptimizations
from protocol.errors import DataError, UserError
from tests.llm_node.results.exports import started
from tests.model.architectures.wrapped.families import change_config, load, publish, trials_in_this_process
from tests.model.formats.reference_models import in_fp32, publish_in_4_bits

NF4 = {"load_in_4bit": True, "bnb_4bit_quant_type": "nf4"}
TOKENS = torch.arange(5, 25)[None]


@pytest.fixture(autouse=True)
def _quick_trials() -> Iterator[None]:
    with trials_in_this_process():
        yield


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "skipped"),
    [("qwen2", []), ("qwen2", ["model.layers.1.mlp"]), ("gpt2", []), ("gemma3", []), ("qwen3_moe", [])],
)
def test_the_run_and_its_export_have_the_logits_of_bitsandbytes(
    tmp_path: Path, family: str, skipped: list[str]
) -> None:
    expected = publish_in_4_bits(tmp_path, family, skipped=skipped)(TOKENS).logits[0, -1]
    trained = started(tmp_path, model=str(tmp_path / "model"), rank=2)
    assert trained.manifest.initial_state.stored_bits == 4
    estimate = MemoryEstimate(trained.manifest).formulas(MemoryOptimizations(num_streamed_layers=2)).streamed_bytes()
    assert estimate == sum(tensor.nbytes for tensor in streamed_tensors(trained.model, 2))
    for name, layer in adapters_of(trained.model).items():
        assert layer.weight.dtype == (torch.bfloat16 if name.startswith(tuple(skipped)) else torch.uint8)
    torch.testing.assert_close(trained.model.reader(32)(TOKENS[0].tolist()), expected, atol=1e-5, rtol=0)
    export_model(trained, tmp_path / "export", ExportOptions())
    assert "quantization_config" not in (tmp_path / "export" / "config.json").read_text()
    torch.testing.assert_close(load(tmp_path / "export")(TOKENS).logits[0, -1], expected, atol=1e-5, rtol=0)


@pytest.mark.parametrize(("block", "is_nested", "storage"), [(64, True, torch.uint8), (128, False, torch.bfloat16)])
def test_values_are_those_of_bitsandbytes(
    block: int, is_nested: bool, storage: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    from bitsandbytes.functional import dequantize_4bit, quantize_4bit

    monkeypatch.setattr("model.formats.pretrained_4bit.CHUNK_VALUES", 4096)
    matrix = torch.randn(150, 256, generator=torch.Generator().manual_seed(0))
    packed, state = quantize_4bit(
        matrix, blocksize=block, compress_statistics=is_nested, quant_type="nf4", quant_storage=storage
    )
    tensors = {"w": packed} | {f"w.{name}": weight for name, weight in state.as_dict(packed=True).items()}
    found = torch.cat([*read_nf4(tensors, "w", model="m").chunks()])
    assert torch.equal(found, dequantize_4bit(packed, state).flatten())
    for name, tensor in tensors.items():
        with pytest.raises(DataError, match="4-bit weight w is damaged"):
            read_nf4(tensors | {name: tensor[:-1]}, "w", model="m")
    state.blocksize += 1
    tensors |= {f"w.{name}": weight for name, weight in state.as_dict(packed=True).items()}
    with pytest.raises(DataError, match="4-bit weight w is damaged"):
        read_nf4(tensors, "w", model="m")


def test_the_settings_alone_tell_whether_a_quantized_model_can_be_used(tmp_path: Path) -> None:
    (publish(tmp_path, "qwen2") / "model.safetensors").unlink()
    lora = {"inner.lora_rank": 2}
    change_config(tmp_path, quantization_config=NF4)
    assert planned_run(str(tmp_path), overrides=lora).initial_state.stored_bits == 4
    with pytest.raises(UserError, match="leave out --base-bits"):
        planned_run(str(tmp_path), base_bits=16, overrides=lora)
    with pytest.raises(UserError, match="add --lora"):
        planned_run(str(tmp_path))
    for other in ({"quant_method": "gptq"}, NF4 | {"bnb_4bit_quant_type": "fp4"}, NF4 | {"load_in_4bit": False}):
        change_config(tmp_path, quantization_config=other)
        with pytest.raises(UserError, match="use its version in 16 bits, or one in bitsandbytes NF4"):
            planned_run(str(tmp_path), overrides=lora)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32])
def test_quantizing_gives_the_bytes_of_bitsandbytes(dtype: torch.dtype) -> None:
    from bitsandbytes.functional import get_4bit_type, quantize_4bit

    blocks = torch.randn(8192, 64, generator=torch.Generator().manual_seed(0))
    levels = get_4bit_type("nf4", device="cpu")
    blocks[:999, :15] = (levels[1:] + levels[:-1]) / 2 * blocks[:999, 15:].abs().amax(1, keepdim=True)  # ties
    blocks[-1] = 0
    blocks = blocks.to(dtype)
    packed, state = quantize_4bit(blocks, blocksize=64, quant_type="nf4")
    assert torch.equal(nf4_codes(blocks), packed.flatten())
    assert torch.equal(nf4_scales(blocks), state.absmax)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen2", "gpt2", "gemma3"])
def test_init_quantizes_a_model_as_transformers_does(
    tmp_path: Path, family: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    import transformers

    monkeypatch.setattr("model.formats.conversion.CHUNK_VALUES", 3 * 64)
    plain = publish(tmp_path / "plain", family)
    settings = transformers.BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    theirs = in_fp32(type(load(plain)).from_pretrained(plain, quantization_config=settings, device_map="cpu"))
    expected = theirs(TOKENS).logits[0, -1]
    trained = started(tmp_path, model=str(plain), rank=2, base_bits=4)
    torch.testing.assert_close(trained.model.reader(32)(TOKENS[0].tolist()), expected, atol=1e-5, rtol=0)
    export_model(trained, tmp_path / "export", ExportOptions())
    torch.testing.assert_close(load(tmp_path / "export")(TOKENS).logits[0, -1], expected, atol=1e-5, rtol=0)


@pytest.mark.parametrize(("size", "chosen", "bits"), [("1b", None, 16), ("8b", None, 4), ("1b", 4, 4), ("8b", 16, 16)])
def test_a_large_base_has_4_bits_unless_the_organiser_chooses(
    tmp_path: Path, size: str, chosen: int | None, bits: int
) -> None:
    (tmp_path / "config.json").write_text(json.dumps(model_settings(PRESETS[size])))
    manifest = planned_run(str(tmp_path), base_bits=chosen, overrides={"inner.lora_rank": 2})
    assert manifest.initial_state.stored_bits == bits
    assert f"{bits} bits (--base-bits {bits})" in " ".join(run_lines(manifest))
    assert planned_run(str(tmp_path)).initial_state.stored_bits == 16
    with pytest.raises(UserError, match="use it with --lora"):
        planned_run(str(tmp_path), base_bits=bits)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["split", "stacked", "flattened"])
def test_experts_in_an_unknown_layout_are_not_called_damaged(tmp_path: Path, layout: str) -> None:
    from bitsandbytes.functional import quantize_4bit

    file = publish(tmp_path / "model", "gpt_oss") / "model.safetensors"
    change_config(file.parent, quantization_config=NF4)
    tensors = decode_tensors(file.read_bytes())
    experts = tensors.pop(name := "model.layers.0.mlp.experts.down_proj")
    layouts = {
        "split": {f"{name}s.{number}.weight": expert for number, expert in enumerate(experts)},
        "stacked": {name: experts},
        "flattened": {name: experts.flatten(0, 1)},
    }
    for part, weight in layouts[layout].items():
        tensors[part], state = quantize_4bit(weight, quant_type="nf4")
        tensors |= {f"{part}.{key}": tensor for key, tensor in state.as_dict(packed=True).items()}
    file.write_bytes(encode_weights(tensors))
    with pytest.raises(UserError, match=f"4-bit weights such as {name}.* cannot read; use its version in 16 bits"):
        started(tmp_path, model=str(file.parent), rank=2)


@pytest.mark.slow
def test_a_transposed_layer_that_stays_plain_is_dequantized(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    expected = publish_in_4_bits(tmp_path, "gpt2", skipped=[])(TOKENS).logits[0, -1]
    change_config(tmp_path / "model", initializer_range=0.0123)  # trials are cached by their settings
    plain = "transformer.h.0.attn.c_proj"
    monkeypatch.setattr("model.architectures.wrapped.trial_worker._layers_with_read_weights", lambda *_: (plain,))
    model = started(tmp_path, model=str(tmp_path / "model"), rank=2).model
    assert not any(name.endswith(plain) for name in adapters_of(model))
    torch.testing.assert_close(model.reader(32)(TOKENS[0].tolist()), expected, atol=2e-3, rtol=0)  # it is kept in bf16
