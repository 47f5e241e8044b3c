"""No documented command, option, setting, JSON field or name of the Python API disappears."""

import inspect
import json
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import torch
from pydantic import TypeAdapter

import llm_node
from llm_node.cli.help import option_sections
from llm_node.doctor.finding import Finding
from node.peer.summary import Summary
from node.pipeline.planning.problem import Case
from node.status.document import StatusDocument
from node.status.web import serve_web
from node.storage.home import Home
from protocol.run.sync_methods import OUTER_METHODS
from tests.figures.reference import SETTABLE, choices, command_contexts, join_variables
from tests.llm_node.cli.runner import done
from tests.node.pipeline.planning.cases import case_fields
from tests.node.status.samples import busy_store, full_document

DOCUMENTED = Path(__file__).with_name("documented.json")


def check_names(part: str, names: Iterable[str]) -> None:
    """Fail if `names` lacks one that is recorded for this part of the interface."""
    documented = json.loads(DOCUMENTED.read_text())
    present = set(names)
    if os.environ.get("RECORD_INTERFACE"):
        documented[part] = sorted(present.union(documented.get(part, [])))
        DOCUMENTED.write_text(json.dumps(documented, indent=1, sort_keys=True) + "\n")
    missing = [name for name in documented[part] if name not in present]
    assert not missing, f"Users' programs may need these names of {part!r}: {missing}"


def value_paths(value: Any, prefix: str = "") -> Iterator[str]:
    """The dotted names of all fields in a JSON value. The items of a list have the name of the list."""
    if isinstance(value, list):
        for item in value:
            yield from value_paths(item, prefix)
    elif isinstance(value, dict):
        for key, item in value.items():
            yield prefix + key
            yield from value_paths(item, f"{prefix}{key}.")


def schema_paths(schema: dict[str, Any], definitions: dict[str, Any], prefix: str = "") -> Iterator[str]:
    """The dotted names of all fields in a JSON schema."""
    if "$ref" in schema:
        schema = definitions[schema["$ref"].rpartition("/")[2]]
    for inner in (*schema.get("anyOf", []), schema.get("items"), schema.get("additionalProperties")):
        if isinstance(inner, dict):
            yield from schema_paths(inner, definitions, prefix)
    for key, inner in schema.get("properties", {}).items():
        yield prefix + key
        yield from schema_paths(inner, definitions, f"{prefix}{key}.")


def test_commands_keep_their_options() -> None:
    contexts = command_contexts()
    names = [*contexts]
    for name, context in contexts.items():
        parameters: list[Any] = context.command.params
        options = [option for option in parameters if option.param_type_name == "option" and not option.hidden]
        names += [f"{name} {flag}" for option in options for flag in (*option.opts, *option.secondary_opts)]
        for flags, _ in (row for rows in option_sections(context).values() for row in rows):
            flag, _, values = flags.rpartition(" ")
            names += [f"{name} {flag}={value}" for value in values.split("|") if "|" in values]
        arguments = [argument for argument in parameters if argument.param_type_name == "argument"]
        names += [f"{name} argument {position + 1}" for position in range(len(arguments))]
    check_names("commands", names)


def test_environment_variables_stay() -> None:
    check_names("variables", join_variables())


def test_settings_keep_their_names_and_choices() -> None:
    fields = {
        f"{name}.{key}": field for name, section in SETTABLE.items() for key, field in section.model_fields.items()
    }
    values = [f"{name}={value}" for name, field in fields.items() for value in choices(field)]
    outer = [f"{name}: sync.outer.{key}" for name, method in OUTER_METHODS.items() for key in method.hyperparameters]
    check_names("settings", [*fields, *values, *outer])


def arguments_of(name: str, function: Any) -> Iterator[str]:
    """The function's name, its arguments, and the positions of those that can be given without a keyword."""
    yield name
    for position, argument in enumerate(inspect.signature(function).parameters.values()):
        yield f"{name}({argument.name})"
        if argument.kind == argument.POSITIONAL_OR_KEYWORD:
            yield f"{name}({argument.name} at {position})"


def test_the_python_api_keeps_its_names_and_arguments() -> None:
    swarm = llm_node.Swarm("link", torch.nn.Linear(1, 1))
    names = [*llm_node.__all__, *(f"Swarm.{name}" for name in dir(swarm) if not name.startswith("_"))]
    functions = {name: getattr(llm_node, name) for name in ("Swarm", "Host", "create_run")}
    functions |= {"Swarm.step": swarm.step, "Swarm.sampler": swarm.sampler}
    check_names("Python API", [*names, *(found for item in functions.items() for found in arguments_of(*item))])


@pytest.mark.slow
def test_the_callbacks_keep_their_arguments() -> None:
    names: list[str] = []
    for name in ("SwarmCallback", "LightningCallback"):
        callback = getattr(llm_node, name)
        names += [
            *arguments_of(name, callback.__init__),
            *(f"{name}.{key}" for key in ("close", "swarm") if hasattr(callback("link"), key)),
        ]
    check_names("callbacks", names)


@pytest.mark.parametrize(
    ("part", "document"),
    [("status --json", StatusDocument), ("doctor --json", Finding), ("event summary", Summary), ("plan's case", Case)],
)
def test_json_documents_keep_their_fields(part: str, document: Any) -> None:
    schema = TypeAdapter(document).json_schema(mode="serialization")
    check_names(part, schema_paths(schema, schema.get("$defs", {})))


@pytest.mark.net
@pytest.mark.asyncio
async def test_the_status_page_keeps_its_addresses_columns_and_metrics() -> None:
    document = full_document(busy_store())
    texts = {}
    async with (
        serve_web("127.0.0.1", 0, lambda: document) as url,
        aiohttp.ClientSession(raise_for_status=True) as session,
    ):
        for path in ("api/v1/status", "api/v1/curve.csv", "metrics"):
            async with session.get(f"{url.rstrip('/')}/{path}") as response:
                texts[path] = await response.text()
    check_names("/api/v1/status", json.loads(texts["api/v1/status"]))
    check_names("/api/v1/curve.csv", texts["api/v1/curve.csv"].splitlines()[0].split(","))
    check_names("/metrics", re.findall(r"^# TYPE (\w+)", texts["metrics"], re.MULTILINE))


@pytest.mark.slow
def test_estimate_keeps_its_fields() -> None:
    check_names("estimate --json", value_paths(json.loads(done("estimate", "--model=10m", "--json"))))


def test_plan_keeps_its_fields(tmp_path: Path) -> None:
    (case := tmp_path / "case.json").write_text(json.dumps(case_fields(1)))
    check_names("plan --json", value_paths(json.loads(done("plan", case, "--seconds=0.1", "--json"))))


@pytest.mark.slow
def test_evaluate_keeps_its_fields(chat_home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "llm_node.results.forgetting.MIN_PARAMETERS", 0
    )  # so that the tiny model gets general questions
    (data := tmp_path / "unknown.jsonl").write_text(json.dumps({"question": "Zebra c", "answer": "No."}))
    output = done("evaluate", f"--home={chat_home.root}", f"--data={data}", "--json")
    check_names("evaluate --json", value_paths(json.loads(output)))
