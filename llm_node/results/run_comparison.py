"""Compares the trained models of several runs on the same data."""

import json
import math
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from llm_node.results.evaluation import (
    DocumentSample,
    TextLoss,
    encode_sample,
    heldout_questions,
    heldout_tokens,
    text_loss,
    with_room_for,
)
from llm_node.results.exact_match import score_answers
from llm_node.results.scores import AnswerScore, Prediction
from llm_node.results.trained_model import TrainedModel
from model.data.reading.report import ReadReport
from model.data.shards import between_boundaries
from node.storage.home import blobs_of
from protocol.errors import UserError
from protocol.identity import BlobId


class RunResult(NamedTuple):
    """The result of one run on some data."""

    loss: TextLoss
    score: AnswerScore


class PairedResults(NamedTuple):
    """The results of all runs on the data with this name. The first run is tested against each of the others."""

    name: str
    results: Sequence[RunResult]

    def num_only_correct(self, other: int) -> tuple[int, int]:
        """For the first run and for the one with this index, the questions that only it answers correctly."""
        first, second = (self.results[number].score.predictions for number in (0, other))
        return _num_only_correct(first, second), _num_only_correct(second, first)

    def p_value(self, other: int) -> float:
        """How often two equally good models would differ this much, by McNemar's exact test."""
        counts = self.num_only_correct(other)
        tail = sum(math.comb(sum(counts), count) for count in range(min(counts) + 1))
        return min(2 * tail / (1 << sum(counts)), 1.0)


def _num_only_correct(own: Sequence[Prediction], others: Sequence[Prediction]) -> int:
    correct = Counter(json.dumps(prediction.question) for prediction in own if prediction.is_correct)
    wrong = Counter(json.dumps(prediction.question) for prediction in others if not prediction.is_correct)
    return (correct & wrong).total()


def share_heldout_set(runs: Sequence[TrainedModel], *, has_other_data: bool) -> bool:
    """Whether all runs have held out all of the smallest held-out set. Otherwise one may have trained on it.

    Raises:
        UserError: a run is named twice, or there is no data to compare them on.
    """
    first, *others = (run.manifest for run in runs)
    if first.run_id in [other.run_id for other in others]:
        raise UserError(f"--compare names the run that is evaluated, {first.name}; name the other one with --run")
    if len({other.run_id for other in others}) < len(others):
        raise UserError("--compare names one run twice; name each run once")
    smallest, *larger = _by_heldout_size(runs)
    has_local_data = any(run.manifest.has_local_data for run in runs)
    is_shared = not has_local_data and all(_is_subset(smallest, run) for run in larger)
    if not is_shared and not has_other_data:
        raise UserError("the runs do not hold out the same data; name data that none has trained on with --data")
    return is_shared


def _by_heldout_size(runs: Sequence[TrainedModel]) -> list[TrainedModel]:
    return sorted(runs, key=lambda run: run.manifest.data.heldout_tokens)


def _is_subset(smaller: TrainedModel, larger: TrainedModel) -> bool:
    """Whether the held-out set of `larger` has every conversation and text of that of `smaller`."""
    if smaller.manifest.data.heldout == larger.manifest.data.heldout:
        return True
    if smaller.manifest.memorizes or larger.manifest.memorizes:  # such a set is a sample of the training data
        return False
    samples = []
    for run in (smaller, larger):
        assert run.run_folder
        store = blobs_of(run.run_folder)
        if not store.has(BlobId(run.manifest.data.heldout)):
            return False
        texts = heldout_tokens(run, store).values()
        samples.append({sample.tobytes() for tokens in texts for sample in between_boundaries(tokens)})
    return samples[0] <= samples[1]


def compare_on_heldout(runs: Sequence[TrainedModel], *, writes_all: bool) -> PairedResults:
    """The results of runs that `share_heldout_set`, on the smallest set. See `Scoring` for `writes_all`."""
    smaller = _by_heldout_size(runs)[0]
    assert smaller.run_folder
    store = blobs_of(smaller.run_folder)
    texts = heldout_tokens(smaller, store)
    questions = heldout_questions(smaller, store)
    results = [RunResult(text_loss(run, texts), score_answers(run, questions, writes_all=writes_all)) for run in runs]
    return PairedResults(smaller.manifest.evaluation_set, results)


def compare_on_sample(
    runs: Sequence[TrainedModel], sample: DocumentSample, report: ReadReport, *, writes_all: bool
) -> PairedResults:
    """Each run tokenises all documents of the sample in its own way, and is measured only on their answers.

    Args:
        report: is told what the first run cannot use.
    """
    results = []
    for run in runs:
        encoded = encode_sample(run, sample, report if run is runs[0] else ReadReport(), only_answers=True)
        loss = text_loss(run, {sample.name: encoded.tokens}, longest_tokens=encoded.longest_tokens)
        score = score_answers(with_room_for(run, encoded), encoded.questions, writes_all=writes_all)
        results.append(RunResult(loss, score))
    return PairedResults(sample.name, results)
