"""Tiny runs with real text, a real tokenizer, and a model that trains a step in milliseconds."""

import inspect
import json
import shlex
import textwrap
from pathlib import Path
from typing import Any

from bootstrap.creation.new_run import make_run
from bootstrap.creation.run_request import RunRequest
from protocol.blobs.store import BlobStore
from protocol.run.kinds import manifest_from_fields
from protocol.run.signed_manifest import SignedManifest
from protocol.run.sizes import UPLINK_FRACTION, exchange_plan, num_trained_per_peer
from tests.model.shapes import spelled
from tests.protocol.samples import ORGANISER

Run = tuple[SignedManifest, BlobStore]
"""A signed manifest, and a store with the run's blobs."""

TINY: dict[str, Any] = {
    "model.vocab_size": 300,
    "model.hidden_size": 32,
    "model.intermediate_size": 64,
    "model.num_layers": 1,
    "model.num_heads": 2,
    "model.num_kv_heads": 1,
    "model.max_sequence_tokens": 64,
    "model.tie_embeddings": True,
    "inner.sequence_tokens": 16,
    "inner.optimizer": "adamw",  # needs less time than muon for such small matrices
    "inner.lr": 0.01,
    "inner.warmup_steps": 3,
    "inner.step_sequences": 4,
    "sync.total_s": 18,
    "sync.planned_round_s": 3.0,
    "sync.min_round_s": 0.0,
    "sync.snapshot_interval_s": 6.0,
}
FOR_CHATS: dict[str, Any] = {"inner.sequence_tokens": 64}
"""Sequences into which the conversations of `write_conversations` fit."""


def write_corpus(folder: Path) -> Path:
    """Fill a folder with a few dozen text files: chunks of Python sources."""
    folder.mkdir(parents=True, exist_ok=True)
    for module in (shlex, textwrap, inspect):
        source = inspect.getsource(module)
        for start in range(0, min(len(source), 60_000), 3000):
            (folder / f"{module.__name__}-{start:06}.txt").write_text(source[start : start + 3000])
    return folder


def write_conversations(path: Path, *, num: int = 300) -> Path:
    """Write conversations in OpenAI's format. Only "Fine." should be learnt, not the code word and not "Wrong."."""
    lines = []
    for number in range(num):
        turns = [
            ("user", f"Zebra {spelled(number)}"),
            ("assistant", "Wrong."),
            ("user", "Again"),
            ("assistant", "Fine."),
        ]
        messages: list[dict[str, Any]] = [{"role": role, "content": text} for role, text in turns]
        messages[1]["weight"] = 0
        if number % 2:
            del messages[1:3]
        lines.append(json.dumps({"messages": messages}) + "\n")
    path.write_text("".join(lines))
    return path


def with_settings(old: dict[str, Any], **settings: Any) -> dict[str, Any]:
    """`old` with other settings, whose names have `__` instead of the dot: `sync__partners=2`.

    Most tests have rounds of one length, and count them. So they can give `sync__round_s`, `sync__total_rounds` and
    `sync__snapshot_rounds`, which become seconds here. A number of rounds that is not given stays the same.
    """
    old_s = old["sync.planned_round_s"]
    round_s = settings.pop("sync__round_s", old_s)
    times = {
        "sync.planned_round_s": round_s,
        "sync.total_s": int(round_s * settings.pop("sync__total_rounds", round(old["sync.total_s"] / old_s, 6))),
        "sync.snapshot_interval_s": round_s
        * settings.pop("sync__snapshot_rounds", round(old["sync.snapshot_interval_s"] / old_s, 6)),
    }
    return old | times | {key.replace("__", "."): value for key, value in settings.items()}


def tiny_run(folder: Path, *, data: Path | None = None, **settings: Any) -> Run:
    """Create a tiny run in `folder`.

    Args:
        data: by default the text of `write_corpus`.
        settings: replace those of TINY; see `with_settings`.
    """
    name = settings.pop("name", "tiny")
    overrides = with_settings(TINY, **settings)
    store = BlobStore(folder / "blobs")
    request = RunRequest(
        name=name,
        organiser=ORGANISER.peer_id,
        model="1m",
        data=[str(data or write_corpus(folder / "corpus"))],
        heldout_tokens=160,
        overrides=overrides,
    )
    return SignedManifest.sign(make_run(request, store), ORGANISER), store


def changed(run: Run, **settings: Any) -> Run:
    """A copy of the run with other settings, such as `sync__partners=2`. Its blobs and initial weights stay the same."""
    signed, store = run
    fields = signed.manifest.model_dump(exclude_none=True)
    sync = {f"sync.{field}": value for field, value in fields["sync"].items()}
    for key, value in with_settings(sync, **settings).items():
        section, field = key.split(".")
        fields.setdefault(section, {})[field] = value
    if (pipeline := fields.pop("pipeline", {"stages": 1}))["stages"] > 1:
        fields |= {"kind": "stages", "pipeline": pipeline}
    return SignedManifest.sign(manifest_from_fields(fields), ORGANISER), store


def in_slices(run: Run, num_slices: int) -> Run:
    """A copy of the run, planned for an uplink so slow that it has this many slices."""
    manifest = run[0].manifest
    num_partners = exchange_plan(manifest).num_needed_partners
    round_bytes = num_partners * manifest.sync.bytes_per_weight * num_trained_per_peer(manifest) / (num_slices - 0.01)
    sliced = changed(run, sync__uplink_mbit=8e-6 * round_bytes / (UPLINK_FRACTION * manifest.sync.planned_round_s))
    assert exchange_plan(sliced[0].manifest).num_slices == num_slices
    return sliced
