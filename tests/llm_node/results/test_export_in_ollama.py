"""In Ollama, an exported model gets the prompts of training, and its answers are understood.

Ollama imports the model, and passes each chat request to llama.cpp's server. conda-forge has no version that does the
second part. So the import is tested with the real Ollama, and the requests are sent straight to the real llama.cpp.
"""

import json
import subprocess
from collections.abc import Iterator
from contextlib import closing
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import TrainedModel
from model.data.chat_template import ChatTemplate
from model.data.reasoning import with_default_thinking
from model.data.system_prompt import with_default_prompt
from tests.families.publishing import publish_chat_model, published_template
from tests.families.table import FAMILIES
from tests.llm_node.results.exports import started, with_template
from tests.model.architectures.wrapped.families import trials_in_this_process
from tests.model.data.chats import CHAT_ML, SIMPLE, conversation
from tests.model.formats.llama_cpp import llama_server, needs_llama_cpp
from tests.model.formats.ollama import OllamaClient, needs_ollama, ollama_server

pytestmark = pytest.mark.slow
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
    {"name": "now", "description": "", "parameters": {"type": "object", "properties": {}, "required": []}},
]
TOOLS = [{"type": "function", "function": function} for function in FUNCTIONS]
RAIN = {"function": {"name": "rain", "arguments": {"days": [1, 2.5, None, {"x": True}], "town": ODD}}}
NOW = {"function": {"name": "now", "arguments": {}}}
SYSTEM = {"role": "system", "content": "Be brief.\n"}
USER = {"role": "user", "content": f" {ODD}\n"}
ANSWER = {"role": "assistant", "content": "Yes."}
CALL = {"role": "assistant", "content": "", "tool_calls": [RAIN]}
RESULT = {"role": "tool", "content": ODD}
CHATS: list[list[Any]] = [
    [USER],
    [SYSTEM, USER, ANSWER, USER, ANSWER, USER],
    [SYSTEM, ANSWER, USER, ANSWER, SYSTEM, USER],
    [USER, ANSWER, RESULT],
]
TOOL_CHATS: list[list[Any]] = [
    [USER],
    [SYSTEM, USER, CALL, RESULT, ANSWER, USER, CALL, RESULT],
    [USER, ANSWER | {"tool_calls": [NOW, RAIN]}, RESULT, RESULT, CALL, RESULT],
]
COMMON_CHAT_ML = (
    "{% for message in messages %}{{ '<|im_start|>' + message['role'] + '\n' + message['content'] + '<|im_end|>\n' }}"
    "{% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)
OWN_TEMPLATES = {
    "simple": SIMPLE,
    "indented": SIMPLE.replace("tools | tojson", "tools | tojson(indent=2)"),
    "dated": "{{ strftime_now('%F %y %m %-d %B') }}\u00a0" + CHAT_ML,
    "with a system prompt": with_default_prompt(SIMPLE, f'{ODD}>"""{{{{ .Prompt }}}}\r\nFROM x') or "",
}


def template_named(name: str) -> str:
    return OWN_TEMPLATES.get(name) or '{% set bos_token = "<s>" %}\n' + published_template(name)


@pytest.fixture(scope="module")
def ollama(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OllamaClient]:
    with ollama_server(tmp_path_factory.mktemp("ollama")) as client:
        yield client


@pytest.fixture(scope="module")
def preset(tmp_path_factory: pytest.TempPathFactory) -> TrainedModel:
    settings = {"model.vocab_size": 512, "inner.sequence_tokens": 384}
    return started(tmp_path_factory.mktemp("run"), model="1m", settings=settings)


def export(trained: TrainedModel, source: str, folder: Path) -> list[str]:
    warnings: list[str] = []
    export_model(with_template(trained, source), folder, ExportOptions(format="gguf"), warn=warnings.append)
    return warnings


def create(ollama: OllamaClient, trained: TrainedModel, source: str, folder: Path) -> list[str]:
    warnings = export(trained, source, folder)
    ollama.create(folder / "Modelfile")
    return warnings


def for_llama_cpp(message: dict[str, Any]) -> dict[str, Any]:
    """The arguments of tool calls are JSON in a string."""
    calls = [
        {"type": "function", "function": call["function"] | {"arguments": json.dumps(call["function"]["arguments"])}}
        for call in message.get("tool_calls", ())
    ]
    return message | {"tool_calls": calls} if calls else message


@needs_ollama
def test_ollama_keeps_the_template_of_the_file(ollama: OllamaClient, preset: TrainedModel, tmp_path: Path) -> None:
    def has_own_template() -> bool:
        ollama.create(tmp_path / "Modelfile")
        manifest = next(Path(ollama.environment["HOME"]).glob(".ollama/models/manifests/**/test/latest"))
        return "image.template" in manifest.read_text()

    assert not export(preset, COMMON_CHAT_ML, tmp_path)
    assert not has_own_template()
    with mock.patch("model.formats.modelfile._NO_MATCH", ""):
        export(preset, COMMON_CHAT_ML, tmp_path)
    assert has_own_template(), "Ollama no longer replaces this template, so the comment may be unnecessary"


@needs_llama_cpp
@pytest.mark.parametrize("name", [*OWN_TEMPLATES, "qwen2_5", "qwen3", "llama3_2", "gemma3"])
def test_prompts_are_those_of_training(preset: TrainedModel, tmp_path: Path, name: str) -> None:
    source = template_named(name)
    assert not export(preset, source, tmp_path)
    with closing(ChatTemplate(source)) as template, llama_server(tmp_path / "model.gguf") as request:
        assert template.prompt([USER])
        for chats, tools in ((CHATS, []), (TOOL_CHATS * ("tools" in source), TOOLS)):
            for messages in chats:
                if expected := template.render(messages, tools=tools or None, is_prompt=True):
                    found = request("/apply-template", messages=[*map(for_llama_cpp, messages)], tools=tools)
                    assert found == {"prompt": expected}


@needs_llama_cpp
def test_a_file_from_llama_quantize_answers_at_the_openai_endpoint_with_the_prompt_of_training(
    preset: TrainedModel, tmp_path: Path
) -> None:
    """docs/guides/ollama.md gives these steps."""
    export(preset, COMMON_CHAT_ML, tmp_path)
    subprocess.run(["llama-quantize", "model.gguf", "q4.gguf", "q4_k_m"], cwd=tmp_path, capture_output=True, check=True)
    with closing(ChatTemplate(COMMON_CHAT_ML)) as template, llama_server(tmp_path / "q4.gguf") as request:
        assert request("/apply-template", messages=[USER]) == {"prompt": template.prompt([USER])}
        answer = request("/v1/chat/completions", messages=[USER], temperature=0, max_tokens=1)
    assert answer["usage"]["completion_tokens"] == 1


@needs_ollama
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


@needs_llama_cpp
def test_a_trained_answer_arrives_as_text_and_tool_calls(preset: TrainedModel, tmp_path: Path) -> None:
    schemas = {"now": {"type": "object"}, "rain": {"type": "object", "properties": {"x": {"type": "integer"}}}}
    functions = [{"name": name, "description": "", "parameters": schema} for name, schema in schemas.items()]
    tools = [{"type": "function", "function": function} for function in functions]
    calls = [NOW, {"function": {"name": "rain", "arguments": {"x": 1}}}]
    messages = conversation("Hi", ANSWER | {"content": "Wait.", "tool_calls": calls}).messages
    with closing(ChatTemplate(SIMPLE)) as template:
        texts = [template.render(messages[:1], tools=tools, is_prompt=True), template.render(messages, tools=tools)]
    (prompt, _), (tokens, _) = preset.tokenizer.encode_conversations([text or "" for text in texts])
    trained = replace(preset, model=deepcopy(preset.model))
    optimizer = torch.optim.AdamW(trained.model.requires_grad_().parameters(), lr=2e-3)
    for _ in range(80):
        optimizer.zero_grad()
        trained.model.loss(torch.tensor([tokens])).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    export(trained, SIMPLE, tmp_path)
    with llama_server(tmp_path / "model.gguf") as request:
        reply = request("/v1/chat/completions", messages=messages[:1], tools=tools, temperature=0, max_tokens=200)
    (choice,) = reply["choices"]
    assert (reply["usage"]["prompt_tokens"], choice["finish_reason"]) == (len(prompt), "tool_calls"), reply
    assert choice["message"]["content"] == "Wait."
    found = [call["function"] for call in choice["message"]["tool_calls"]]
    assert [(call["name"], json.loads(call["arguments"])) for call in found] == [("now", {}), ("rain", {"x": 1})]
