"""The output of `llm-node evaluate --compare`, as JSON and as tables."""

from collections.abc import Sequence
from typing import Any

from rich.console import Console

from llm_node.cli.reports.answers import proportion_text, skipped_notes
from llm_node.cli.reports.evaluation_tables import plain_table, score_entries
from llm_node.results.run_comparison import PairedResults
from llm_node.results.scores import AnswerScore, Proportion
from llm_node.results.trained_model import TrainedModel
from llm_node.results.training_settings import amended_settings
from protocol.helpers.safe_text import escaped

_SIGNIFICANCE = 0.05


def comparison_document(runs: Sequence[TrainedModel], compared: Sequence[PairedResults]) -> dict[str, Any]:
    """What `--json` prints. Each list of two has the order of `runs`."""
    return {
        "runs": [
            {
                "run": run.manifest.name,
                "id": run.manifest.run_id,
                "round": run.round,
                "settings": _settings(run),
            }
            for run in runs
        ],
        "data": [
            {
                "name": pair.name,
                "results": [
                    {
                        "tokens": loss.total.num_tokens,
                        "loss": loss.total.mean,
                        "bits_per_byte": loss.bits_per_byte,
                        **score_entries(score),
                    }
                    for loss, score in pair.results
                ],
                "only_right": pair.num_only_correct,
                "p_value": pair.p_value,
            }
            for pair in compared
        ],
    }


def print_comparison(runs: Sequence[TrainedModel], compared: Sequence[PairedResults]) -> None:
    """Print the settings that differ, and a table for each data."""
    console = Console(markup=False, highlight=False, emoji=False)
    names = [f"{run.manifest.name} {run.manifest.run_id[:8]}" for run in runs]
    first, second = map(_settings, runs)
    table = plain_table("settings that differ", *names)
    for name in first:
        if first[name] != second[name]:
            table.add_row(name, first[name], second[name])
    console.print(table if table.row_count else "The two runs have the same main settings.")
    for pair in compared:
        table = plain_table(escaped(pair.name), *names)
        table.add_row("loss", *(f"{loss.total.mean:.3f}" for loss, _ in pair.results))
        table.add_row("bits/byte", *(f"{loss.bits_per_byte:.3f}" for loss, _ in pair.results))
        rows = [_score_rows(score) for _, score in pair.results]
        for name in rows[0] | rows[1]:
            table.add_row(escaped(name, 50), *(proportion_text(row.get(name, Proportion(0, 0))) for row in rows))
        console.print("", table, sep="\n")
        for name, (_, score) in zip(names, pair.results, strict=True):
            for note in skipped_notes(score):
                console.print(f"Not scored ({name}): {note}.")
        if all(rows):
            console.print(_verdict(pair, names))
    if any(len({loss.total.num_tokens for loss, _ in pair.results}) > 1 for pair in compared):
        console.print(
            "The runs split the text into different tokens, so compare their bits per byte, and not their losses."
        )


def _settings(run: TrainedModel) -> dict[str, str]:
    assert run.run_folder
    return amended_settings(run.manifest, run.run_folder)


def _score_rows(score: AnswerScore) -> dict[str, Proportion]:
    rows = {"exact match": score.accuracy} if score.predictions else {}
    rows |= {"  commonest answer": score.baseline[1]} if score.baseline else {}
    rows |= {f"  field {name}": accuracy for name, accuracy in score.fields.items()}
    return rows | {f"  recall of {name}": label.recall for name, label in score.classes.items()}


def _verdict(pair: PairedResults, names: Sequence[str]) -> str:
    first, second = pair.num_only_correct
    counts = f"Answers that only one run gets right: {first:,} for {names[0]}, and {second:,} for {names[1]}."
    if pair.p_value >= _SIGNIFICANCE:
        return f"{counts} This may be chance (p = {pair.p_value:.2f})."
    return f"{counts} So {names[second > first]} is more accurate (p = {pair.p_value:.1g})."
