"""The files of a pretrained model come from the organiser, and must not make a volunteer's machine run code."""

import json
from pathlib import Path
from typing import Any

import msgpack
import pytest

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


def allowed(files: dict[str, bytes]) -> PretrainedFiles:
    return PretrainedFiles.unpack(msgpack.packb(FILES | files)).allowed()


def test_unknown_settings_are_dropped_and_named_and_other_files_keep_their_bytes() -> None:
    result = allowed({"tokenizer_config.json": b'{"eos_token": "</s>", "init_inputs": ["/etc/x"], "\\u001b[2J": 1}'})
    assert result.settings("tokenizer_config.json") == {"eos_token": "</s>"}
    (note,) = result.notes
    assert note.startswith("Left out of tokenizer_config.json")
    assert note.endswith(r": init_inputs, \x1b[2J")
    assert result.files["config.json"] == FILES["config.json"]
    assert result.end_ids == {7}


def test_the_note_stays_short_for_many_long_keys() -> None:
    (note,) = allowed({"config.json": json.dumps({f"{number:x>999}": 0 for number in range(1012)}).encode()}).notes
    assert len(note) < 1000
    assert note.endswith("and 1,000 more")


def test_a_repeated_key_cannot_hide_a_value() -> None:
    assert b"evil" not in allowed({"config.json": b'{"model_type": "evil/x", "model_type": "llama"}'}).pack()


def test_very_deep_settings_are_cut_off() -> None:
    deep = b'{"rope_scaling":' * 600 + b'{"auto_map": 1}' + b"}" * 600
    assert b"auto_map" not in allowed({"config.json": deep}).pack()


@pytest.mark.parametrize("name", ["vocab.json", "added_tokens.json"])
@pytest.mark.parametrize("content", [b'"/etc/x"', b'{"a": 4000000000}', b"{"])
def test_a_vocabulary_must_map_tokens_to_ids(name: str, content: bytes) -> None:
    assert name in allowed({name: b'{"a": 7}'}).files
    assert name not in allowed({name: content}).files


def test_a_licence_loses_only_its_terminal_commands() -> None:
    text = "©\tTerms\r\n\f"
    assert allowed({"LICENSE": f"{text}\x1b[2J\x9b".encode()}).files["LICENSE"].decode() == f"{text}·[2J·"


def test_a_model_with_a_vision_part_keeps_its_processor_and_end_tokens_but_no_private_path(tmp_path: Path) -> None:
    names = "preprocessor_config.json", "processor_config.json", "video_preprocessor_config.json", "chat_template.json"
    for name in (*names, "tokenizer.json"):
        (tmp_path / name).write_text("{}")
    (tmp_path / "config.json").write_text(
        '{"model_type": "gemma3", "text_config": {"eos_token_id": [1, 2], "_name_or_path": "/home/me"}}'
    )
    read = PretrainedFiles.read(tmp_path)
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
        PretrainedFiles.read(tmp_path)
