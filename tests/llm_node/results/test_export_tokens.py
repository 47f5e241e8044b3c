"""`transformers` prompts an export with the tokens, the template and the decoding with which llm-node has scored it."""

import json
from contextlib import closing
from pathlib import Path
from typing import Any

import gguf
import pytest
import tokenizers

from llm_node.results.asking import Query, ask
from llm_node.results.export import export_model
from llm_node.results.export_check import export_and_check
from llm_node.results.export_options import ExportOptions
from llm_node.results.loader_check import as_loaded
from llm_node.results.trained_model import TrainedModel
from model.formats.pretrained_tokenizer import read_tokenizer
from tests.bootstrap.creation.prepared import write_records
from tests.llm_node.results.exports import started, with_template
from tests.model.architectures.wrapped.families import change_config
from tests.model.formats.odd_tokenizers import NAMED, TOOLS, publish_odd, random_texts, their_tokenizer
from tests.model.formats.reference_models import in_transformers

MESSAGES = [{"role": "user", "content": "Hi\n\n1. a"}, {"role": "assistant", "content": "no"}] * 2
SAMPLING = {"eos_token_id": 1, "do_sample": True, "temperature": 0.7, "top_k": 20, "repetition_penalty": 1.5}
REBUILT = ["token only in the settings", "class of Llama 2", "class of GPT-2"]


def tuned(folder: Path, base: Path, **fields: Any) -> TrainedModel:
    """A run with adapters on short conversations, each of which also has these fields."""
    records = [{"prompt": f"Bee {number}\n\n1.", "completion": "no", **fields} for number in range(120)]
    data = [str(write_records(folder / "chats.jsonl", records))]
    return started(folder, model=str(base), rank=2, noise=0.1, data=data, settings={"inner.sequence_tokens": 64})


def stored_run(folder: Path, base: Path, monkeypatch: pytest.MonkeyPatch) -> TrainedModel:
    """A run of a version that read only tokenizer.json."""
    old = read_tokenizer(base)._replace(data=(base / "tokenizer.json").read_bytes())
    with monkeypatch.context() as patch:
        patch.setattr("bootstrap.creation.new_run.read_tokenizer", lambda *_, **__: old)
        return tuned(folder, base)


def warnings_of(trained: TrainedModel, folder: Path, **options: Any) -> list[str]:
    lines: list[str] = []
    export_and_check(trained, folder, ExportOptions(**options), say=lines.append)
    return [line for line in lines if line.startswith("warning")]


def prompts(trained: TrainedModel, folder: Path, tools: object = None) -> tuple[list[int], list[int]]:
    """Ours, and that of `transformers` for the model in the folder."""
    theirs = their_tokenizer(folder).apply_chat_template(MESSAGES[:3], tools=tools, add_generation_prompt=True)
    with closing(trained.prompter()) as prompter:
        return prompter.prompt(MESSAGES[:3], tools=tools), theirs["input_ids"]


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("kind", REBUILT)
def test_a_new_run_and_its_export_have_the_tokens_of_the_base(tmp_path: Path, kind: str) -> None:
    base = publish_odd(tmp_path / "base", kind)
    trained = tuned(tmp_path, base)
    out = tmp_path / "out"
    assert not warnings_of(trained, out)
    for folder in (base, out):
        ours, theirs = prompts(trained, folder)
        assert ours == theirs
    assert (out / "tokenizer_config.json").read_bytes() == (base / "tokenizer_config.json").read_bytes()


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("adapter", [False, True])
@pytest.mark.parametrize("kind", REBUILT)
def test_the_export_of_a_stored_run_has_the_tokens_that_it_was_trained_with(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, adapter: bool
) -> None:
    base = publish_odd(tmp_path / "base", kind)
    trained = stored_run(tmp_path, base, monkeypatch)
    out = tmp_path / "out"
    assert not warnings_of(trained, out, adapter=adapter)
    pretrained, exported = their_tokenizer(base), their_tokenizer(out)
    texts = random_texts(pretrained.get_added_vocab())
    stored = tokenizers.Tokenizer.from_file(str(base / "tokenizer.json"))
    assert exported(texts)["input_ids"] == [stored.encode(text).ids for text in texts] != pretrained(texts)["input_ids"]
    assert exported.special_tokens_map == pretrained.special_tokens_map
    ours, theirs = prompts(trained, out)
    assert ours == theirs


@pytest.mark.slow
def test_adapters_are_trained_further_with_their_own_tokens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = stored_run(tmp_path, publish_odd(tmp_path / "base", "class of Llama 2"), monkeypatch)
    export_model(first, tmp_path / "adapters", ExportOptions(adapter=True))
    (tmp_path / "second").mkdir()
    ours, theirs = prompts(tuned(tmp_path / "second", tmp_path / "adapters"), tmp_path / "adapters")
    assert ours == theirs != prompts(first, tmp_path / "base")[1]


@pytest.mark.slow
@pytest.mark.parametrize("is_stored", [False, True])
def test_no_export_appends_an_end_token_to_a_prompt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_stored: bool
) -> None:
    base = publish_odd(tmp_path / "base", "appended end token")
    trained = stored_run(tmp_path, base, monkeypatch) if is_stored else started(tmp_path, model=str(base))
    *prompt, end = their_tokenizer(base).encode("The swarm")
    assert end == trained.tokenizer.eot_id
    assert not warnings_of(trained, tmp_path / "out")
    assert trained.tokenizer.encode("The swarm") == their_tokenizer(tmp_path / "out").encode("The swarm") == prompt
    assert trained.tokenizer.encode_many(["The swarm"]) == [prompt + [end] * is_stored], "its shards stay the same"
    export_model(trained, tmp_path / "gguf", ExportOptions(format="gguf"))
    fields = gguf.GGUFReader(tmp_path / "gguf" / "model.gguf").fields
    assert [fields[f"tokenizer.ggml.add_{kind}_token"].contents() for kind in ("bos", "eos")] == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize("system", [{}, {"system": "Hum."}])
def test_an_export_has_all_named_templates(tmp_path: Path, system: dict[str, str]) -> None:
    base = publish_odd(tmp_path / "base", "named templates")
    trained = tuned(tmp_path, base, **system)
    out = tmp_path / "out"
    assert not warnings_of(trained, out)
    pretrained, exported = their_tokenizer(base), their_tokenizer(out)
    first = [{"role": "system", "content": text} for text in system.values()]
    choices: list[dict[str, Any]] = [{}, {"tools": TOOLS}, {"tools": []}, {"chat_template": "tool_use"}]
    for options in choices:
        expected = pretrained.apply_chat_template([*first, *MESSAGES], tokenize=False, **options)
        assert exported.apply_chat_template(MESSAGES, tokenize=False, **options) == expected
    assert exported.chat_template["rag"] == NAMED["rag"]
    ours, theirs = prompts(trained, out, TOOLS)
    assert ours == theirs
    assert read_tokenizer(out).chat_template.endswith(trained.manifest.tokenizer.chat_template), "it does not grow"


@pytest.fixture(scope="module")
def sampling(tmp_path_factory: pytest.TempPathFactory) -> TrainedModel:
    """Its base samples by default."""
    folder = tmp_path_factory.mktemp("sampling")
    base = publish_odd(folder / "base", "class of GPT-2")
    (base / "generation_config.json").write_text(json.dumps(SAMPLING))
    return tuned(folder, base)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("adapter", [False, True])
def test_the_defaults_of_an_export_give_the_answer_that_is_scored(
    sampling: TrainedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, adapter: bool
) -> None:
    export_model(sampling, tmp_path, ExportOptions(adapter=adapter))
    card = (tmp_path / "README.md").read_text()
    assert "`do_sample=True, temperature=0.7, top_k=20, repetition_penalty=1.5`" in card
    monkeypatch.chdir(tmp_path)
    variables: dict[str, Any] = {"print": lambda _: None}
    exec(card.partition("```python")[2].partition("```")[0], variables)
    prompt = variables["inputs"]["input_ids"][0].tolist()
    written = variables["model"].generate(**variables["inputs"])[0, len(prompt) :]
    assert len(written) > 20, "the default limit of transformers"
    query = Query(prompt=prompt, answer_tokens=len(written), reasoning_tokens=0)
    with closing(sampling.prompter()) as prompter:
        ask(sampling, prompter, [query])
    assert query.answer.removesuffix(" …") == variables["tokenizer"].decode(written, skip_special_tokens=True).strip()
    assert variables["model"].generation_config.eos_token_id == sorted(sampling.end_ids)


def test_ollama_and_llama_cpp_are_told_to_decode_greedily(sampling: TrainedModel, tmp_path: Path) -> None:
    export_model(sampling, tmp_path, ExportOptions(format="gguf"))
    text = (tmp_path / "Modelfile").read_text()
    assert "PARAMETER temperature 0\n" in text
    assert "repeat_penalty 1.5" not in text
    assert "llama-cli -m model.gguf --temp 0\n" in (tmp_path / "README.md").read_text()


def test_a_model_of_plain_text_keeps_the_sampling_of_its_base(sampling: TrainedModel, tmp_path: Path) -> None:
    export_model(with_template(sampling, ""), tmp_path, ExportOptions())
    assert in_transformers(tmp_path).generation_config.do_sample


@pytest.mark.parametrize(
    ("file", "change", "warning"),
    [
        ("tokenizer_config.json", {"additional_special_tokens": ["Bee"]}, "other tokens"),
        ("tokenizer_config.json", {"chat_template": "{{ messages[0].content }}"}, "other prompts"),
        ("generation_config.json", {"repetition_penalty": 1.1}, "transformers uses repetition_penalty"),
    ],
)
def test_the_check_sees_what_transformers_reads_differently(
    sampling: TrainedModel, tmp_path: Path, file: str, change: dict[str, Any], warning: str
) -> None:
    export_model(sampling, tmp_path, ExportOptions())
    (tmp_path / file).write_text(json.dumps(json.loads((tmp_path / file).read_text()) | change))
    exported, (found,) = as_loaded(sampling, tmp_path)
    assert warning in found
    ours, theirs = prompts(exported, tmp_path)
    assert ours == theirs


@pytest.mark.slow
def test_a_class_that_transformers_enforces_is_reported_with_a_remedy_that_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from transformers import PreTrainedTokenizerFast

    stored = stored_run(tmp_path, publish_odd(tmp_path / "base", "class of Llama 2"), monkeypatch)
    export_model(stored, out := tmp_path / "out", ExportOptions())
    change_config(out, model_type="qwen2")
    (warning,) = as_loaded(stored, out)[1]
    assert "PreTrainedTokenizerFast" in warning
    texts = random_texts([])
    assert PreTrainedTokenizerFast.from_pretrained(out)(texts)["input_ids"] == stored.tokenizer.encode_many(texts)
