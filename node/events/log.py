"""Events: everything that a node reports, as a name and fields.

The live view, the event log on disk, the output of `--events` and the tests all use these events; no other part of the
node prints. On disk and with `--events`, each event is a line of JSON: {"t": unix seconds, "event": name, ...fields}.
Warnings that are written with `logging` also become events (`LogToEvents`), because they would disturb the live view.

`describe` turns events into sentences for the owner of a node. The live panel, the plain output and the bootstrap node
share these sentences. A warning about a condition that lasts (the disk is full, the swarm is unreachable) is shown until
another event ends it.
"""

import json
import logging
import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from bootstrap.document import printable

Listener = Callable[[str, dict[str, Any]], None]
"""Called with an event's name and its fields."""

MAX_LOG_BYTES = 16 << 20
Fields = Mapping[str, Any]
Level = Literal["detail", "info", "warning"]

_HASH = re.compile(r"\b([0-9a-f]{12})[0-9a-f]{52}\b")
"""Run and blob ids. Only their first digits are shown."""

ENDED_BY = {
    "checkpoint_saved": "checkpoint_failed",
    "disk_recovered": "disk_error",
    "swarm_reachable": "swarm_unreachable",
    "no_longer_alone": "alone",
    "training": "waiting_for_data",
    "state_adopted": "waiting_for_state",
    "resumed": "waiting_for_state",
}
"""Which event ends which warning."""


class EventLog:
    """Passes events to listeners and, after `write_to`, appends them to a file."""

    def __init__(self) -> None:
        self._path: Path | None = None
        self._listeners: list[Listener] = []
        self._unwritable: set[Path] = set()

    def listen(self, listener: Listener) -> None:
        """Call `listener` for every event from now on."""
        self._listeners.append(listener)

    def write_to(self, path: Path) -> None:
        """From now on, append events to the file `path`. At 16 MiB it is renamed and replaces the file with the suffix
        `.old`."""
        self._path = path

    def emit(self, event: str, **fields: Any) -> None:
        """Report an event. A full disk raises no error, because training can continue without a log."""
        for listener in self._listeners:
            listener(event, fields)
        if self._path is None:
            return
        try:
            if self._path.exists() and self._path.stat().st_size > MAX_LOG_BYTES:
                self._path.replace(self._path.with_suffix(".old"))
            with self._path.open("a") as file:
                file.write(json_line(event, fields))
        except OSError as error:
            self.note_disk(self._path, error)
        else:
            self.note_disk(self._path, None)

    def note_disk(self, path: Path, problem: OSError | str | None) -> None:
        """Emit one `disk_error` when a file can no longer be written, and one `disk_recovered` when it can again.

        Args:
            problem: why the last attempt to write the file failed; None if it succeeded.
        """
        if problem is None and path in self._unwritable:
            self._unwritable.discard(path)  # another thread may have been first
            self.emit("disk_recovered", path=str(path))
        elif problem is not None and path not in self._unwritable:
            self._unwritable.add(path)
            reason = problem if isinstance(problem, str) else problem.strerror or type(problem).__name__
            self.emit("disk_error", path=str(path), reason=reason)


def json_line(event: str, fields: dict[str, Any]) -> str:
    """An event as a line of JSON."""
    return json.dumps({"t": round(time.time(), 3), "event": event, **fields}, default=str) + "\n"


class LogToEvents(logging.Handler):
    """Turns the messages of `logging` into events named `log`."""

    def __init__(self, events: EventLog) -> None:
        super().__init__(logging.WARNING)
        self._events = events

    def emit(self, record: logging.LogRecord) -> None:
        """Called by `logging`, from any thread."""
        self._events.emit("log", level=record.levelname.lower(), source=record.name, text=describe_record(record))


def describe_record(record: logging.LogRecord) -> str:
    """A log record in one line: its message, then its extra fields, then the error it carries."""
    extra = [f"{key}={value}" for key, value in vars(record).items() if key not in _RECORD_FIELDS]
    raised = record.exc_info[1] if record.exc_info else None
    error = [] if raised is None else [f"{type(raised).__name__}: {raised}"]
    return " ".join(" ".join([record.getMessage(), *extra, *error]).split())


_RECORD_FIELDS = vars(logging.makeLogRecord({})).keys() | {"message", "asctime", "taskName"}


# ---- events in words ----


@dataclass(frozen=True, slots=True)
class EventText:
    """One event in words.

    Attributes:
        text: one printable line.
        level: `warning` for a problem, `info`, or `detail`, which the live view leaves out.
    """

    text: str
    level: Level


def describe(event: str, fields: Fields) -> EventText | None:
    """The event as a sentence; None if only programs need it."""
    if event == "log" and (
        fields["level"] in ("error", "critical") or fields["source"].startswith(("node.", "kernels."))
    ):
        return EventText(printable(fields["text"]), "warning")
    if event not in _SENTENCES:
        return None
    level, sentence = _SENTENCES[event]
    text = sentence(fields) if callable(sentence) else sentence.format(**fields)
    return EventText(printable(_HASH.sub(r"\1…", " ".join(text.split()))), level)


def count(number: float) -> str:
    """A number in full below ten thousand, then as 12.3k, 1.23M and so on."""
    return f"{number:,.0f}" if number < 9_999.5 else _scaled(number, ("k", "M", "G", "T"))


def size(num_bytes: float) -> str:
    """A number of bytes in decimal units, which are usual for networks."""
    return f"{num_bytes:.0f} B" if num_bytes < 999.5 else _scaled(num_bytes, (" kB", " MB", " GB", " TB", " PB"))


def duration(seconds: float) -> str:
    """Seconds in the largest unit of which there are at least two: 95 s, 12 min, 3 h, 4 days."""
    for limit_s, unit_s, unit in ((120, 1, "s"), (7_200, 60, "min"), (172_800, 3_600, "h")):
        if seconds < limit_s:
            return f"{max(seconds, 0.0) / unit_s:.0f} {unit}"
    return f"{seconds / 86_400:.0f} days"


def _scaled(number: float, units: tuple[str, ...]) -> str:
    """`number` in the smallest unit in which it stays below a thousand, with three digits."""
    for power, unit in enumerate(units, start=1):
        scaled = number / 1000**power
        if scaled < 999.5:
            digits = 2 if scaled < 9.995 else 1 if scaled < 99.95 else 0
            return f"{scaled:.{digits}f}{unit}"
    return f"{number / 1000 ** len(units):,.0f}{units[-1]}"


def topic(event: str, fields: Fields) -> str:
    """The subject of a warning. A newer warning with the same subject replaces it."""
    return f"{event} {fields['path']}" if "path" in fields else event


def _exchange(fields: Fields) -> str:
    partner = "the partner" if fields["partner"] is None else f"peer …{fields['partner'][-8:]}"
    outcome = {
        "averaged": f"averaged with {partner} in {fields['seconds']:.1f} s",
        "clipped": f"averaged with {partner} in {fields['seconds']:.1f} s; its weights differ a lot and count less",
        "refused": f"refused the weights of {partner}, because they differ too much from ours",
        "alone": "no partner was free",
        "timeout": f"{partner} did not finish in time; training goes on without this exchange",
        "lost": f"the connection to {partner} was lost; training goes on without this exchange",
    }[fields["outcome"]]
    return f"Round {fields['round']}: {outcome}"


def _shard_unavailable(fields: Fields) -> str:
    instead = "using another one instead" if fields["fallback"] else "waiting for a peer that has it"
    return f"Data shard {fields['shard']}… is not available ({fields['reason']}); {instead}"


def _swarm(fields: Fields) -> str:
    parts = [f"{fields['training']} of {fields['peers']} peers training", f"round {fields['round']}"]
    if fields["val_loss"] is not None:
        parts.append(f"held-out loss {fields['val_loss']:.3f}")
    return " · ".join([*parts, f"{count(fields['tokens_per_s'])} tokens/s"])


def _finished(fields: Fields) -> str:
    outcome = "The run has ended and all peers hold the same model"
    if not fields["agreed"]:
        outcome = "The run has ended. This peer has no model in common with the others and keeps its own"
    return f"{outcome}{_loss(fields)}"


def _moving(fields: Fields) -> str:
    if fields["stage"] == fields["to"]:
        return f"This peer has fallen behind; joining stage {fields['to']} again"
    return f"Moving from stage {fields['stage']} to stage {fields['to']}, which has less computing power"


def _loss(fields: Fields) -> str:
    return "" if fields["loss"] is None else f"; held-out loss {fields['loss']:.3f}"


def _peers(number: int) -> str:
    return f"{number} peer{'s' * (number != 1)}"


_SENTENCES: dict[str, tuple[Level, str | Callable[[Fields], str]]] = {
    # starting
    "connecting": ("info", "Connecting to the swarm"),
    "web_page": ("info", "Status page: {url}"),
    "no_public_address": (
        "warning",
        "This machine has no public address, so volunteers outside its network cannot join. If one leads here, for example "
        "that of a cloud server, name it: --announce /ip4/ADDRESS/tcp/PORT",
    ),
    "waiting_for_data": ("warning", "Waiting for the run's data: {reason}"),
    "listening": (
        "detail",
        lambda f: (
            f"Other peers can join through {f['addresses'][0]}" if f["addresses"] else "Listening for other peers"
        ),
    ),
    "waiting_for_state": ("warning", "Waiting until the weights of the run can be downloaded"),
    "fetching_weights": ("info", "Downloading the weights of the published model ({files} files)"),
    "text_read": ("info", "{summary}"),
    "resumed": (
        "info",
        lambda f: f"Continuing from the checkpoint: round {f['round']}, step {f['step']}, {count(f['tokens'])} tokens",
    ),
    "state_adopted": (
        "info",
        lambda f: f"Downloaded the weights of round {f['round']} from {_peers(f['donors'])}{_loss(f)}",
    ),
    "stage": ("info", "Training stage {stage} of the model, which has {stages} stages, numbered from 0"),
    "training": (
        "info",
        lambda f: (
            "Training from round {round} on {device} in {precision}; optimizer: {optimizer}; sequences at once: {at_once}"
            + ("; layers are computed twice" if f["recomputes"] else "")
            + ("; compiling in the background" if f["compiles"] else "")
        ).format(**f),
    ),
    "compiled": ("detail", "Compiling is done; functions that have become faster: {functions}"),
    "leaving": ("info", "Saving and leaving; Ctrl-C again quits at once"),
    "new_run": ("info", "The organiser has started a new run: {name}. Saving, then joining it"),
    # rounds
    "validation": ("detail", "Round {round}: held-out loss {loss:.3f}"),
    "exchange": ("detail", _exchange),
    "connection_slow": (
        "warning",
        "The last exchanges took too long. This run needs an upload speed of {mbit_per_s} Mbit/s here and at the other "
        "peers. End other uploads, or join a run with a smaller model. If peers are behind routers, the organiser's node may be "
        "too slow to connect them",
    ),
    "snapshot_published": ("detail", "Published the weights of round {round} for new peers"),
    "snapshot_kept": ("detail", "Stored a copy of the weights of round {round} for new peers"),
    "swarm": ("detail", _swarm),
    "final_averaging": (
        "info",
        lambda f: f"The last round is done; averaging with {_peers(f['peers'])} to end with one common model",
    ),
    "finished": ("info", _finished),
    # pipelines
    "iteration": (
        "detail",
        lambda f: (
            f"Iteration {f['number']}: trained on {f['tokens']} tokens; {f['returned']} microbatches finished, "
            f"{f['lost']} were lost{'' if f['complete'] else '; the time limit was reached'}"
        ),
    ),
    "hop_failed": (
        "detail",
        lambda f: f"Peer …{f['peer'][-8:]} did not accept microbatch {f['microbatch']} ({f['kind']}): {f['reason']}",
    ),
    "plan": (
        "detail",
        lambda f: (
            f"Using plan {f['number']} of peer …{f['planner'][-8:]}; "
            f"expected time per iteration: {f['iteration_s']:.2f} s"
        ),
    ),
    "plan_refused": ("detail", "Not using plan {number}: {reason}"),
    "moving": ("info", _moving),
    "stage_rebuilt": (
        "info",
        lambda f: (
            f"Stage {f['stage']} had no peer left; continuing from "
            + {"neighbours": "the mean of its neighbour stages", "published": "the published weights"}.get(
                f["source"], f"a copy of round {f['round']}"
            )
        ),
    ),
    "stage_lost": ("warning", "No peer has the weights of stage {stage}; this stage starts again in round {round}"),
    "handing_over": (
        "info",
        "The run is over; staying up to {seconds:.0f} s, so that the organiser's node can download the final weights",
    ),
    "stage_archived": (
        "detail",
        lambda f: (
            f"Stored {'the model' if f['stage'] is None else 'stage ' + str(f['stage'])} after round {f['round']}"
        ),
    ),
    # trouble
    "diverged_from_swarm": (
        "warning",
        "After round {round} our weights are far from those of the other peers; downloading theirs",
    ),
    "state_unavailable": ("detail", "Could not download the weights of round {round}: {reason}"),
    "state_refused": ("warning", "Refused the downloaded weights of round {round}: {reason}"),
    "snapshot_failed": (
        "warning",
        "Could not store the weights of round {round} for new peers: {reason}. Training goes on",
    ),
    "blob_damaged": ("warning", lambda f: f"{f['reason'].partition(';')[0]}; downloading it again"),
    "prefetch_failed": ("detail", "Could not download data shard {shard}… for round {round} in advance: {reason}"),
    "shard_late": ("detail", "Data shard {shard}… has not arrived yet; using another one meanwhile"),
    "shard_unavailable": ("warning", _shard_unavailable),
    "checkpoint_failed": ("warning", "Could not save a checkpoint: {reason}"),
    "diverged": ("warning", "Training diverged in round {round}; continuing from the weights before that round"),
    "history_unusable": ("warning", "{reason}. Until then the history for the status page is kept in memory only"),
    "disk_error": ("warning", "Cannot write {path}: {reason}; check free space and permissions. Training goes on"),
    "disk_recovered": ("info", "{path} can be written again"),
    "swarm_unreachable": (
        "warning",
        lambda f: (
            f"The swarm has been unreachable for {duration(f['seconds'])} ({f['reason']}); training goes on alone"
        ),
    ),
    "swarm_reachable": ("info", "The swarm is reachable again"),
    "identity_shared": (
        "warning",
        "Another machine uses a copy of this peer's key, so the two cannot average. Delete {path} on the machine that does "
        "not run `llm-node bootstrap`, and start again",
    ),
    "alone": ("warning", "No other node of the run has answered for a while; training goes on alone"),
    "no_longer_alone": ("info", "Other nodes answer again"),
}
