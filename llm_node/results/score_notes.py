"""Turns the results of `train` and `evaluate` into stored scores. stored_scores.py must not import torch."""

from collections.abc import Sequence

from llm_node.results.forgetting import GENERAL_QUESTIONS
from llm_node.results.scores import AnswerScore
from llm_node.results.stored_scores import GENERAL, StoredScore, note_scores
from llm_node.results.trained_model import TrainedModel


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
