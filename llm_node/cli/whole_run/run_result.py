"""What `llm-node train` says about the written model: its loss, a few answers, their score, and what it has forgotten."""

from collections.abc import Iterator
from pathlib import Path

from llm_node.cli.reports.answers import example_lines, forgetting_lines, score_lines
from llm_node.results.evaluation import evaluation_set, starting_model
from llm_node.results.export_check import ExportCheck
from llm_node.results.final_answers import final_answers
from llm_node.results.objective_loss import mean_loss
from llm_node.results.score_notes import note_pair_results, note_results
from llm_node.results.trained_model import TrainedModel
from node.peer.little_change import is_worse, little_change_warning
from node.storage.home import blobs_of
from node.swarm.control_file import ControlFile
from protocol.errors import UserError
from protocol.helpers.routine_lines import Routine, routine_if
from protocol.run.loss_scale import divergence_remedy


def result_lines(
    check: ExportCheck, folder: Path, *, initial_loss: float | None = None, is_verbose: bool = False
) -> Iterator[str]:
    """Compare the exported model with the initial one.

    Args:
        folder: that of the run in the organiser's home.
        initial_loss: the peer's measurement before its first step, if it has one.
        is_verbose: show all examples instead of the first, and some wrong answers.
    """
    trained = check.answering
    before = None if check.limit_note else initial_loss
    try:
        # Random weights are needed only for their loss, and making them takes time and disk space.
        needs_start = trained.manifest.is_fine_tuning or before is None
        start = starting_model(trained, blobs_of(folder)) if needs_start else trained
    except UserError as error:
        yield from filter(None, [check.loss_line, trained.lineage.warning])
        yield f"warning: The models were not compared: {error}. Then run `llm-node evaluate`."
        return
    before = mean_loss(start, check.batches) if before is None else before
    yield from _loss_lines(trained, folder, before=before, after=check.loss, note=check.limit_note)
    yield from check.accuracy_lines
    answers = final_answers(start, trained)
    num_general = answers.general.num_correct if answers.general and answers.general.is_complete else None
    name = evaluation_set(trained)
    note_results(trained, [] if check.pairs else [(name, check.loss, answers.score)], general=num_general)
    note_pair_results(trained, {name: check.pairs} if check.pairs else {})
    if not answers.examples:
        yield "Example answers are left out, because the model writes too slowly here."
    for example in answers.examples if is_verbose else answers.examples[:1]:
        yield from _without_gap(example_lines(example))
    yield from _without_gap(score_lines(evaluation_set(trained), answers.score, is_brief=True, shows_wrong=is_verbose))
    yield from filter(None, [trained.lineage.warning])
    if general := forgetting_lines(answers.general):
        yield from (Routine(""), *general)


def _without_gap(lines: list[str]) -> list[str]:
    """The empty line before a part is only needed in the long output."""
    return [routine_if(not line, line) for line in lines[:1]] + lines[1:]


def _loss_lines(trained: TrainedModel, folder: Path, *, before: float, after: float, note: str) -> list[str]:
    manifest = trained.manifest
    control = ControlFile(folder, manifest).read()
    approved = control.approved
    num_steps = approved.ledger.num_steps if approved is not None and approved.round == trained.round else 0
    steps = f" {num_steps:,} step{'s' * (num_steps > 1)}" if num_steps else ""
    is_public = evaluation_set(trained) == "public-text"
    run_steps = 0 if trained.round < control.reached_round else num_steps  # more steps have not helped an earlier model
    compared = None if is_public else before
    warning = little_change_warning(manifest, before=compared, after=after, num_steps=run_steps)
    if is_worse(before=compared, after=after):
        warning += " It was exported anyway, so compare it with the initial model before you use it."
    if trained.has_diverged:
        warning = f"Training has diverged. {divergence_remedy(manifest)}."
    return [
        f"{evaluation_set(trained).capitalize()} loss: {before:.3f} before, {after:.3f} after{steps}{note}",
        *([f"warning: {warning}"] if warning else []),
    ]
