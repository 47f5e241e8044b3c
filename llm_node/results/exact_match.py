"""How often a model gives exactly the expected answer.

A low loss can hide many wrong answers, because most tokens of a label follow from its first one. Long answers can be right in
many ways, so only short ones are compared.
"""

import math
import random
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from llm_node.results.examples import Example, HeldoutQuestion, questions_in
from llm_node.results.trained_model import Sampling, TrainedModel
from model.data.shards import Tokens

MAX_ANSWER_TOKENS = 24
MAX_QUESTIONS = 200
"""With this many, the standard error of the accuracy is at most 3.5 percentage points."""
NUM_WRONG_SHOWN = 3
_BATCH_SIZE = 8
_SPARE_TOKENS = 8
"""The model may write the expected text in more tokens."""


class _Case(NamedTuple):
    question: HeldoutQuestion
    expected: list[int]


@dataclass(frozen=True, slots=True, kw_only=True)
class ExactMatches:
    """The result for `num_asked` of the `num_available` short answers. `wrong` has a few of the wrong ones."""

    num_correct: int
    num_asked: int
    num_available: int
    wrong: Sequence[Example]


def count_exact_matches(trained: TrainedModel, tokens: Tokens, *, deadline_s: float = math.inf) -> ExactMatches | None:
    """Decode the first answer of each conversation greedily, and compare it apart from the white space around it.

    Args:
        deadline_s: the `time.monotonic()` after which no more answers count. The questions are asked in a random order.

    Returns:
        None unless most conversations have a short answer.
    """
    questions = questions_in(tokens, trained)
    cases = [_Case(question, answer) for question in questions if (answer := _short_answer(question, trained))]
    if 2 * len(cases) <= len(questions):
        return None
    chosen = random.Random(0).sample(cases, min(len(cases), MAX_QUESTIONS))
    results: list[Example] = []
    for start in range(0, len(chosen), _BATCH_SIZE):
        answered = _answer(trained, chosen[start : start + _BATCH_SIZE], deadline_s=deadline_s)
        if time.monotonic() >= deadline_s:  # unfinished answers would count as wrong
            break
        results += answered
    wrong = [result for result in results if result.after != result.expected]
    return ExactMatches(
        num_correct=len(results) - len(wrong),
        num_asked=len(results),
        num_available=len(cases),
        wrong=wrong[:NUM_WRONG_SHOWN],
    )


def _short_answer(question: HeldoutQuestion, trained: TrainedModel) -> list[int]:
    """The tokens before the end of the turn; empty if there are too many, or if the conversation is cut off."""
    end_ids = trained.end_ids
    ends = (place for place, token in enumerate(question.rest[: MAX_ANSWER_TOKENS + 1]) if token in end_ids)
    return question.rest[: next(ends, 0)]


def _answer(trained: TrainedModel, cases: Sequence[_Case], *, deadline_s: float) -> list[Example]:
    greedy = Sampling(max_tokens=max(len(case.expected) for case in cases) + _SPARE_TOKENS, temperature=0.0)
    answers = trained.answer_all([case.question.prompt for case in cases], greedy, deadline_s=deadline_s)
    return [
        Example(
            prompt=case.question.text, expected=trained.tokenizer.decode(case.expected).strip(), after=answer.strip()
        )
        for case, answer in zip(cases, answers, strict=True)
    ]
