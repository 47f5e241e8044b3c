"""The output of `llm-node evaluate` with `--compare` or `--model`, as JSON and as tables."""

from collections.abc import Sequence
from typing import Any

from rich.console import Console
from rich.table import Table

from llm_node.cli.reports.answers import proportion_text, skipped_notes
from llm_node.cli.reports.evaluation_tables import plain_table, score_entries
from llm_node.results.run_comparison import PairedResults, runs_among
from llm_node.results.scores import AnswerScore, Proportion
from llm_node.results.trained_model import TrainedModel
from llm_node.results.training_settings import amended_settings
from protocol.helpers.safe_text import escaped

_SIGNIFICANCE = 0.05


def comparison_document(
    runs: Sequence[TrainedModel], compared: Sequence[PairedResults], *, general: Sequence[Proportion | None]
) -> dict[str, Any]:
    """What `--json` prints. `results` and `general` have the order of `runs`, which also lists models without a run.

    `against` tests the first run against each of the others. `only_right` and `p_value` repeat its first entry.
    """
    return {
        "runs": [
            {
                "run": run.name,
                "id": run.id,
                "round": None if run.source else run.round,
                "settings": {} if run.source else _settings(run),
                "heldout_may_be_trained": bool(run.source or run.lineage.doubt),
                "general_questions": score and {"asked": score.num_asked, "right": score.num_correct},
            }
            for run, score in zip(runs, general, strict=True)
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
                **(_test_entry(pair, 1) if len(runs) > 1 else {}),
                "against": [_test_entry(pair, other) for other in range(1, len(runs))],
            }
            for pair in compared
        ],
    }


def _test_entry(pair: PairedResults, other: int) -> dict[str, Any]:
    return {"only_right": pair.num_only_correct(other), "p_value": pair.p_value(other)}


def print_comparison(
    runs: Sequence[TrainedModel], compared: Sequence[PairedResults], *, general: Sequence[Proportion | None]
) -> None:
    """Print the settings that differ, a table for each data, and the general questions."""
    console = Console(markup=False, highlight=False, emoji=False)
    names = [*map(_label, runs)]
    if len(runs_among(runs)) > 1:
        console.print(_settings_table(runs_among(runs)))
    for pair in compared:
        table = plain_table(escaped(pair.name), *names)
        table.add_row("loss", *(f"{loss.total.mean:.3f}" for loss, _ in pair.results))
        table.add_row("bits/byte", *(f"{loss.bits_per_byte:.3f}" for loss, _ in pair.results))
        rows = [_score_rows(score) for _, score in pair.results]
        for name in dict.fromkeys(name for row in rows for name in row):
            table.add_row(escaped(name, 50), *(proportion_text(row.get(name, Proportion(0, 0))) for row in rows))
        console.print("", table, sep="\n")
        for name, (_, score) in zip(names, pair.results, strict=True):
            for note in skipped_notes(score):
                console.print(f"Not scored ({name}): {note}.")
        for other in range(1, len(runs)):
            if rows[0] and rows[other]:
                console.print(_verdict(pair, other, names=[names[0], names[other]]))
    if any(general):
        table = plain_table("", *names)
        table.add_row("general questions", *(proportion_text(score or Proportion(0, 0)) for score in general))
        console.print("", table, sep="\n")
    if any(len({loss.total.num_tokens for loss, _ in pair.results}) > 1 for pair in compared):
        console.print(
            "The models split the text into different tokens, so compare their bits per byte, and not their losses."
        )


def _label(run: TrainedModel) -> str:
    return escaped(run.source) or f"{run.name} {run.id[:8]}"


def _settings_table(runs: Sequence[TrainedModel]) -> Table | str:
    settings = [*map(_settings, runs)]
    table = plain_table("settings that differ", *map(_label, runs))
    for name in dict.fromkeys(name for own in settings for name in own):
        if len({*(values := [own.get(name, "–") for own in settings])}) > 1:
            table.add_row(name, *values)
    return table if table.row_count else "The runs have the same main settings."


def _settings(run: TrainedModel) -> dict[str, str]:
    assert run.run_folder
    return amended_settings(run.manifest, run.run_folder)


def _score_rows(score: AnswerScore) -> dict[str, Proportion]:
    rows = {"exact match": score.accuracy} if score.predictions else {}
    rows |= {"  commonest answer": score.baseline[1]} if score.baseline else {}
    rows |= {f"  field {name}": accuracy for name, accuracy in score.fields.items()}
    return rows | {f"  recall of {name}": label.recall for name, label in score.classes.items()}


def _verdict(pair: PairedResults, other: int, *, names: Sequence[str]) -> str:
    first, second = pair.num_only_correct(other)
    p_value = pair.p_value(other)
    counts = f"Answers that only one model gets right: {first:,} for {names[0]}, and {second:,} for {names[1]}."
    if p_value >= _SIGNIFICANCE:
        return f"{counts} This may be chance (p = {p_value:.2f})."
    return f"{counts} So {names[second > first]} is more accurate (p = {p_value:.1g})."
