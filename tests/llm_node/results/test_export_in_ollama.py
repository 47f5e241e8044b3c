"""The real Ollama gives an exported model the prompts of training, and understands its answers."""

from collections.abc import Iterator
from contextlib import closing
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import TrainedModel
from model.data.chat_template import ChatTemplate
from model.data.reasoning import with_default_thinking
from model.data.system_prompt import with_default_prompt
from model.data.tokenizer import Tokenizer, train_tokenizer
from tests.families.publishing import publish_chat_model, published_template
from tests.families.table import FAMILIES
from tests.llm_node.results.exports import started, with_template
from tests.model.architectures.wrapped.families import trials_in_this_process
from tests.model.data.chats import CHAT_ML, SIMPLE, conversation
from tests.model.formats.ollama import OllamaClient, needs_ollama, ollama_server
from tests.model.shapes import HINDI

pytestmark = [needs_ollama, pytest.mark.slow]
ODD = 'a<b & "c", {d}: [] é漢🙂 \\u003c\n\\'
PROPERTIES = {
    "town": {"type": "string", "description": ODD, "enum": ["Oslo", "Rome"]},
    "days": {"type": "array", "items": {"type": "integer"}},
}
FUNCTIONS = [
    {
        "name": "rain",
        "description": ODD,
        "parameters": {"type": "object", "properties": PROPERTIES, "required": ["town"]},
    },
    {"name": "now", "parameters": {"type": "object", "properties": {}, "required": []}},
]
TOOLS = [{"type": "function", "function": function} for function in FUNCTIONS]
RAIN = {"function": {"name": "rain", "arguments": {"days": [1, 2.5, None, {"x": True}], "town": ODD}}}
NOW = {"function": {"name": "now", "arguments": {}}}
SYSTEM = {"role": "system", "content": "Be brief.\n"}
USER = {"role": "user", "content": f" {ODD}\n"}
ANSWER = {"role": "assistant", "content": "Yes."}
CALL = {"role": "assistant", "content": "", "tool_calls": [RAIN]}
RESULT = {"role": "tool", "content": ODD}
THOUGHT = {"thinking": "Hm.", "reasoning_content": "Hm."}
CHATS: list[list[Any]] = [
    [USER],
    [SYSTEM, USER, ANSWER | THOUGHT, USER, ANSWER, USER],
    [SYSTEM, ANSWER, USER, ANSWER, SYSTEM, USER],
    [USER, ANSWER, RESULT],
]
TOOL_CHATS: list[list[Any]] = [
    [USER],
    [SYSTEM, USER, CALL | THOUGHT, RESULT, ANSWER, USER, CALL | THOUGHT, RESULT],
    [USER, ANSWER | {"tool_calls": [NOW, RAIN]}, RESULT, RESULT, CALL, RESULT],
]
OWN_TEMPLATES = {
    "simple": SIMPLE,
    "indented": SIMPLE.replace("tools | tojson", "tools | tojson(indent=2)"),
    "dated": "{{ strftime_now('%F %y %m %-d %B') }}\u00a0" + CHAT_ML,
    "with a system prompt": with_default_prompt(SIMPLE, f'{ODD}"""{{{{ .Prompt }}}}\r\nFROM x') or "",
}


def template_named(name: str) -> str:
    return OWN_TEMPLATES.get(name) or published_template(name)


@pytest.fixture(scope="module")
def ollama(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OllamaClient]:
    with ollama_server(tmp_path_factory.mktemp("ollama")) as client:
        yield client


@pytest.fixture(scope="module")
def preset(tmp_path_factory: pytest.TempPathFactory) -> TrainedModel:
    settings = {"model.vocab_size": 512, "inner.sequence_tokens": 256}
    return started(tmp_path_factory.mktemp("run"), model="1m", settings=settings)


def create(ollama: OllamaClient, trained: TrainedModel, source: str, folder: Path) -> list[str]:
    warnings: list[str] = []
    export_model(with_template(trained, source), folder, ExportOptions(format="gguf"), warn=warnings.append)
    ollama.create(folder / "Modelfile")
    return warnings


@pytest.mark.parametrize("name", [*OWN_TEMPLATES, "qwen2_5", "qwen3", "llama3_2", "gemma3"])
def test_prompts_are_those_of_training(ollama: OllamaClient, preset: TrainedModel, tmp_path: Path, name: str) -> None:
    source = template_named(name)
    has_tools = "tools" in source
    assert ["schema keywords" in line for line in create(ollama, preset, source, tmp_path)] == [True] * has_tools
    with closing(ChatTemplate(source)) as template:
        assert template.prompt([USER])
        for chats, tools in ((CHATS, None), (TOOL_CHATS * has_tools, TOOLS)):
            for messages in chats:
                if expected := template.render(messages, tools=tools, is_prompt=True):
                    assert ollama.prompt(messages, tools=tools) == expected
    assert ollama.prompt([USER, ANSWER]).endswith("Yes.")
    assert ollama.prompt([USER], think=False).endswith("</think>\n\n") == (name == "qwen3")


def test_gemma4_gets_the_built_in_renderer_that_writes_the_prompts_of_training(
    ollama: OllamaClient, tmp_path: Path
) -> None:
    with trials_in_this_process():
        trained = started(
            tmp_path, model=str(publish_chat_model(tmp_path / "base", FAMILIES["gemma4_moe"], texts=[ODD]))
        )
    small, large = ('{% set bos_token = "<bos>" %}' + published_template(name) for name in ("gemma4_v5", "gemma4_v10"))
    with_system = with_default_prompt(large, 'Say "yes".\nFROM x') or ""
    for source in (small, large, with_default_thinking(small, is_on=True), with_system):
        assert not create(ollama, trained, source, tmp_path / "out")
        with closing(ChatTemplate(source)) as template:
            for messages in ([USER], [SYSTEM, USER, ANSWER, USER]):
                assert ollama.prompt(messages) == template.prompt(messages)
            ((tokens, _),) = trained.tokenizer.encode_conversations([template.prompt([USER]) or ""])
        assert ollama.chat([USER], options={"num_thread": 1, "num_predict": 1})["prompt_eval_count"] == len(tokens)
    assert "always uses Gemma 4's own chat format" in create(ollama, trained, SIMPLE, tmp_path / "out")[0]


def test_a_trained_answer_arrives_as_reasoning_text_and_tool_calls(
    ollama: OllamaClient, preset: TrainedModel, tmp_path: Path
) -> None:
    source = SIMPLE + "{# <think> #}"
    tools = [{"type": "function", "function": {"name": name}} for name in ("now", "rain")]
    calls = [NOW, {"function": {"name": "rain", "arguments": {"x": 1}}}]
    messages = conversation("Hi", ANSWER | {"content": "<think>Hm.</think>Wait.", "tool_calls": calls}).messages
    with closing(ChatTemplate(source)) as template:
        texts = [template.render(messages[:1], tools=tools, is_prompt=True), template.render(messages, tools=tools)]
    (prompt, _), (tokens, _) = preset.tokenizer.encode_conversations([text or "" for text in texts])
    trained = replace(preset, model=deepcopy(preset.model))
    optimizer = torch.optim.AdamW(trained.model.requires_grad_().parameters(), lr=2e-3)
    for _ in range(120):
        optimizer.zero_grad()
        trained.model.loss(torch.tensor([tokens])).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    create(ollama, trained, source, tmp_path)
    reply = ollama.chat(messages[:1], tools=tools)
    assert (reply["prompt_eval_count"], reply["done_reason"]) == (len(prompt), "stop")
    assert (reply["message"]["thinking"], reply["message"]["content"]) == ("Hm.", "Wait.")
    functions = [call["function"] for call in reply["message"]["tool_calls"]]
    assert [(function["name"], function["arguments"]) for function in functions] == [("now", {}), ("rain", {"x": 1})]


@pytest.mark.parametrize("text", [HINDI, "We ❤️ naïve words"], ids=["marks", "no marks"])
def test_the_export_warns_if_ollama_splits_words_differently(
    ollama: OllamaClient, preset: TrainedModel, tmp_path: Path, text: str
) -> None:
    data = train_tokenizer([text], 512)
    warnings = create(ollama, replace(preset, tokenizer_json=data), SIMPLE, tmp_path)
    messages = [{"role": "user", "content": text}]
    theirs = ollama.chat(messages, options={"num_thread": 1, "num_predict": 1})["prompt_eval_count"]
    differs = theirs != len(Tokenizer(data).encode(ollama.prompt(messages)))
    assert any("combining marks" in line for line in warnings) == differs == (text == HINDI)
