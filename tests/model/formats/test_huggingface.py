"""Pretrained models give the same results here as in transformers."""

import json
import math
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import tokenizers
import torch
from safetensors.torch import load_file, save_file

from model.data.tokenizer import END_OF_TEXT, Tokenizer, train_tokenizer
from model.formats.huggingface import is_our_decoder, local_sources, read_chat_template, read_config, read_tokenizer
from model.formats.pretrained_files import PretrainedFiles
from model.formats.pretrained_tensors import PretrainedTensors
from model.generate import generate
from protocol.errors import DataError
from tests.model.formats.reference_models import (
    CONFIGS,
    DATA,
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
from tests.model.shapes import TEXTS, small_config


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


def test_a_folder_without_a_model_or_tokenizer_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="use a Hugging Face model that has this file"):
        read_config(tmp_path)
    (tmp_path / "tokenizer_config.json").write_text('{"eos_token": {"content": "</s>"}}')
    with pytest.raises(DataError, match=r"tokenizer\.json is missing"):
        read_tokenizer(tmp_path)
    (tmp_path / "tokenizer_config.json").write_text('{"eos_token": null}')
    (tmp_path / "tokenizer.json").write_bytes(DATA)
    with pytest.raises(DataError, match="add an eos_token"):
        read_tokenizer(tmp_path)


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


def test_a_tokenizer_that_cuts_and_pads_texts_encodes_whole_texts(tmp_path: Path) -> None:
    tokenizer = tokenizers.Tokenizer.from_buffer(train_tokenizer(TEXTS, VOCABULARY))
    expected = tokenizer.encode(TEXTS[0]).ids
    tokenizer.enable_truncation(8)
    tokenizer.enable_padding(length=5000)
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"eos_token": END_OF_TEXT}))
    data, end_of_text = read_tokenizer(tmp_path)
    assert Tokenizer(data, end_of_text=end_of_text).encode(TEXTS[0]) == expected


def old_tokenizer(folder: Path) -> Any:
    """Write a model whose tokenizer is in GPT-2's format, with vocab.json and merges.txt. Returns the tokenizer."""
    tokenizer = tokenizers.Tokenizer.from_buffer(train_tokenizer(TEXTS, VOCABULARY))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.model.save(str(folder))
    (folder / "config.json").write_text('{"model_type": "gpt2", "eos_token_id": 0}')
    return tokenizer


@pytest.mark.parametrize(
    "files",
    [
        {"config.json": {"eos_token_id": 0}, "tokenizer_config.json": {"model_max_length": 1024}},
        {"config.json": {"eos_token_id": None, "text_config": {"eos_token_id": [0, 5]}}},
        {"config.json": {"eos_token_id": 5}, "generation_config.json": {"eos_token_id": 0}},
        {"config.json": {"eos_token_id": 5}, "special_tokens_map.json": {"eos_token": {"content": END_OF_TEXT}}},
    ],
)
def test_the_end_token_is_found_in_every_file_that_may_name_it(tmp_path: Path, files: dict[str, Any]) -> None:
    (tmp_path / "tokenizer.json").write_bytes(DATA)
    for name, document in files.items():
        (tmp_path / name).write_text(json.dumps(document))
    assert read_tokenizer(tmp_path)[1] == END_OF_TEXT
    assert read_chat_template(tmp_path) == ""


def test_a_tokenizer_in_an_older_format_is_converted(tmp_path: Path) -> None:
    expected = old_tokenizer(tmp_path).encode(TEXTS[0]).ids
    data, end_of_text = read_tokenizer(tmp_path)
    assert Tokenizer(data, end_of_text=end_of_text).encode(TEXTS[0]) == expected
    assert "vocab.json" in PretrainedFiles.read(tmp_path).files


def test_converting_a_tokenizer_runs_no_code_of_the_model(tmp_path: Path) -> None:
    old_tokenizer(tmp_path)
    (tmp_path / "config.json").write_text('{"model_type": "unheard-of"}')
    (tmp_path / "tokenizer_config.json").write_text('{"auto_map": {"AutoTokenizer": ["own.Own", null]}}')
    (tmp_path / "own.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    with pytest.raises(DataError, match="converting its tokenizer failed") as caught:
        read_tokenizer(tmp_path)
    assert "\n" not in str(caught.value)
    assert not (tmp_path / "ran").exists()


def test_without_transformers_an_older_tokenizer_names_the_install_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old_tokenizer(tmp_path)
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(DataError, match=r"has no tokenizer\.json.* install it with: .*transformers"):
        read_tokenizer(tmp_path)


@pytest.mark.parametrize("file", ["chat_template.json", "processor_config.json"])
def test_a_chat_template_is_found_in_the_files_of_a_processor(tmp_path: Path, file: str) -> None:
    (tmp_path / file).write_text('{"chat_template": "{{ messages }}"}')
    assert read_chat_template(tmp_path) == "{{ messages }}"


def test_greedy_generation_gives_the_same_text_as_transformers(tmp_path: Path) -> None:
    model = exported(tmp_path, small_config(vocab_size=400), scale=5.0)
    reference = in_transformers(tmp_path)
    prompt = torch.tensor([[5, 6, 7]])
    settings = {"max_new_tokens": 20, "do_sample": False, "eos_token_id": None, "pad_token_id": 0}
    theirs = reference.generate(prompt, attention_mask=torch.ones_like(prompt), **settings)
    assert theirs[0, 3:].tolist() == list(generate(model, [5, 6, 7], max_tokens=20, temperature=0))


def test_an_end_token_with_an_impossible_id_is_refused(tmp_path: Path) -> None:
    (tmp_path / "tokenizer.json").write_bytes(DATA)
    (tmp_path / "config.json").write_text(json.dumps({"eos_token_id": 2**40}))
    with pytest.raises(DataError, match="names no token that ends a text"):
        read_tokenizer(tmp_path)


@pytest.mark.slow
def test_a_tokenizer_that_needs_sentencepiece_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "tokenizer.model").touch()
    monkeypatch.setattr("transformers.AutoTokenizer.from_pretrained", mock.Mock(side_effect=ValueError))
    monkeypatch.setitem(sys.modules, "sentencepiece", None)
    with pytest.raises(DataError, match="install"):
        read_tokenizer(tmp_path)


def test_a_missing_file_of_weights_is_named(tmp_path: Path) -> None:
    (tmp_path / "model.safetensors.index.json").write_text('{"weight_map": {"a": "model-1.safetensors"}}')
    with pytest.raises(DataError, match=r"cannot be read .*model-1"):
        local_sources(tmp_path)


def test_a_tensor_with_a_negative_offset_is_refused(tmp_path: Path) -> None:
    header = json.dumps({"a": {"dtype": "F32", "shape": [1], "data_offsets": [-4, 0]}}).encode()
    (tmp_path / "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header)
    with pytest.raises(DataError, match="damaged or cut off"):
        PretrainedTensors(local_sources(tmp_path), model="m")


def test_transformers_sees_only_the_known_files_of_a_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    old_tokenizer(tmp_path)
    (tmp_path / "config.json").write_text('{"model_type": "gpt2"}')
    (tmp_path / "private.txt").touch()
    seen: list[str] = []
    monkeypatch.setattr(
        "transformers.AutoTokenizer.from_pretrained",
        lambda folder, **_: seen.extend(path.name for path in folder.iterdir()),
    )
    with pytest.raises(DataError):
        read_tokenizer(tmp_path)
    assert "config.json" in seen
    assert "private.txt" not in seen
