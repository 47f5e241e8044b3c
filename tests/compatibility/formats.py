"""Describes what all nodes of a run must agree on. record.py keeps these descriptions, and the tests compare with them."""

import importlib
import json
import re
from dataclasses import asdict
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from averaging.matchmaking.pairing import priority, speed_gap
from averaging.rule.replica import slice_spans
from model.architectures.initial_weights import initial_sha256
from model.architectures.transformer import stage_layers
from node.learners.pipeline.planning.plan_book import plan_number, planners
from node.limits.settings import Limits
from node.status.document import StatusDocument
from protocol.discovery.directory import bucket_key, bucket_to_visit, speed_groups_of
from protocol.identity import RunId
from protocol.run.manifest import Manifest, PipelineSpec
from protocol.run.work_units import WorkUnits
from protocol.wire.messages import Message
from tests.protocol import samples

ROOT = Path(__file__).parents[2]
_PACKAGES = ("averaging", "bootstrap", "llm_node", "node", "protocol")
_PROSE = ("title", "description")
_NAMES_OF_1_0 = {"mean_tokens": "lot_tokens"}

Schemas = dict[str, dict[str, Any]]
"""By `Class.field`: the field's JSON schema, with its type, limits and default."""


def _sources() -> dict[Path, str]:
    return {path: path.read_text() for package in _PACKAGES for path in (ROOT / package).rglob("*.py")}


def stream_names() -> list[str]:
    """The names of all streams."""
    return sorted({name for text in _sources().values() for name in re.findall(r'"(/llm-node/[a-z-]+/\d+)"', text)})


def message_schemas() -> Schemas:
    """The fields of all messages, of the status document and of the owner's limits."""
    models: set[type[BaseModel]] = {StatusDocument, Limits}
    for path, text in _sources().items():
        if names := re.findall(r"^class (\w+)\((?:Message|_Signed)\b", text, re.MULTILINE):
            module = importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
            models |= {model for name in names if issubclass(model := getattr(module, name), Message)}
    return {name: field for model in models for name, field in schemas_of(model).items()}


def schemas_of(model: type[BaseModel]) -> Schemas:
    """The fields of a model and of the models in it. Tuples count as one field."""
    schema = model.model_json_schema()
    found: Schemas = {}
    for name, each in (schema.pop("$defs", {}) | {model.__name__: schema}).items():
        if each.get("type") != "object":
            found[f"{name}.*"] = _plain(each)
        for key, field in each.get("properties", {}).items():
            found[f"{name}.{key}"] = _plain(field) | ({"required": True} if key in each.get("required", []) else {})
    return found


def _plain(schema: Any) -> Any:
    """A schema without its prose. A default that is a model is left out, because its fields are listed themselves."""
    if isinstance(schema, list):
        return [*map(_plain, schema)]
    if not isinstance(schema, dict):
        return schema
    kept = {key: each for key, each in schema.items() if key not in _PROSE}
    return {key: _plain(each) for key, each in kept.items() if not (key == "default" and isinstance(each, dict))}


def manifest_defaults() -> dict[str, Any]:
    """The default of each field of the manifest that has one."""
    return {name: field["default"] for name, field in schemas_of(Manifest).items() if "default" in field}


def shared_rules() -> dict[str, Any]:
    """Results of the rules that no message contains, but that all nodes must compute alike."""
    run = RunId(samples.RUN)
    peers = [samples.identity(number).peer_id for number in range(6)]
    splits = [PipelineSpec(stages=stages) for stages in (2, 3, 4, 8, 12)]
    rules = {
        "bucket": bucket_key(run, 9, bucket_to_visit(run, 5, peers[0])),
        "speed groups": speed_groups_of(samples.record(samples.identity(1), tokens_per_s=3000.0)),
        "pairing": [f"{priority(run.encode(), 5, peers[0], peers[1]):x}", speed_gap(100.0, 3000.0)],
        "planners": [peers.index(peer) for peer in planners(peers, run=run, number=plan_number(100))],
        "layers of stages": [len(layers) for layers in stage_layers(22, 4)],
        "paths": [[split.path_length, split.fixed_stages] for split in splits],
        "initial weights": initial_sha256(samples.manifest().decoder, 5),
    }
    return dict(json.loads(json.dumps(rules)))


def meaning_of(manifest: Manifest) -> Any:
    """What all peers compute from a manifest, in types that JSON can represent. Constants of the code go into it too."""
    spans = slice_spans(manifest.num_trained_per_peer, manifest.num_slices)
    meaning = {
        "run": manifest.run_id,
        "num_trained": manifest.num_trained,
        "num_slices": manifest.num_slices,
        "last_slice": [spans[-1].start, spans[-1].stop],
        "num_partners": manifest.num_partners,
        "exchange_rounds": manifest.exchange_rounds,
        "path_length": manifest.pipeline.path_length,
        "lots": {_NAMES_OF_1_0.get(name, name): each for name, each in asdict(WorkUnits.of_run(manifest)).items()},
    }
    return json.loads(json.dumps(meaning))
