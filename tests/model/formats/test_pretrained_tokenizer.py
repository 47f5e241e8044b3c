"""A pretrained model has the tokens and the chat templates that `transformers` gives it."""

import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import tokenizers

from model.data.chat_template import ChatTemplate
from model.data.encoding import Encoder
from model.data.reading.report import ReadReport
from model.data.reading.sources import Source, read_source
from model.data.tokenizer import END_OF_TEXT, Tokenizer, train_tokenizer
from model.formats.model_folder import check_folder
from model.formats.pretrained_files import PretrainedFiles
from model.formats.pretrained_tokenizer import read_tokenizer
from protocol.errors import DataError
from tests.families.publishing import family_tokenizer
from tests.families.table import FAMILIES
from tests.model.architectures.wrapped.families import config_of
from tests.model.formats.odd_tokenizers import NAMED, TOOLS, publish_odd, random_texts, their_tokenizer
from tests.model.formats.real_models import download
from tests.model.formats.reference_models import DATA, VOCABULARY
from tests.model.shapes import TEXTS


def our_tokenizer(folder: Path) -> Tokenizer:
    data, end_of_text, _ = read_tokenizer(folder)
    return Tokenizer(data, end_of_text=end_of_text, is_pretrained=True)


def assert_same_tokens(folder: Path) -> None:
    ours, theirs = our_tokenizer(folder), their_tokenizer(folder)
    texts = random_texts(theirs.get_added_vocab())
    expected = theirs(texts)["input_ids"]
    assert ours.encode_many(texts) == [*map(ours.encode, texts)] == expected
    assert [ids for ids, _ in ours.encode_conversations(texts)] == theirs(texts, add_special_tokens=False)["input_ids"]
    assert [ours.decode(ids, with_special=True) for ids in expected] == theirs.decode(expected)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("family", FAMILIES)
def test_each_family_has_the_tokens_of_transformers_on_random_texts(tmp_path: Path, family: str) -> None:
    chat = FAMILIES[family].chat
    config_of(family).save_pretrained(tmp_path)
    family_tokenizer(chat, random_texts([])).save(str(tmp_path / "tokenizer.json"))
    for kind in (None, "PreTrainedTokenizerFast"):  # without a name, transformers takes the family's own class
        settings = {"tokenizer_class": kind, "eos_token": chat.ends.split()[0], "bos_token": chat.begin}
        (tmp_path / "tokenizer_config.json").write_text(json.dumps(settings))
        assert_same_tokens(tmp_path)


@pytest.mark.parametrize("kind", ["token only in the settings", "class of Llama 2", "class of GPT-2"])
def test_the_other_files_and_the_class_of_a_tokenizer_count(tmp_path: Path, kind: str) -> None:
    assert_same_tokens(publish_odd(tmp_path, kind))


@pytest.mark.very_slow
@pytest.mark.parametrize("name", ["HuggingFaceTB/SmolLM2-135M-Instruct", "distilbert/distilgpt2"])
def test_a_real_model_has_the_tokens_of_transformers(name: str) -> None:
    assert_same_tokens(download(name))


def test_a_tokenizer_that_appends_an_end_token_gives_one_after_a_text_and_none_after_a_prompt(tmp_path: Path) -> None:
    ours = our_tokenizer(publish_odd(tmp_path, "appended end token"))
    expected = their_tokenizer(tmp_path).encode("The swarm")
    (document,) = Encoder(tokenizer=ours, vocab_size=VOCABULARY).encode(["The swarm"], ReadReport(), name="text")
    assert document.tokens.tolist() == expected == [*ours.encode("The swarm"), ours.eot_id]


@pytest.mark.parametrize("has_template_files", [False, True])
def test_a_conversation_with_tools_gets_the_template_for_tools(tmp_path: Path, has_template_files: bool) -> None:
    theirs = their_tokenizer(publish_odd(tmp_path, "named templates"))
    theirs.save_pretrained(tmp_path, save_jinja_files=has_template_files)
    assert PretrainedFiles.read(tmp_path).named_templates == NAMED
    call = {"type": "function", "function": {"name": "weigh", "arguments": {}}}
    messages: list[Any] = [
        {"role": "user", "content": "Hi"},
        {"role": "assistant", "content": "", "tool_calls": [call]},
    ]
    source = read_tokenizer(tmp_path).chat_template
    with closing(ChatTemplate(source)) as template:
        for tools in (None, TOOLS):
            expected = theirs.apply_chat_template(messages[:1], tools=tools, add_generation_prompt=True, tokenize=False)
            assert template.render(messages[:1], tools=tools, is_prompt=True) == expected
    (tmp_path / "calls.jsonl").write_text(json.dumps({"messages": messages, "tools": TOOLS}))
    encoder = Encoder(tokenizer=our_tokenizer(tmp_path), vocab_size=VOCABULARY, chat_template=source)
    (document,) = encoder.encode(read_source(Source(str(tmp_path / "calls.jsonl"))), ReadReport(), name="calls")
    ids = [max(token, ~token) for token in document.tokens[1:-1].tolist()]
    assert ids == theirs.apply_chat_template(messages, tools=TOOLS)["input_ids"]


def test_a_named_template_is_not_read_from_outside_the_folder(tmp_path: Path) -> None:
    (tmp_path / "private").mkdir()
    (tmp_path / "private" / "rag.jinja").touch()
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "additional_chat_templates").symlink_to(tmp_path / "private")
    with pytest.raises(DataError, match="outside the model's folder"):
        check_folder(tmp_path / "model", with_weights=False)


@pytest.mark.slow
def test_the_modules_of_the_commands_do_not_import_transformers() -> None:
    modules = "llm_node.cli.app, llm_node.cli.whole_run.train, llm_node.cli.evaluating, node.join"
    subprocess.run(
        [sys.executable, "-c", f"import sys, {modules}; assert 'transformers' not in sys.modules"], check=True
    )


def test_a_folder_without_a_tokenizer_or_an_end_token_is_refused(tmp_path: Path) -> None:
    (tmp_path / "tokenizer_config.json").write_text('{"eos_token": {"content": "</s>"}}')
    with pytest.raises(DataError, match=r"tokenizer\.json is missing"):
        read_tokenizer(tmp_path)
    (tmp_path / "tokenizer_config.json").write_text('{"eos_token": null}')
    (tmp_path / "tokenizer.json").write_bytes(DATA)
    with pytest.raises(DataError, match="add an eos_token"):
        read_tokenizer(tmp_path)


def test_a_tokenizer_that_cuts_and_pads_texts_encodes_whole_texts(tmp_path: Path) -> None:
    tokenizer = tokenizers.Tokenizer.from_buffer(train_tokenizer(TEXTS, VOCABULARY))
    expected = tokenizer.encode(TEXTS[0]).ids
    tokenizer.enable_truncation(8)
    tokenizer.enable_padding(length=5000)
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"eos_token": END_OF_TEXT}))
    assert our_tokenizer(tmp_path).encode(TEXTS[0]) == expected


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
    assert read_tokenizer(tmp_path)[1:] == (END_OF_TEXT, "")


def test_a_tokenizer_in_an_older_format_is_converted(tmp_path: Path) -> None:
    expected = old_tokenizer(tmp_path).encode(TEXTS[0]).ids
    assert our_tokenizer(tmp_path).encode(TEXTS[0]) == expected
    assert "vocab.json" in PretrainedFiles.read(tmp_path).files


def test_converting_a_tokenizer_runs_no_code_of_the_model(tmp_path: Path) -> None:
    old_tokenizer(tmp_path)
    (tmp_path / "config.json").write_text('{"model_type": "unheard-of"}')
    (tmp_path / "tokenizer_config.json").write_text('{"auto_map": {"AutoTokenizer": ["own.Own", null]}}')
    (tmp_path / "own.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    with pytest.raises(DataError, match="transformers cannot load the tokenizer") as caught:
        read_tokenizer(tmp_path)
    assert "\n" not in str(caught.value)
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("file", ["chat_template.json", "processor_config.json"])
def test_a_chat_template_is_found_in_the_files_of_a_processor(tmp_path: Path, file: str) -> None:
    (tmp_path / file).write_text('{"chat_template": "{{ messages }}"}')
    old_tokenizer(tmp_path)
    assert read_tokenizer(tmp_path).chat_template == "{{ messages }}"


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
