"""Describes a run of a home for `llm-node runs`, so that its owner can tell experiments apart."""

import contextlib
import json
import os
import time
from pathlib import Path
from typing import Any

from llm_node.cli.reports.length_report import describe_length
from llm_node.results.stored_scores import StoredScore, read_scores
from node.peer.stored_runs import StoredRun
from node.storage.home import kept_manifest, last_start_s, read_list
from node.storage.layout import RunFile, base_path_file
from node.storage.migrations import is_other_format, run_format
from node.storage.origin import read_origin
from node.swarm.control_file import ControlFile
from node.units import count, duration, size
from protocol.errors import UserError
from protocol.helpers.safe_text import printable
from protocol.helpers.state_files import read_state
from protocol.identity import PeerId
from protocol.run.control import Control
from protocol.run.manifest import Manifest
from protocol.run.run_facts import RunFacts

_SHOWN_ELSEWHERE = {"model", "data", "own_data", "heldout", "inner.lr", "inner.lora_rank", "seed"}


def stored_run_lines(run: StoredRun, *, own: PeerId | None) -> list[str]:
    """A heading with the id, the name and the disk use, and indented lines with the details. `own` is the home's id."""
    entry = stored_run_entry(run, own=own)
    heading = [
        f"{run.folder.name[:12]} {run.name}".strip(),
        "yours" * entry["is_own"],
        f"last start {duration(time.time() - entry['last_start_s'])} ago",
        f"{size(entry['size_bytes'])}, removing frees {size(entry['freed_bytes'])}",
    ]
    details = [entry["problem"]] if entry["problem"] else _detail_lines(entry)
    return [printable(" · ".join(filter(None, heading))), *(f"  {printable(line)}" for line in details)]


def _detail_lines(entry: dict[str, Any]) -> list[str]:
    return [
        f"Model: {entry['model']}",
        *([f"Data: {entry['data']}"] if entry["data"] else []),
        f"Settings: {'; '.join(entry['settings'])}",
        f"Result: {entry['result']}",
        *_score_lines([StoredScore(**score) for score in entry["scores"]]),
        *(f"Export: {path}" for path in entry["exports"]),
    ]


def _score_lines(scores: list[StoredScore]) -> list[str]:
    """The place of the data is shown only if its name is ambiguous."""
    names = [score.data for score in scores]
    places = [f" at {score.place}" if score.place and names.count(score.data) > 1 else "" for score in scores]
    return [f"Score ({score.data}{place}): {_score_text(score)}" for score, place in zip(scores, places, strict=True)]


def _score_text(score: StoredScore) -> str:
    parts = [f"{100 * score.right // score.asked} % correct ({score.right}/{score.asked})"] if score.asked else []
    parts += [] if score.loss is None else [f"loss {score.loss:.3f}"]
    return f"{', '.join(parts) or 'no finite loss'} after round {score.round:,}"


def stored_run_entry(run: StoredRun, *, own: PeerId | None) -> dict[str, Any]:
    """What `--json` prints for a run. If it cannot be opened, `problem` says why, and no further fields follow."""
    return {
        "id": run.folder.name,
        "name": run.name,
        "is_own": run.organiser is not None and run.is_organised_by(own),
        "last_start_s": last_start_s(run.folder),
        "size_bytes": run.size_bytes(),
        "freed_bytes": run.freed_bytes(),
        **_details(run),
    }


def _details(run: StoredRun) -> dict[str, Any]:
    if is_other_format(run.folder):
        command = f"`llm-node export FOLDER --run {run.folder.name[:12]}`"
        return {"problem": f"It has format {run_format(run.folder)}, and cannot be opened; {command} says why"}
    try:
        manifest = kept_manifest(run.folder).manifest
        control = ControlFile(run.folder, manifest).read()
        given = _given_options(run.folder)
    except (OSError, UserError) as error:
        return {"problem": f"It cannot be opened: {error}"}
    has_model = run.has_model()
    approved = control.approved
    return {
        "problem": None,
        "model": _model(manifest, run.folder),
        "data": None if manifest.kind == "custom" else _data(manifest, control),
        "settings": [*_settings(manifest, control), *given],
        "result": _result(manifest, control, has_model=has_model),
        "has_ended": control.has_ended,
        "has_model": has_model,
        "approved": approved and {"round": approved.round, "loss": approved.loss},
        "scores": [score.model_dump() for score in read_scores(run.folder)],
        "exports": [path for path in read_list(run.folder / RunFile.EXPORTS) if os.path.isdir(path)],
    }


def _model(manifest: Manifest, folder: Path) -> str:
    if manifest.kind == "custom":
        return f"{count(manifest.num_trained)} values of a script's model"
    state = manifest.initial_state
    name = (state.pretrained.name or "a pretrained model") if state.pretrained else "from scratch"
    with contextlib.suppress(OSError):
        name = os.fsdecode(read_state(base_path_file(folder / RunFile.PRIVATE, state)))
    parts = [name, f"{count(manifest.model.num_parameters)} parameters"]
    if rank := manifest.inner.lora_rank:
        parts.append(f"LoRA rank {rank} on a {state.stored_bits}-bit base")
    if manifest.stages:
        parts.append(f"{len(manifest.stages)} stages")
    return ", ".join(parts)


def _data(manifest: Manifest, control: Control) -> str:
    if manifest.has_local_data:
        return "each peer's local data"
    sources = [(source.name, source.train_tokens) for source in manifest.data.trained_sources]
    if len(sources) < 2 or manifest.data.expected_tokens:
        sources = [(", ".join(name for name, _ in sources) or manifest.data.kind, manifest.train_tokens)]
    listed = ", ".join(f"{name} ({count(num_tokens)} tokens)" for name, num_tokens in sources)
    return listed + ", amended" * bool(control.data_notes)


def _settings(manifest: Manifest, control: Control) -> list[str]:
    length = f"length: {describe_length(manifest, control)}"
    if manifest.kind == "custom":
        return [length]
    inner = manifest.inner
    return [
        length,
        f"{inner.optimizer}, learning rate {inner.lr:g}" + " at first" * bool(control.rate_changes),
        f"batch {inner.step_sequences} × {inner.sequence_tokens} tokens",
        f"seed {manifest.initial_state.seed}",
    ]


def _given_options(folder: Path) -> list[str]:
    """Two runs may differ in any option, so the others that `train` or `Host` was given are shown too."""
    origin = read_origin(folder)
    options = {name.removeprefix("overrides."): value for name, value in (origin.options if origin else {}).items()}
    shown = [name for name in options if name not in _SHOWN_ELSEWHERE and not name.startswith("length.")]
    return [f"{name.removeprefix('reading.')}={json.dumps(options[name], ensure_ascii=False)}" for name in shown]


def _result(manifest: Manifest, control: Control, *, has_model: bool) -> str:
    if RunFacts.of_stored(manifest, control).ends_with_base:
        return "ended with its initial model, because no trained weights were better"
    state = "ended" if control.has_ended else "unfinished"
    if (approved := control.approved) is not None:
        loss = "" if approved.loss is None else f" with a loss of {approved.loss:.3f}"
        state += f"; the organiser has approved the weights of round {approved.round:,}{loss}"
    return state + ("; this home has a trained model" if has_model else "; no trained model in this home")
