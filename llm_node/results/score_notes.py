"""Turns the results of `train` and `evaluate` into stored scores. stored_scores.py must not import torch."""

import hashlib
import os
from collections.abc import Mapping, Sequence
from urllib.parse import urlsplit

from llm_node.results.forgetting import GENERAL_QUESTIONS
from llm_node.results.scores import AnswerScore
from llm_node.results.stored_scores import GENERAL, StoredScore, note_scores
from llm_node.results.trained_model import TrainedModel
from model.data.reading.sources import Source
from model.evaluate import LossSum
from protocol.helpers.safe_text import printable

type ScoredData = str | Source
"""The name of a run's held-out set, or other data."""


def data_name(data: ScoredData) -> str:
    """The short name, which two sources can share."""
    return data if isinstance(data, str) else data.name


def _place(data: ScoredData) -> str:
    """An address is stored without its password. Its query may be one too, so a short hash stands for that."""
    if isinstance(data, str) or data.is_on_hub:
        return ""
    if data.is_remote:
        address = urlsplit(data.location)
        query = f"?{hashlib.sha256(os.fsencode(address.query)).hexdigest()[:6]}" * bool(address.query)
        return printable(f"{address.netloc.rpartition('@')[2]}{address.path}{query}")
    return printable(os.path.realpath(data.location)) if os.path.exists(data.location) else ""


def note_results(
    model: TrainedModel, results: Sequence[tuple[ScoredData, float, AnswerScore | None]], *, general: int | None
) -> None:
    """Remember for `llm-node runs` the loss and the score on each named data, and the correct general answers."""
    scores = []
    for data, loss, score in results:
        right, asked = score.accuracy if score else (0, 0)
        scores.append(
            StoredScore(
                data=data_name(data), place=_place(data), round=model.round, loss=loss, right=right, asked=asked
            )
        )
    if general is not None:
        scores.append(StoredScore(data=GENERAL, round=model.round, right=general, asked=len(GENERAL_QUESTIONS)))
    if model.run_folder:
        note_scores(model.run_folder, scores)


def note_pair_results(model: TrainedModel, results: Mapping[ScoredData, LossSum]) -> None:
    """Like `note_results`, for the DPO loss and the correct pairs."""
    scores = [
        StoredScore(
            data=f"{data_name(data)}, DPO",
            place=_place(data),
            round=model.round,
            loss=pairs.mean,
            right=int(pairs.num_correct),
            asked=pairs.num_tokens,
        )
        for data, pairs in results.items()
    ]
    if model.run_folder and scores:
        note_scores(model.run_folder, scores)
