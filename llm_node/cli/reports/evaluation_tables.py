"""The output of `llm-node evaluate`, as JSON and as tables."""

from collections.abc import Mapping, Sequence
from typing import Any

from rich import box
from rich.console import Console
from rich.table import Column, Table

from llm_node.cli.reports.answers import NUM_WRONG_SHOWN, skipped_notes
from llm_node.results.evaluation import Comparison
from llm_node.results.forgetting import GENERAL_QUESTIONS, GeneralAnswers
from llm_node.results.scores import AnswerScore, Proportion
from llm_node.results.tasks import Scores
from llm_node.results.trained_model import TrainedModel


def evaluation_document(
    trained: TrainedModel,
    heldout: Comparison,
    *,
    sources: Sequence[Comparison],
    others: Sequence[Comparison],
    scores: tuple[Scores, Scores],
    general: GeneralAnswers | None,
) -> dict[str, Any]:
    """What `--json` prints.

    Args:
        sources: the parts of the held-out set.
        others: the results on `--data`.
        scores: those of the starting model, and those of the trained one.
    """
    before, after = scores
    tasks = [
        {
            "task": task,
            "metric": metric,
            "start": score.value,
            "trained": after[task, metric].value,
            "stderr": after[task, metric].stderr,
            "chat_template": score.has_chat_template,
        }
        for (task, metric), score in before.items()
    ]
    return {
        "run": trained.manifest.name,
        "round": trained.round,
        "heldout": _entry(heldout)
        | {"sources": [_entry(source) for source in sources], "may_be_trained": bool(trained.lineage.doubt)},
        "data": [_entry(other) for other in others],
        "tasks": tasks,
        "general_questions": general and _general_entry(general),
    }


def _general_entry(answers: GeneralAnswers) -> dict[str, Any]:
    return {
        "asked": len(GENERAL_QUESTIONS),
        "right": answers.num_correct,
        "has_forgotten": answers.has_forgotten,
        "examples": [{"question": lost.prompt, "start": lost.before, "trained": lost.after} for lost in answers.lost],
    }


def _entry(comparison: Comparison) -> dict[str, Any]:
    sample = comparison.sample
    losses = {"start": comparison.start, "trained": comparison.trained}
    return {
        "name": comparison.name,
        "tokens": comparison.trained.num_tokens,
        "loss": {model: loss.mean for model, loss in losses.items()},
        "bits_per_byte": {model: loss.bits_per_byte(comparison.num_bytes) for model, loss in losses.items()},
        **score_entries(comparison.score),
        "documents": sample
        and {
            "used": sample.num_used,
            "read": sample.num_read,
            "read_all": sample.is_fully_read,
            "is_sample": sample.is_limited,
        },
    }


def score_entries(score: AnswerScore | None) -> dict[str, Any]:
    """The fields `exact_match` and `not_scored`. `score` is None for a part of the held-out set."""
    if score is None:
        return {"exact_match": None, "not_scored": ["the held-out set is scored as a whole"]}
    if not score.predictions:
        return {"exact_match": None, "not_scored": skipped_notes(score) or ["the data has no conversations"]}
    baseline = score.baseline
    details = {
        "baseline": baseline and {"answer": baseline[0], **_counts(baseline[1]), "is_beaten": not score.is_at_baseline},
        "invalid_json": score.num_invalid_json,
        "fields": {name: _counts(accuracy) for name, accuracy in score.fields.items()},
        "classes": {
            name: {"recall": _counts(label.recall), "precision": _counts(label.precision)}
            for name, label in score.classes.items()
        },
        "examples": [
            {
                "question": wrong.question.messages[-1]["content"],
                "expected": wrong.expected,
                "reasoning": wrong.reasoning,
                "trained": wrong.answer,
            }
            for wrong in score.wrong[:NUM_WRONG_SHOWN]
        ],
    }
    return {"exact_match": _counts(score.accuracy) | details, "not_scored": skipped_notes(score)}


def _counts(proportion: Proportion) -> dict[str, Any]:
    return {"asked": proportion.num_asked, "right": proportion.num_correct, "interval": proportion.interval}


def print_evaluation(document: Mapping[str, Any]) -> None:
    """Print the result of `evaluation_document` for people."""
    console = Console(markup=False, highlight=False, emoji=False)
    console.print(
        f"Run {document['run']} after round {document['round']}, compared with its initial model. Lower is better."
    )
    heldout = document["heldout"]
    parts = [source | {"name": f"  {source['name']}"} for source in heldout["sources"] if len(heldout["sources"]) > 1]
    table = plain_table("text", "tokens", "loss\nstart", "loss\nnow", "bits/byte\nstart", "bits/byte\nnow")
    for entry in (heldout, *parts, *document["data"]):
        numbers = [f"{entry[kind][model]:.3f}" for kind in ("loss", "bits_per_byte") for model in ("start", "trained")]
        table.add_row(entry["name"], f"{entry['tokens']:,}", *numbers)
    console.print(table)
    for entry in document["data"]:
        if (documents := entry["documents"])["is_sample"]:
            whole = f"{'its' if documents['read_all'] else 'its first'} {documents['read']:,} records or passages"
            console.print(f"{entry['name']}: a random sample of {documents['used']:,} of {whole}; see --max-tokens.")
    if document["tasks"]:
        table = plain_table("task", "metric", "start", "now", "standard error")
        for task in document["tasks"]:
            error = "–" if task["stderr"] is None else f"{task['stderr']:.3f}"
            table.add_row(task["task"], task["metric"], f"{task['start']:.3f}", f"{task['trained']:.3f}", error)
        console.print("", table, sep="\n")
        if names := dict.fromkeys(task["task"] for task in document["tasks"] if task["chat_template"]):
            console.print(f"With the model's chat template: {', '.join(names)}")


def plain_table(first: str, *others: str) -> Table:
    """A table with these columns, of which all but the first are aligned on the right."""
    columns = [Column(name, justify="right", overflow="fold") for name in others]
    return Table(Column(first, overflow="fold"), *columns, box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False)
