"""The files of a pretrained model come from the organiser, and must not make a volunteer's machine run code."""

import json
from pathlib import Path
from typing import Any

import msgpack
import pytest

from model.architectures.wrapped.safe_settings import without_code
from model.formats.pretrained_files import PretrainedFiles
from protocol.errors import DataError

FILES = {"config.json": b'{ "eos_token_id": 7 }', "tokenizer.json": b"{}", "tokenizer_config.json": b"{}"}


@pytest.mark.parametrize(
    "content",
    [
        FILES | {"../../.bashrc": b""},
        FILES | {"modeling.py": b""},
        FILES | {"LICENSE": "not bytes"},
        FILES | {"config.json": b"[" * 100_000},
        FILES | {"config.json": b"[]"},
        {"config.json": b"{}"},
        [FILES],
        7,
    ],
)
def test_a_blob_with_other_content_than_the_files_of_a_model_is_refused(content: Any) -> None:
    with pytest.raises(DataError, match="the organiser must create the run again"):
        PretrainedFiles.unpack(msgpack.packb(content))


def test_a_blob_that_is_cut_off_is_refused() -> None:
    with pytest.raises(DataError):
        PretrainedFiles.unpack(msgpack.packb(FILES)[:-1])


def test_settings_that_name_code_or_other_files_are_removed() -> None:
    harmless = {"attn_implementation": "sdpa", "tokenizer_file": None}
    hostile = {"auto_map": {"AutoConfig": "a/b--c.D"}, "_attn_implementation_internal": "a/b", "vocab_file": "/etc/x"}
    blob = msgpack.packb(FILES | {"tokenizer_config.json": json.dumps(harmless | hostile).encode()})
    unpacked = PretrainedFiles.unpack(blob)
    assert unpacked.settings("tokenizer_config.json") == harmless
    assert unpacked.files["config.json"] == FILES["config.json"]
    assert unpacked.end_ids == {7}


@pytest.mark.parametrize(
    "hostile",
    [
        {"auto_map": {"AutoModel": "a.B"}},
        {"attn_implementation": "flash_attention_2"},
        {"_attn_implementation": {"vision_config": "a/b"}},
        {"experts_implementation": "deepgemm"},
        {"use_kernels": True},
        {"attribute_map": {"harmless": "auto_map"}},
        {"architecture": "hf-hub:a/b"},
        {"audio_tokenizer_name_or_path": "a/b"},
        {"model_file": "..\\secret"},
        {"vocab": "/etc/x"},
    ],
)
@pytest.mark.parametrize("file", ["config.json", "processor_config.json"])
def test_settings_that_name_code_are_removed_at_every_depth(file: str, hostile: dict[str, Any]) -> None:
    def nested(more: dict[str, Any]) -> dict[str, Any]:
        return {"text_config": {"hidden_size": 8, "parts": [{"eos_token": "</s>"} | more]} | more}

    assert without_code(nested(hostile)) == nested({})
    blob = msgpack.packb(FILES | {file: json.dumps(nested(hostile)).encode()})
    assert PretrainedFiles.unpack(blob).settings(file) == nested({})


def test_very_deep_settings_are_cut_off() -> None:
    deep = b'{"a":' * 600 + b'{"auto_map": 1}' + b"}" * 600
    assert b"auto_map" not in PretrainedFiles.unpack(msgpack.packb(FILES | {"config.json": deep})).files["config.json"]


def test_a_model_with_a_vision_part_keeps_its_processor_and_end_tokens_but_no_private_path(tmp_path: Path) -> None:
    names = "preprocessor_config.json", "processor_config.json", "video_preprocessor_config.json", "chat_template.json"
    for name in (*names, "tokenizer.json"):
        (tmp_path / name).write_text("{}")
    (tmp_path / "config.json").write_text('{"text_config": {"eos_token_id": [1, 2], "_name_or_path": "/home/me"}}')
    read = PretrainedFiles.read(tmp_path, is_private=True)
    assert read.files.keys() >= set(names)
    assert read.end_ids == {1, 2}
    assert b"/home/me" not in read.pack()


@pytest.mark.parametrize(("size_bytes", "problem"), [(2, "config.json is missing"), (2000, "they have more than")])
def test_a_folder_that_peers_would_refuse_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size_bytes: int, problem: str
) -> None:
    monkeypatch.setattr("model.formats.pretrained_files.MAX_PRETRAINED_FILES_BYTES", 1000)
    (tmp_path / "tokenizer.json").write_text("{}".ljust(size_bytes))
    with pytest.raises(DataError, match=problem):
        PretrainedFiles.read(tmp_path, is_private=False)
