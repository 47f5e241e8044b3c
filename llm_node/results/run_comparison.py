"""Scores one or more models on the same data. Each is the model of a run, or a pretrained one without a run."""

import json
import math
import os
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from llm_node.results.asking import ask
from llm_node.results.evaluation import (
    DocumentSample,
    SourceSample,
    TextLoss,
    encode_sample,
    heldout_questions,
    heldout_tokens,
    text_loss,
    with_room_for,
)
from llm_node.results.exact_match import score_answers
from llm_node.results.forgetting import GENERAL_QUESTIONS, GeneralQuiz
from llm_node.results.scores import AnswerScore, Prediction, Proportion
from llm_node.results.trained_model import TrainedModel
from model.data.documents import Conversation, Document, SourcePlace
from model.data.packing import has_conversations
from model.data.questions import HeldoutQuestion
from model.data.reading.report import ReadReport
from model.data.shards import Tokens, between_boundaries
from node.storage.home import blobs_of
from protocol.errors import UserError
from protocol.identity import BlobId
from protocol.run.step_rule import with_sequence_tokens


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
    correct = Counter(_prompt_key(prediction) for prediction in own if prediction.is_correct)
    wrong = Counter(_prompt_key(prediction) for prediction in others if not prediction.is_correct)
    return (correct & wrong).total()


def _prompt_key(prediction: Prediction) -> str:
    """It lacks the expected answer, which a run with older rules for reading may spell differently."""
    return json.dumps([prediction.question.messages, prediction.question.tools])


def runs_among(models: Sequence[TrainedModel]) -> list[TrainedModel]:
    """The models that have a run."""
    return [model for model in models if not model.source]


def like_first_run(models: Sequence[TrainedModel]) -> list[TrainedModel]:
    """Give the models without a run the sequence length and the rules for reading of the first run, if there is one.

    Longer sequences would lower their loss on plain text.
    """
    runs = runs_among(models)

    def adapted(model: TrainedModel) -> TrainedModel:
        first = runs[0].manifest
        manifest = with_sequence_tokens(
            model.manifest, min(first.sequence_tokens, model.manifest.model.max_sequence_tokens)
        )
        data = manifest.data.model_copy(update={"reading_version": first.data.reading_version})
        return replace(model, manifest=manifest.model_copy(update={"data": data}))

    return [adapted(model) if runs and model.source else model for model in models]


def share_heldout_set(models: Sequence[TrainedModel], *, has_other_data: bool) -> bool:
    """Whether there are runs, and all have held out all of the smallest held-out set. Otherwise one may have trained on it.

    Raises:
        UserError: a model is named twice, or the runs have no data to compare them on.
    """
    first, *others = (os.path.realpath(model.id) for model in models)
    if first in others:
        option = "--model" if models[0].source else "--run"
        raise UserError(
            f"--compare names the model that is evaluated, {models[0].name}; name the other one with {option}"
        )
    if len({*others}) < len(others):
        raise UserError("--compare names one model twice; name each model once")
    if not (runs := runs_among(models)):
        return False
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


def compare_on_heldout(models: Sequence[TrainedModel], *, writes_all: bool) -> PairedResults | None:
    """The results of models that `share_heldout_set`, on the smallest set. See `Scoring` for `writes_all`.

    With a model that has no run, the losses are those of the scored answers, or else of the plain text. None if there is neither.
    """
    smaller = _by_heldout_size(runs_among(models))[0]
    assert smaller.run_folder
    name = smaller.manifest.evaluation_set
    store = blobs_of(smaller.run_folder)
    texts = heldout_tokens(smaller, store)
    questions = heldout_questions(smaller, store)
    if not any(model.source for model in models):
        losses = [text_loss(model, texts) for model in models]
    else:  # the tokens may mean something else to another model
        documents = [_conversation(question) for question in questions if question.answer]
        documents = documents or [text for tokens in texts.values() for text in _plain_texts(smaller, tokens)]
        if not documents:  # only tool calls
            return None
        sample = DocumentSample(name, documents, num_read=len(documents), is_fully_read=True)
        losses = [_loss(model, sample, ReadReport())[0] for model in models]
    scores = [score_answers(model, questions, writes_all=writes_all) for model in models]
    return PairedResults(name, [*map(RunResult, losses, scores, strict=True)])


def _conversation(question: HeldoutQuestion) -> Document:
    answer = {"role": "assistant", "content": question.answer}
    answer |= {"reasoning_content": question.reasoning} if question.reasoning else {}
    messages = [*map(dict, question.messages), answer]
    return Conversation(messages, question.tools, (len(question.messages),), SourcePlace("held-out"))


def _plain_texts(run: TrainedModel, tokens: Tokens) -> list[Document]:
    if has_conversations(tokens):
        return []
    parts = np.split(tokens, np.flatnonzero(tokens == run.tokenizer.eot_id) + 1)
    return [text for part in parts if (text := run.tokenizer.decode(part.tolist()))]


def result_on_sample(model: TrainedModel, sample: DocumentSample, report: ReadReport, *, writes_all: bool) -> RunResult:
    """Each model tokenises all documents of a sample in its own way, and is measured only on their answers.

    Args:
        report: is told what the model cannot use.
    """
    loss, encoded = _loss(model, sample, report)
    return RunResult(loss, score_answers(with_room_for(model, encoded), encoded.questions, writes_all=writes_all))


def _loss(model: TrainedModel, sample: DocumentSample, report: ReadReport) -> tuple[TextLoss, SourceSample]:
    if (
        model.source
        and not model.manifest.may_have_conversations
        and not any(isinstance(document, str) for document in sample.documents)
    ):
        raise UserError(
            f"{model.name} has no chat template for the conversations in {sample.name}; use its instruct version"
        )
    encoded = encode_sample(model, sample, report, only_answers=True)
    return text_loss(model, {sample.name: encoded.tokens}, longest_tokens=encoded.longest_tokens), encoded


def general_score(model: TrainedModel) -> Proportion | None:
    """The model's correct answers to the general questions; None if `GeneralQuiz` does not ask it."""
    with closing(model.prompter()) as prompter:
        quiz = GeneralQuiz(model, prompter)
        ask(model, prompter, quiz.for_trained)
    answers = quiz.result()
    return None if answers is None else Proportion(answers.num_correct, len(GENERAL_QUESTIONS))
