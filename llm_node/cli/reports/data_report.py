"""What `llm-node init` shows about the data: a progress bar while it reads, and then what it has read."""

import itertools
import textwrap
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import numpy as np
from rich import progress as bars
from rich.console import Console

from bootstrap.creation.source_reader import Progress, SourceResult
from model.data.reading.losses import LARGE_FRACTION
from model.data.reading.report import ReadReport
from model.data.shards import Tokens, boundary
from model.data.tokenizer import Tokenizer
from node.events import PROGRESS_INTERVAL_S
from node.units import size
from protocol.blobs.store import BlobStore
from protocol.helpers.routine_lines import Routine, routine_if
from protocol.helpers.safe_text import escaped
from protocol.run.manifest import Manifest

_UPDATE_S = 0.1
_NUM_COUNT_LINES = 2
"""Each source has a line about its records, and one about its tokens."""
_MAX_PARTS = 6
_MAX_PART_CHARS = 240
"""A sample shows this many parts that are trained or not. The middle of a long part is left out."""


@contextmanager
def progress_bar() -> Iterator[Progress]:
    """A bar with rate and time left on standard error, which disappears after the block. A file or pipe gets lines instead."""
    console = Console(stderr=True)
    columns = (
        bars.TextColumn("{task.description:.32}", markup=False),
        bars.BarColumn(bar_width=None),
        bars.DownloadColumn(),
        bars.TransferSpeedColumn(),
        bars.TimeRemainingColumn(),
    )
    with bars.Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as bar:
        shown: ReadReport | None = None
        updated_s = 0.0
        printed_s = time.monotonic()

        def update(doing: str, report: ReadReport) -> None:
            nonlocal shown, updated_s, printed_s
            if not console.is_terminal and time.monotonic() >= printed_s + PROGRESS_INTERVAL_S:
                printed_s = time.monotonic()
                total = f" of {size(report.total_bytes)}" if report.total_bytes else ""
                console.out(f"{time.strftime('%H:%M:%S')} {doing}: {size(report.done_bytes)}{total}", highlight=False)
            if report is not shown:
                shown = report
                for task in bar.task_ids:
                    bar.remove_task(task)
                bar.add_task(doing, total=report.total_bytes, completed=report.done_bytes)
            if time.monotonic() > updated_s + _UPDATE_S:
                updated_s = time.monotonic()
                bar.update(bar.task_ids[0], completed=report.done_bytes, total=report.total_bytes)

        yield update


@contextmanager
def export_bar() -> Iterator[Callable[[int, int], None]]:
    """A progress bar for an export. Call it with the bytes that are written, and those of all weights."""
    report = ReadReport()
    with progress_bar() as progress:

        def update(done_bytes: int, total_bytes: int) -> None:
            report.done_bytes = done_bytes
            report.total_bytes = total_bytes
            progress("Exporting", report)

        yield update


def data_lines(manifest: Manifest, results: Sequence[SourceResult], store: BlobStore) -> list[str]:
    """For each source what was read, repaired and skipped, and a sample. An empty line follows each source."""
    tokenizer = Tokenizer.of_run(store.read(manifest.tokenizer_blob), manifest.tokenizer)
    num_trained = sum(result.use.is_trained for result in results)
    lines = []
    for result, source in zip(results, manifest.data.sources, strict=True):
        details = [
            *result.read.lines(),
            *filter(None, [result.sampling]),
            *result.counts.lines(is_trained=result.use.is_trained),
        ]
        if result.use.is_trained and num_trained > 1:
            percent = 100 * source.train_tokens / manifest.data.train_tokens
            details.append(f"{percent:.0f} % of the run's tokens{_repetition(result.epochs)}")
        if result.use.is_tested and not source.heldout_tokens and not manifest.memorizes:
            details.append("No held-out loss of its own: it is too small, or its conversations are too long")
        heading = "Data" if result.use.is_trained else "Held-out data"
        # The counts of one file that is used as it is add nothing to the run's totals.
        is_plain = len(results) == 1 and len(details) == _NUM_COUNT_LINES and _is_one_whole_file(result)
        lines += [routine_if(is_plain, line) for line in [f"{heading} {result.name}", *_indented(details)]]
        if result.use.is_trained or not num_trained:
            lines += _indented(sample_lines(result, tokenizer))
        lines.append(Routine(""))
    return lines


def _is_one_whole_file(result: SourceResult) -> bool:
    read = result.read
    return read.num_files == 1 and not (read.num_skipped or read.num_repaired or result.counts.num_duplicates)


def _indented(lines: Sequence[str]) -> list[str]:
    return [f"  {line}".rstrip() for line in lines]


def source_warnings(results: Sequence[SourceResult]) -> list[str]:
    """The end of the report: a line for each large part of a source that is not used, and for possible secrets."""
    lines = []
    for result in results:
        lines += result.read.losses.warnings(result.name)
        if result.read.has_possible_secrets:
            lines.append(
                f"warning: {result.name} has possible secrets, which were not changed. Check the lines named above. The data "
                "stays on this machine until you agree to share it, with --share-secrets of train, bootstrap or amend."
            )
        if result.read.num_unused_rejected and result.use.is_trained:
            lines.append(
                f"warning: The rejected answers of {result.name} are unused ({result.read.num_unused_rejected:,}), so only the "
                "chosen ones are trained. A run with --dpo learns from both."
            )
        counts = result.counts
        fractions = {
            "its examples as duplicates; check the files and the chosen columns, or repeat conversations within one file": (
                counts.num_duplicates / max(result.read.losses.documents.total, 1)
            ),
            "its records, wholly or in part, because the held-out data has them too; use separate data": (
                result.num_heldout_copies / max(result.read.num_records, result.num_heldout_copies, 1)
            ),
            "its text because of its weight; raise that, or add text to the other sources": (
                0.0 if result.sampling else 1 - result.epochs
            ),
        }
        lines += [
            f"warning: {result.name} loses {100 * fraction:.0f} % of {what}"
            for what, fraction in fractions.items()
            if fraction >= LARGE_FRACTION
        ]
    return lines


def sample_lines(result: SourceResult, tokenizer: Tokenizer) -> list[str]:
    """The sample of a source, if it has one."""
    if result.sample is None:
        return []
    sample = textwrap.indent(marked_sample(result.sample.tokens, tokenizer), "| ", lambda line: True)
    marked = "the chosen and then the rejected answer" if result.sample.is_pair else "the trained part"
    return [f"A sample as the model sees it, with {marked} in [[ ]]:", *sample.split("\n")]


def _repetition(epochs: float) -> str:
    if abs(epochs - 1) < 0.005:
        return ""
    use = f"its text is used {epochs:.2f} times" if epochs > 1 else f"only {100 * epochs:.2g} % of its text is used"
    return f"; for this weight, {use}"


def marked_sample(tokens: Tokens, tokenizer: Tokenizer) -> str:
    """A stored text or the first sample of a conversation, with trained parts in `[[ ]]`. It is short and safe to print."""
    parts = []
    samples = np.split(tokens, np.flatnonzero(tokens == boundary(tokens.dtype)))
    first = samples[1][1:] if len(samples) > 1 else tokens
    for is_trained, run in itertools.groupby(first.tolist(), lambda token: token >= 0):
        text = tokenizer.decode([max(token, ~token) for token in run], with_special=True)
        if len(text) > _MAX_PART_CHARS:
            text = f"{text[: _MAX_PART_CHARS * 3 // 4]} … {text[-_MAX_PART_CHARS // 4 :]}"
        parts.append(f"[[{text}]]" if is_trained else text)
    shown = "".join(parts[:_MAX_PARTS]).rstrip() + " …" * any(part.strip() for part in parts[_MAX_PARTS:])
    return "\n".join(map(escaped, shown.expandtabs(4).split("\n")))
