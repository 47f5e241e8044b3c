"""How often a model gives exactly the expected answer.

A low loss can hide many wrong answers, because most tokens of a label follow from its first one. Long answers can be right in
many ways, so only short ones are compared. Reasoning is never compared.
"""

import math
import random
import time
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import NamedTuple

from llm_node.results.asking import REASONING_TOKENS, ask_all, question_prompt
from llm_node.results.examples import Example
from llm_node.results.trained_model import TrainedModel
from model.data.prompting import Prompter
from model.data.questions import HeldoutQuestion

MAX_ANSWER_TOKENS = 24
MAX_QUESTIONS = 200
"""With this many, the standard error of the accuracy is at most 3.5 percentage points."""
NUM_WRONG_SHOWN = 3
_BATCH_SIZE = 8
_SPARE_TOKENS = 8
"""The model may write the expected text in more tokens."""


class _Case(NamedTuple):
    question: HeldoutQuestion
    prompt: list[int]


@dataclass(frozen=True, slots=True, kw_only=True)
class ExactMatches:
    """The result for `num_asked` of the `num_available` short answers. `wrong` has a few of the wrong ones."""

    num_correct: int
    num_asked: int
    num_available: int
    wrong: Sequence[Example]


def count_exact_matches(
    trained: TrainedModel, questions: Sequence[HeldoutQuestion], *, deadline_s: float = math.inf
) -> ExactMatches | None:
    """Decode the first answer of each conversation greedily, and compare it apart from the white space around it.

    Args:
        deadline_s: the `time.monotonic()` after which no more answers count. The questions are asked in a random order.

    Returns:
        None unless most conversations have a short answer.
    """
    short = [question for question in questions if 0 < _num_tokens(question.answer, trained) <= MAX_ANSWER_TOKENS]
    if 2 * len(short) <= len(questions):
        return None
    results: list[Example] = []
    with closing(trained.prompter()) as prompter:
        chosen = random.Random(0).sample(short, min(len(short), MAX_QUESTIONS))
        cases = [
            _Case(question, prompt) for question in chosen if (prompt := question_prompt(trained, prompter, question))
        ]
        if not cases:
            return None
        for start in range(0, len(cases), _BATCH_SIZE):
            answered = _answer(trained, prompter, cases[start : start + _BATCH_SIZE], deadline_s=deadline_s)
            if time.monotonic() >= deadline_s:  # unfinished answers would count as wrong
                break
            results += answered
    wrong = [result for result in results if result.after != result.expected]
    return ExactMatches(
        num_correct=len(results) - len(wrong),
        num_asked=len(results),
        num_available=len(short),
        wrong=wrong[:NUM_WRONG_SHOWN],
    )


def _num_tokens(text: str | None, trained: TrainedModel) -> int:
    return len(trained.tokenizer.encode_conversations([text or ""])[0][0])


def _answer(trained: TrainedModel, prompter: Prompter, cases: Sequence[_Case], *, deadline_s: float) -> list[Example]:
    questions = [case.question for case in cases]
    replies = ask_all(
        trained,
        prompter,
        [case.prompt for case in cases],
        answer_tokens=max(_num_tokens(question.answer, trained) for question in questions) + _SPARE_TOKENS,
        reasoning_tokens=max(REASONING_TOKENS, *(2 * _num_tokens(asked.reasoning, trained) for asked in questions)),
        deadline_s=deadline_s,
    )
    return [
        Example(
            prompt=question.messages[-1]["content"],
            expected=question.answer,
            reasoning=reply.reasoning,
            after=reply.answer,
        )
        for question, reply in zip(questions, replies, strict=True)
    ]
