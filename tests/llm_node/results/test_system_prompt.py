"""The system prompt that all conversations have reaches `chat` and every export, also in a friend's home."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import gguf
import pytest

from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import load_trained
from model.data.system_prompt import default_prompt
from node.storage.home import Home
from protocol.run.manifest_file import manifest_to_toml
from tests.bootstrap.creation.prepared import pairs, prepare, write_records
from tests.llm_node.cli.runner import done, refused
from tests.model.data.chats import ODD_PROMPT
from tests.model.formats.llama_cpp import llama_server, needs_llama_cpp
from tests.node.homes import left_home
from tests.node.learners.learners import learner_of
from tests.node.runs import tiny_run, write_corpus

pytestmark = pytest.mark.slow

PROMPT = ODD_PROMPT.replace("\r", "")
EXPECTED = f"### System:\n{PROMPT}\n\n### User:\nHi\n\n### Assistant:\n"
MESSAGES = [{"role": "user", "content": "Hi"}]


def write_chats(path: Path, *prompts: str | None) -> Path:
    """The first conversations have these system prompts, and all others have the last of them."""
    systems = [*prompts, *[prompts[-1]] * (60 - len(prompts))]
    records = pairs(60, path.stem)
    return write_records(path, [record | {"system": system} for record, system in zip(records, systems, strict=True)])


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Home:
    """It has only what every peer gets."""
    folder = tmp_path_factory.mktemp("system")
    data = write_chats(folder / "chats.jsonl", PROMPT)
    signed, store = run = tiny_run(folder, data=data, inner__sequence_tokens=128, model__max_sequence_tokens=256)
    return left_home(folder / "home", run, learner_of(signed.manifest, store), num_checkpoints=1)


def test_chat_uses_it_unless_another_is_given(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    tokenizer = load_trained(home, None).tokenizer
    prompts = []

    def generate(model: object, tokens: Sequence[int], **sampling: object) -> Iterator[int]:
        prompts.append(tokenizer.decode(tokens, with_special=True))
        return iter(())

    monkeypatch.setattr("llm_node.results.trained_model.generate", generate)
    done("chat", "Hi", f"--home={home.root}")
    done("chat", "Hi", "--system=Other", f"--home={home.root}")
    assert prompts == [EXPECTED, EXPECTED.replace(PROMPT, "Other")]


def test_the_gguf_file_has_it_and_the_card_shows_it_as_code(home: Home, tmp_path: Path) -> None:
    export_model(load_trained(home, None), tmp_path, ExportOptions(format="gguf"))
    assert (
        default_prompt(gguf.GGUFReader(tmp_path / "model.gguf").fields["tokenizer.chat_template"].contents()) == PROMPT
    )
    assert "\n\n    " + PROMPT.replace("\n", "\n    ") in (tmp_path / "README.md").read_text()


def test_a_possible_secret_in_it_reaches_neither_the_card_nor_the_hub(tmp_path: Path) -> None:
    data = write_chats(tmp_path / "chats.jsonl", "DB_PASS=swordfish")
    signed, store = run = tiny_run(tmp_path, data=data, inner__sequence_tokens=128, model__max_sequence_tokens=256)
    home = left_home(tmp_path / "home", run, learner_of(signed.manifest, store), num_checkpoints=1)
    command = "export", tmp_path / "model", f"--home={home.root}"
    assert "--share-secrets" in refused(*command, "--push-to-hub=me/model")
    done(*command)
    assert "swordfish" in default_prompt(signed.manifest.tokenizer.chat_template)
    assert "swordfish" not in (tmp_path / "model" / "README.md").read_text()
    # The next run gets the prompt from its base, although its own data is harmless.
    harmless = write_chats(tmp_path / "next" / "harmless.jsonl", None)
    made = prepare(tmp_path / "next", harmless, model=str(tmp_path / "model"), overrides={})
    assert made.manifest.data.has_possible_secrets
    assert "--share-secrets" in made.report


def test_transformers_uses_it(home: Home, tmp_path: Path) -> None:
    import transformers

    export_model(load_trained(home, None), tmp_path, ExportOptions())
    tokenizer: Any = transformers.AutoTokenizer.from_pretrained(tmp_path)
    assert tokenizer.apply_chat_template(MESSAGES, add_generation_prompt=True, tokenize=False) == EXPECTED


@needs_llama_cpp
def test_llama_cpp_uses_it(home: Home, tmp_path: Path) -> None:
    export_model(load_trained(home, None), tmp_path, ExportOptions(format="gguf"))
    with llama_server(tmp_path / "model.gguf") as request:
        assert request("/apply-template", messages=MESSAGES)["prompt"] == EXPECTED


def test_plain_text_and_held_out_conversations_need_not_have_it(tmp_path: Path) -> None:
    heldout = str(write_chats(tmp_path / "held.jsonl", "Other"))
    made = prepare(tmp_path, write_chats(tmp_path / "a.jsonl", "S"), write_corpus(tmp_path / "text"), heldout=heldout)
    assert default_prompt(made.manifest.tokenizer.chat_template) == "S"
    assert "it becomes the default in chat and in exported models" in made.report


@pytest.mark.parametrize("sources", [[("T", "S")], [(None, "S")], [("S",), ("T",)]], ids=["other", "none", "sources"])
def test_different_prompts_give_no_default(tmp_path: Path, sources: list[tuple[str | None, ...]]) -> None:
    made = prepare(tmp_path, *(write_chats(tmp_path / f"{n}.jsonl", *prompts) for n, prompts in enumerate(sources)))
    assert not default_prompt(made.manifest.tokenizer.chat_template)
    assert "System prompt" not in made.report


def test_a_run_on_local_data_has_no_default(tmp_path: Path) -> None:
    made = prepare(tmp_path, "local", heldout=str(write_chats(tmp_path / "held.jsonl", "Secret")))
    assert made.manifest.may_have_conversations
    assert "Secret" not in manifest_to_toml(made.manifest)


def test_the_report_says_what_to_do_if_it_is_too_long(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("model.data.system_prompt.MAX_DEFAULT_CHARS", 3)
    made = prepare(tmp_path, write_chats(tmp_path / "a.jsonl", "Long"))
    assert not default_prompt(made.manifest.tokenizer.chat_template)
    assert "too long to become the model's default; give it whenever you use the model" in made.report
