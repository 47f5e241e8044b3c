"""Turns the results of `train` and `evaluate` into stored scores. stored_scores.py must not import torch."""

from collections.abc import Mapping, Sequence

from llm_node.results.forgetting import GENERAL_QUESTIONS
from llm_node.results.scores import AnswerScore
from llm_node.results.stored_scores import GENERAL, StoredScore, note_scores
from llm_node.results.trained_model import TrainedModel
from model.evaluate import LossSum


def note_results(
    model: TrainedModel, results: Sequence[tuple[str, float, AnswerScore | None]], *, general: int | None
) -> None:
    """Remember for `llm-node runs` the loss and the score on each named data, and the correct general answers."""
    scores = []
    for name, loss, score in results:
        right, asked = score.accuracy if score else (0, 0)
        scores.append(StoredScore(data=name, round=model.round, loss=loss, right=right, asked=asked))
    if general is not None:
        scores.append(StoredScore(data=GENERAL, round=model.round, right=general, asked=len(GENERAL_QUESTIONS)))
    if model.run_folder:
        note_scores(model.run_folder, scores)


def note_pair_results(model: TrainedModel, results: Mapping[str, LossSum]) -> None:
    """Like `note_results`, for the DPO loss and the correct pairs."""
    scores = [
        StoredScore(
            data=f"{name}, DPO",
            round=model.round,
            loss=pairs.mean,
            right=int(pairs.num_correct),
            asked=pairs.num_tokens,
        )
        for name, pairs in results.items()
    ]
    if model.run_folder and scores:
        note_scores(model.run_folder, scores)
