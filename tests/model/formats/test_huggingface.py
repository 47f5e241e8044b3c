"""Pretrained models give the same results here as in transformers."""

import json
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from model.formats.huggingface import is_our_decoder, local_sources, read_config
from model.formats.pretrained_tensors import PretrainedTensors
from model.generate import generate
from protocol.errors import DataError
from tests.model.formats.reference_models import (
    CONFIGS,
    LONG_ROPE,
    SHAPE,
    VOCABULARY,
    difference,
    export_built,
    exported,
    in_transformers,
    loaded,
    published,
    read_weights,
)
from tests.model.shapes import small_config


def change_config(folder: Path, change: dict[str, Any]) -> None:
    """Replace values in config.json."""
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | change))


@pytest.mark.parametrize("name", list(CONFIGS))
def test_a_pretrained_model_gives_the_same_logits_as_in_transformers(tmp_path: Path, name: str) -> None:
    theirs = published(tmp_path / "theirs", name)
    config = read_config(tmp_path / "theirs")
    ours = loaded(tmp_path / "theirs", config)
    assert difference(ours, theirs) < 1e-4

    export_built(tmp_path / "ours", ours)
    again = in_transformers(tmp_path / "ours")
    assert type(again) is type(theirs)
    assert getattr(again.config, "sliding_window", None) == (16 if name == "mistral" else None)
    assert difference(ours, again) < 1e-4


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_weights_in_16_bits_and_in_several_files_are_read_exactly(tmp_path: Path, dtype: torch.dtype) -> None:
    published(tmp_path, "qwen3").to(dtype).save_pretrained(tmp_path, max_shard_size="20KB")
    assert len(list(tmp_path.glob("*.safetensors"))) > 1
    save_file({"model.norm.weight": torch.zeros(32)}, tmp_path / "model-left-over.safetensors")
    theirs = in_transformers(tmp_path, dtype=torch.float32)
    assert difference(loaded(tmp_path, read_config(tmp_path)), theirs) < 1e-4


@pytest.mark.parametrize("window", [{"sliding_window": 128}, {"sliding_window": None}, {}])
def test_mistral_keeps_its_context_and_its_window_in_the_export(tmp_path: Path, window: dict[str, Any]) -> None:
    from transformers import AutoConfig

    shape = SHAPE | {"model_type": "mistral", "max_position_embeddings": 512, "rms_norm_eps": 1e-6}
    (tmp_path / "config.json").write_text(json.dumps(shape | window))
    config = read_config(tmp_path)
    exported(tmp_path / "ours", config)
    again = AutoConfig.from_pretrained(tmp_path / "ours")
    assert config.max_sequence_tokens == again.max_position_embeddings == 512
    assert again.sliding_window == AutoConfig.from_pretrained(tmp_path).sliding_window


def test_the_context_is_limited_to_what_the_manifest_allows(tmp_path: Path) -> None:
    import transformers

    transformers.Qwen3Config(**SHAPE | {"max_position_embeddings": 262_144}).save_pretrained(tmp_path)
    assert read_config(tmp_path).max_sequence_tokens == 131_072


def test_numbers_written_as_text_and_null_for_a_default_are_accepted(tmp_path: Path) -> None:
    published(tmp_path, "llama")
    expected = read_config(tmp_path)
    change_config(tmp_path, {"vocab_size": str(VOCABULARY), "head_dim": None, "tie_word_embeddings": 1})
    assert read_config(tmp_path).model_copy(update={"head_size": expected.head_size}) == expected


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"hidden_size": None}, "no hidden_size"),
        ({"hidden_size": "wide"}, "wrong value .*wide"),
        ({"num_hidden_layers": 3}, r"no weights for model\.layers\.2"),
        ({"num_hidden_layers": 1}, r"does not have \(model\.layers\.1"),
        ({"intermediate_size": 64}, "another shape"),
    ],
)
def test_a_model_that_cannot_be_used_is_refused_in_one_line(
    tmp_path: Path, change: dict[str, Any], problem: str
) -> None:
    published(tmp_path, "llama")
    change_config(tmp_path, change)
    with pytest.raises(DataError, match=problem) as caught:
        list(read_weights(tmp_path, read_config(tmp_path)) if is_our_decoder(tmp_path) else ())
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    "change",
    [
        {"model_type": "gpt2"},
        {"mlp_bias": True},
        {"model_type": "qwen2", "use_sliding_window": True},
        {"model_type": "mistral", "layer_types": ["full_attention"] * 2},
        {"hidden_act": "gelu"},
        {"rope_parameters": {"rope_type": "yarn", "factor": 4.0}},
        {"rope_scaling": {"rope_type": "yarn", "factor": 4.0}},
        {"rope_parameters": "long"},
        {"rope_parameters": LONG_ROPE | {"high_freq_factor": 2.0}},
    ],
)
def test_a_model_with_parts_that_our_decoder_lacks_is_left_to_transformers(
    tmp_path: Path, change: dict[str, Any]
) -> None:
    published(tmp_path, "llama")
    change_config(tmp_path, change)
    assert not is_our_decoder(tmp_path)


def test_a_folder_without_a_model_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="use a Hugging Face model that has this file"):
        read_config(tmp_path)


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        (torch.full((32,), math.nan), "not finite"),
        (torch.ones(32).to(torch.float8_e4m3fn), "has type F8_E4M3"),
        (torch.ones(32, dtype=torch.int8), "has type torch.int8"),
    ],
)
def test_weights_that_peers_would_refuse_are_refused(tmp_path: Path, value: torch.Tensor, problem: str) -> None:
    published(tmp_path, "llama")
    weights = load_file(tmp_path / "model.safetensors") | {"model.norm.weight": value}
    save_file(weights, tmp_path / "model.safetensors")
    with pytest.raises(DataError, match=problem):
        list(read_weights(tmp_path, read_config(tmp_path)))
    (tmp_path / "model.safetensors").unlink()
    with pytest.raises(DataError, match=r"has no model\*\.safetensors"):
        list(read_weights(tmp_path, read_config(tmp_path)))


def test_greedy_generation_gives_the_same_text_as_transformers(tmp_path: Path) -> None:
    model = exported(tmp_path, small_config(vocab_size=400), scale=5.0)
    reference = in_transformers(tmp_path)
    prompt = torch.tensor([[5, 6, 7]])
    settings = {"max_new_tokens": 20, "do_sample": False, "eos_token_id": None, "pad_token_id": 0}
    theirs = reference.generate(prompt, attention_mask=torch.ones_like(prompt), **settings)
    assert theirs[0, 3:].tolist() == list(generate(model, [5, 6, 7], max_tokens=20, temperature=0))


def test_a_missing_file_of_weights_is_named(tmp_path: Path) -> None:
    (tmp_path / "model.safetensors.index.json").write_text('{"weight_map": {"a": "model-1.safetensors"}}')
    with pytest.raises(DataError, match=r"cannot be read .*model-1"):
        local_sources(tmp_path)


def test_a_tensor_with_a_negative_offset_is_refused(tmp_path: Path) -> None:
    header = json.dumps({"a": {"dtype": "F32", "shape": [1], "data_offsets": [-4, 0]}}).encode()
    (tmp_path / "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header)
    with pytest.raises(DataError, match="damaged or cut off"):
        PretrainedTensors(local_sources(tmp_path), model="m")
