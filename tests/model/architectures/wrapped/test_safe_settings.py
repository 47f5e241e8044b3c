"""The allowlist drops whatever could load code or files, and nothing that a supported model needs."""

import json
from pathlib import Path
from typing import Any, get_args

import pytest

from model.architectures.wrapped.network import parse_config, quiet_and_offline
from model.architectures.wrapped.safe_settings import SETTINGS_FILES, allowed_settings
from model.data.tokenizer import END_OF_TEXT, Tokenizer
from model.formats.huggingface_export import kept_files
from model.formats.pretrained_files import PretrainedFiles
from model.formats.pretrained_tokenizer import read_tokenizer
from protocol.run.manifest import Family
from tests.families.table import FAMILIES
from tests.model.formats.reference_models import DATA

HOSTILE = {
    "auto_map": {"AutoModel": "a.B"},
    "attn_implementation": "flash_attention_2",
    "_attn_implementation": {"vision_config": "a/b"},
    "_attn_implementation_internal": "kernel",
    "experts_implementation": "deepgemm",
    "cache_implementation": "quantized",
    "use_kernels": True,
    "trust_remote_code": True,
    "kernel_config": {},
    "custom_generate": "code",
    "custom_pipelines": {},
    "quantization_config": {},
    "attribute_map": {"harmless": "auto_map"},
    "transformers_weights": "LICENSE",
    "architecture": "hf-hub:a/b",
    "backbone": "gpt2",
    "audio_tokenizer_name_or_path": "gpt2",
    "model_file": "..\\secret",
    "index_path": "secret",
    "vocab_file": "secret",
    "vocab": "/etc/x",
    "init_inputs": ["secret"],
    "tokenizer_class": "AutoModel",
    "eos_token": {"content": "a", "file": "secret"},
    "hidden_act": "\x1b[2J",
    "num_labels": 10**9,
    "extra_ids": 10**9,
    "a_key_of_a_later_version": 1,
}


@pytest.mark.parametrize("file", SETTINGS_FILES)
def test_every_file_drops_unknown_keys_and_values(file: str) -> None:
    assert allowed_settings(HOSTILE, file=file) == ({}, [*HOSTILE])


@pytest.mark.parametrize(("file", "part"), [("config.json", "rope_scaling"), ("processor_config.json", "size")])
def test_they_are_dropped_at_every_depth(file: str, part: str) -> None:
    assert allowed_settings({part: {part: [HOSTILE]} | HOSTILE}, file=file).kept == {part: {part: [{}]}}


@pytest.mark.parametrize("dropped_key", ["unknown", "vocab_size"])
def test_a_dropped_part_does_not_allow_the_keys_of_its_family(dropped_key: str) -> None:
    """The trial filters the settings again. So it would not see these keys, although the export has them."""
    config = {"model_type": "gpt2", dropped_key: {"model_type": "llava"}, "text_config": {"num_hidden_layers": 10**9}}
    assert allowed_settings(config).kept == {"model_type": "gpt2"}


def test_the_keys_of_older_versions_still_count() -> None:
    config = parse_config({"model_type": "gpt_neox", "rotary_pct": 0.5, "rotary_emb_base": 77})
    assert config.rope_parameters.items() >= {"partial_rotary_factor": 0.5, "rope_theta": 77}.items()


@pytest.mark.slow
def test_no_family_allows_a_hostile_setting_and_no_language_model_loses_a_default() -> None:
    from transformers import CONFIG_MAPPING
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

    with quiet_and_offline():
        for family, config_class in CONFIG_MAPPING.items():
            assert allowed_settings({"model_type": family} | HOSTILE).kept == {"model_type": family}
            if family in MODEL_FOR_CAUSAL_LM_MAPPING_NAMES and not config_class.sub_configs:
                defaults = json.loads(config_class().to_json_string(use_diff=False))
                assert not allowed_settings(defaults).dropped, family


def tokens_of(folder: Path) -> list[object]:
    from transformers import AutoTokenizer

    tokenizer: Any = AutoTokenizer.from_pretrained(folder)
    text = f" def naïve(x):\n\treturn 1234 <turn> <image>漢字{END_OF_TEXT}"
    batch = tokenizer([text, "a"], padding=True)
    chat = tokenizer.apply_chat_template([{"role": "user", "content": text}])
    assert len(batch["input_ids"][0]) > 10
    return [type(tokenizer), tokenizer.get_vocab(), tokenizer.special_tokens_map, dict(batch), dict(chat)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "family", sorted({*get_args(Family), *(row.model_type for row in FAMILIES.values()), "gpt_neox", "mistral3"})
)
def test_a_supported_family_loads_with_the_same_tokens_and_settings(tmp_path: Path, family: str) -> None:
    """Each family's own tokenizer class writes the source, so it has all the keys that this class saves."""
    from transformers import AutoConfig, AutoTokenizer

    source = tmp_path / "source"
    AutoConfig.for_model(family, dtype="float32").save_pretrained(source)
    (source / "tokenizer.json").write_bytes(DATA)
    theirs: Any = AutoTokenizer.from_pretrained(
        source,
        eos_token=END_OF_TEXT,
        unk_token=END_OF_TEXT,
        pad_token="<pad>",
        extra_special_tokens={"image_token": "<image>"},
    )
    theirs.add_special_tokens({"extra_special_tokens": ["<turn>"]})
    theirs.chat_template = "<turn>{{ messages[0].content }}{{ image_token }}{{ eos_token }}"
    theirs.save_pretrained(source)
    files = PretrainedFiles.read(source)
    assert not files.notes
    for name, data in kept_files(files, tokenizer=Tokenizer(read_tokenizer(source)[0]), dtype="float32").items():
        (tmp_path / name).write_bytes(data)
    assert tokens_of(tmp_path) == tokens_of(source)
    assert (tmp_path / "config.json").read_bytes() == (source / "config.json").read_bytes()
