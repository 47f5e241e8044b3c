"""Stores the results of the benchmarks in docs/results, from where `make figures` publishes them.

A benchmark has named rows. Each row is written as soon as it is measured, with its `source`: the
command, the commit, the machine and the date.
"""

import argparse
import json
import os
import shlex
import signal
import subprocess
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ProcessPoolExecutor, as_completed
from datetime import UTC, datetime
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from tests import ROOT

Figures = dict[str, Any]
Rows = dict[str, Figures]

PUBLISHED = Path("docs/results")
TRIALS = Path("build/results")

_CODE = "*.py", "*.c", "constraints.txt"
_ROW_SELECTORS = {"rows", "cases", "kind", "plant"}
_PLACES = {"folder", "novels", "tokenizer", "unsloth_python"}
_NO_EFFECT_ON_FIGURES = {"json", "resume", "jobs", "repeats", *_ROW_SELECTORS, *_PLACES}


class Results(Mapping[str, Figures]):
    """The stored rows of one benchmark, including those of earlier runs.

    Args:
        parser: tells which of the `arguments` differ from their defaults.
        published: the options with which the published figures are measured, as in `["--data=novels"]`.
            With any other workload, the rows go to build/results, since the documents do not describe it.
    """

    def __init__(
        self,
        benchmark: str,
        parser: argparse.ArgumentParser,
        arguments: argparse.Namespace,
        *,
        published: Iterable[str] = (),
    ) -> None:
        options = workload_options(parser, arguments)
        folder = PUBLISHED if options == sorted(published) else TRIALS
        self._path = ROOT / folder / f"{benchmark}.json"
        self._resumes: bool = arguments.resume
        self._source = {
            "command": " ".join([f"python -m tests.benchmarks.{benchmark}", *options]),
            "commit": _commit(),
            "machine": _machine(),
            "date": datetime.now(UTC).date().isoformat(),
        }

    def __getitem__(self, row: str) -> Figures:
        return {name: value for name, value in self._comparable_rows()[row].items() if name != "source"}

    def __iter__(self) -> Iterator[str]:
        return iter(self._comparable_rows())

    def __len__(self) -> int:
        return len(self._comparable_rows())

    def missing(self, rows: Iterable[str]) -> list[str]:
        """The rows that must be measured. `--resume` leaves out the rows that were measured with this code."""
        stored = self._comparable_rows() if self._resumes else {}
        done = {row for row, figures in stored.items() if figures["source"]["commit"] == self._source["commit"]}
        return [row for row in rows if row not in done]

    def store(self, row: str, figures: Figures) -> None:
        """Write and print a row that has just been measured."""
        self._write(row, figures | {"source": self._source})
        print(f"{row}: {json.dumps(figures)}", flush=True)

    def derive(self, row: str, figures: Figures) -> None:
        """Add figures that are calculated from several rows, such as a speed-up."""
        self._write(row, self._read()[row] | figures)

    def measure(self, rows: Mapping[str, Callable[[], Figures]]) -> None:
        """Measure and store the missing rows, one after the other. If a row fails, the others are still stored."""
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that a row ends its nodes
        failed = []
        for row in self.missing(rows):
            try:
                self.store(row, rows[row]())
            except Exception:
                traceback.print_exc()
                failed.append(row)
        if failed:
            raise SystemExit(f"These rows have failed: {' '.join(failed)}")

    def measure_in_processes(self, rows: Mapping[str, Callable[[], Figures]], *, jobs: int) -> None:
        """Like `measure`, with a new process for each row. If a row fails, the others are still stored."""
        with ProcessPoolExecutor(jobs, mp_context=get_context("spawn"), max_tasks_per_child=1) as pool:
            running = {pool.submit(rows[row]): row for row in self.missing(rows)}
            for future in as_completed(running):
                if error := future.exception():
                    print(f"{running[future]} has failed: {error!r}", flush=True)
                else:
                    self.store(running[future], future.result())
        for future in running:
            future.result()

    def _comparable_rows(self) -> Rows:
        command = self._source["command"]
        return {row: figures for row, figures in self._read().items() if figures["source"]["command"] == command}

    def _read(self) -> Rows:
        return json.loads(self._path.read_text()) if self._path.exists() else {}

    def _write(self, row: str, figures: Figures) -> None:
        write_rows(self._path, self._read() | {row: figures})


def write_rows(path: Path, rows: Mapping[str, object]) -> None:
    """Each row gets one line, so that a diff shows which rows have changed."""
    lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(rows[name])}" for name in sorted(rows))
    path.parent.mkdir(parents=True, exist_ok=True)
    partial = path.with_suffix(".partial")
    partial.write_text(f"{{\n{lines}\n}}\n")
    partial.replace(path)


def workload_options(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> list[str]:
    """The options that change what a row measures. A path is reduced to its last part."""
    options = []
    for name, value in sorted(vars(arguments).items()):
        if name not in _NO_EFFECT_ON_FIGURES and value != parser.get_default(name):
            text = shlex.quote(value.resolve().name if isinstance(value, Path) else str(value))
            options.append(f"--{name.replace('_', '-')}" + ("" if value is True else f"={text}"))
    return options


def _commit() -> str:
    """The last commit that changed the code, with "+changes" if the code differs from it."""

    def git(*arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True, stderr=subprocess.DEVNULL).strip()

    try:
        changes = git("status", "--porcelain", "--", *_CODE)
        return git("log", "-1", "--format=%h", "--abbrev=8", "--", *_CODE) + ("+changes" if changes else "")
    except OSError, subprocess.CalledProcessError:
        return "unknown"


def _machine() -> str:
    from model.hardware.devices import cpu_description  # imports torch, which some of the measured processes do not

    return f"{os.cpu_count()} cores of {cpu_description()}"
