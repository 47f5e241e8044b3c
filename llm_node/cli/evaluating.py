"""Does the work of `llm-node evaluate`, and prints its results."""

import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from llm_node.cli.output import say, say_json
from llm_node.cli.reports.answers import forgetting_lines, score_lines
from llm_node.cli.reports.comparison_tables import comparison_document, print_comparison
from llm_node.cli.reports.evaluation_tables import evaluation_document, print_evaluation
from llm_node.results.evaluation import (
    MAX_CHARS_PER_TOKEN,
    USUAL_CHARS_PER_TOKEN,
    Comparison,
    DocumentSample,
    compare,
    encode_sample,
    evaluation_set,
    heldout_questions,
    heldout_tokens,
    in_total,
    sample_documents,
    starting_model,
    with_room_for,
)
from llm_node.results.exact_match import score_answers
from llm_node.results.forgetting import ask_general_questions
from llm_node.results.objective_loss import pair_entries, pair_line, pair_scores
from llm_node.results.predictions_file import write_predictions
from llm_node.results.run_comparison import (
    PairedResults,
    compare_on_heldout,
    general_score,
    like_first_run,
    result_on_sample,
    share_heldout_set,
)
from llm_node.results.score_notes import ScoredData, note_pair_results, note_results
from llm_node.results.tasks import HarnessTasks, check_memory_for_tasks
from llm_node.results.trained_model import TrainedModel
from model.data.reading.options import ReadOptions
from model.data.reading.report import ReadReport
from model.data.reading.sources import Source
from model.evaluate import LossSum
from node.computing.device_choice import keeping_weights_on_gpu
from node.storage.home import blobs_of
from protocol.errors import UserError

_CHOSEN_ALONE = "These are the losses of the chosen answers alone, which DPO may raise."


@dataclass(frozen=True, slots=True, kw_only=True)
class EvaluationRequest:
    """The options of `llm-node evaluate`."""

    sources: Sequence[Source]
    reading: ReadOptions
    max_tokens: int
    predictions: Path | None
    as_json: bool

    @property
    def writes_all(self) -> bool:
        """See `Scoring`."""
        return self.predictions is not None


def evaluate_run(trained: TrainedModel, request: EvaluationRequest, *, harness: HarnessTasks | None) -> None:
    """Compare a run's model with the one that it began with."""
    if harness is not None:
        check_memory_for_tasks(trained)
    assert trained.run_folder
    store = blobs_of(trained.run_folder)
    start = starting_model(trained, store)
    with keeping_weights_on_gpu():
        others = [_measure_source(start, trained, source, request) for source in request.sources]
        heldout = compare(start, trained, heldout_tokens(trained, store))
        score = score_answers(trained, heldout_questions(trained, store), writes_all=request.writes_all)
        general = ask_general_questions(start, trained)
    total = replace(in_total(heldout, evaluation_set(trained)), score=score)
    scored = [(trained.manifest.run_id, result.name, result.score) for result in (total, *others) if result.score]
    if request.predictions:
        write_predictions(request.predictions, scored)
    scores = ({}, {}) if harness is None else (harness.scores(start), harness.scores(trained))
    data: list[ScoredData] = [total.name, *request.sources]
    note_results(
        trained,
        [(part, result.trained.mean, result.score) for part, result in zip(data, (total, *others), strict=True)],
        general=None if general is None else general.num_correct,
    )
    document = evaluation_document(trained, total, sources=heldout, others=others, scores=scores, general=general)
    pairs = _measure_pairs(trained, request)
    if request.as_json:
        say_json(document | {"dpo": pair_entries(pairs)})
        return
    print_evaluation(document)
    if pairs:
        say("", _CHOSEN_ALONE, *(pair_line(part, score) for part, score in pairs.items()))
    for _, name, score in scored:
        if lines := score_lines(name, score):
            say(*lines)
    if trained.lineage.warning:
        say("", trained.lineage.warning)
    if lines := forgetting_lines(general):
        say("\n".join(["", *lines]))


def _measure_pairs(trained: TrainedModel, request: EvaluationRequest) -> dict[ScoredData, LossSum]:
    """The `pair_scores`, which are also stored for `llm-node runs`."""
    pairs = pair_scores(trained, request.sources, reading=request.reading, max_tokens=request.max_tokens)
    note_pair_results(trained, pairs)
    return pairs


def _measure_source(
    start: TrainedModel, trained: TrainedModel, source: Source, request: EvaluationRequest
) -> Comparison:
    report = ReadReport()
    num_chars = MAX_CHARS_PER_TOKEN * request.max_tokens
    documents = sample_documents(trained, source, report, reading=request.reading, num_chars=num_chars)
    sample = encode_sample(trained, documents, report, max_tokens=request.max_tokens)
    _print_report(source.name, report)
    (losses,) = compare(start, trained, {source.name: sample.tokens}, longest_tokens=sample.longest_tokens)
    score = score_answers(with_room_for(trained, sample), sample.questions, writes_all=request.writes_all)
    return replace(losses, sample=sample, score=score)


@keeping_weights_on_gpu()
def compare_models(models: Sequence[TrainedModel], request: EvaluationRequest) -> None:
    """Score one or more models on the same data, and on the general questions."""
    is_shared = share_heldout_set(models, has_other_data=bool(request.sources))
    models = like_first_run(models)
    compared = [_compare_on_source(models, source, request) for source in request.sources]
    heldout = compare_on_heldout(models, writes_all=request.writes_all) if is_shared else None
    compared = [heldout, *compared] if heldout else compared
    general = [*map(general_score, models)]
    if not compared and not any(general):
        raise UserError("there is nothing to score these models on; name test data with --data")
    data: list[ScoredData] = [heldout.name, *request.sources] if heldout else [*request.sources]
    for number, (model, answers) in enumerate(zip(models, general, strict=True)):
        results = [pair.results[number] for pair in compared]
        measured = [(part, loss.total.mean, score) for part, (loss, score) in zip(data, results, strict=True)]
        note_results(model, measured, general=answers and answers.num_correct)
    if request.predictions:
        scored = (
            (model.id, pair.name, result.score)
            for pair in compared
            for model, result in zip(models, pair.results, strict=True)
        )
        write_predictions(request.predictions, scored)
    pairs = [_measure_pairs(model, request) for model in models]
    if request.as_json:
        say_json(comparison_document(models, compared, general=general) | {"dpo": [*map(pair_entries, pairs)]})
        return
    print_comparison(models, compared, general=general)
    if any(pairs):
        say("", f"{_CHOSEN_ALONE} The DPO loss depends on a run's reference and β.")
    for model, scores in zip(models, pairs, strict=True):
        for part, score in scores.items():
            say(f"{model.name} {model.id[:8]}: {pair_line(part, score)}")
    for model in models if heldout else ():
        if model.source:
            say(f"warning: Held-out scores of {model.name} are too good if it was trained on that data.")
        elif model.lineage.doubt:
            say(f"warning: Held-out scores of {model.name} may be too good: {model.lineage.reason}.")


def _compare_on_source(models: Sequence[TrainedModel], source: Source, request: EvaluationRequest) -> PairedResults:
    """The sample is counted in characters, so it does not depend on a tokenizer.

    Each run reads it by its own rules, because an older one may have learnt other answers, such as the indices of classes.
    """
    num_chars = USUAL_CHARS_PER_TOKEN * request.max_tokens
    samples: dict[int, DocumentSample] = {}
    results = []
    for model in models:
        report = ReadReport()
        if (version := model.manifest.data.reading_version) not in samples:
            samples[version] = sample_documents(model, source, report, reading=request.reading, num_chars=num_chars)
        results.append(result_on_sample(model, samples[version], report, writes_all=request.writes_all))
        _print_report(source.name if model is models[0] else f"{source.name} for {model.name}", report)
    sample, *others = samples.values()
    if len(sample.documents) < sample.num_read:
        counts = f"{len(sample.documents):,} of {sample.num_read:,} records or passages"
        sys.stderr.write(f"{source.name}: a random sample of {counts}; see --max-tokens.\n")
    if any(other.documents != sample.documents for other in others):
        sys.stderr.write(f"{source.name}: an older run reads it by other rules, so do not compare the losses.\n")
    return PairedResults(source.name, results)


def _print_report(name: str, report: ReadReport) -> None:
    sys.stderr.writelines(f"{name}: {line}\n" for line in report.lines()[1:])
    sys.stderr.writelines(f"{line}\n" for line in report.losses.warnings(name))
