"""Lets a model write the first answer of each conversation, for scores.py."""

import math
import random
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import closing

from llm_node.results.asking import REASONING_TOKENS, Query, ask, batches, max_asked_tokens, question_prompt
from llm_node.results.scores import AnswerScore, Prediction, is_json
from llm_node.results.trained_model import TrainedModel
from model.data.prompting import Prompter
from model.data.questions import HeldoutQuestion
from node.computing.device_choice import keeping_weights_on_gpu

QUICK_QUESTIONS = 200
"""With this many, the standard error of the accuracy is at most 3.5 percentage points."""
QUICK_S = 20.0
"""A quick scoring begins no further batch after this time."""
FIRST_QUESTIONS = 24
"""The first batch of a quick scoring is small, so that a slow model finishes it."""
OUT_OF_TIME = "the time is limited; `llm-node evaluate` scores all"
_LABEL_TOKENS = 24
_SPARE_TOKENS = 32
_WRONG_CHARS = 120
"""This much of a wrong text is enough to see what is wrong, and to know a label."""


class Scoring:
    """The queries for some conversations, in a random order.

    Args:
        is_quick: ask only a sample, and none if most answers are long text, which can be right in many ways.
        writes_all: whether to finish an answer that is already known to be wrong.
    """

    def __init__(
        self,
        model: TrainedModel,
        prompter: Prompter,
        questions: Sequence[HeldoutQuestion],
        *,
        is_quick: bool = False,
        writes_all: bool = False,
    ) -> None:
        self._model = model
        self._prompter = prompter
        self._writes_all = writes_all
        self._skipped: Counter[str] = Counter()
        self._begun_s = time.monotonic()
        self._limit_s = QUICK_S if is_quick else math.inf
        self._questions: dict[Query, HeldoutQuestion] = {}
        usable = [question for question in questions if question.answer]
        self._skipped["the answer is empty or a tool call"] = len(questions) - len(usable)
        if is_quick and 2 * sum(map(self._is_long_text, usable)) >= len(usable):
            self._skipped["most answers are long text; `llm-node evaluate` scores them"] = len(usable)
            usable = []
        self._num_usable = len(usable)
        for question in random.Random(0).sample(usable, len(usable))[: QUICK_QUESTIONS if is_quick else None]:
            if prompt := question_prompt(model, prompter, question):
                self._questions[self._query(question, prompt)] = question
            else:
                self._skipped["the prompt is too long, or the chat template refuses it"] += 1
                self._num_usable -= 1

    @property
    def first_queries(self) -> list[Query]:
        """The queries that a caller may ask together with its own, before it calls `finish`."""
        return next(batches([*self._questions][:FIRST_QUESTIONS]), [])

    def finish(self, *, deadline_s: float = math.inf) -> AnswerScore:
        """Ask the remaining questions. `deadline_s` is the `time.monotonic()` at which all answers are cut off."""
        for batch in batches([query for query in self._questions if query.reply is None]):
            if time.monotonic() - self._begun_s < self._limit_s:
                ask(self._model, self._prompter, batch, deadline_s=deadline_s)
        predictions = []
        for query, question in self._questions.items():
            if query.reply is None or query.is_late:  # later answers would favour the short ones
                break
            predictions.append(
                Prediction(question=question, reasoning=query.reply.reasoning, answer=query.reply.answer)
            )
        unasked = {OUT_OF_TIME: self._num_usable - len(predictions)}
        return AnswerScore(predictions=predictions, skipped=self._skipped + Counter(unasked))

    def _query(self, question: HeldoutQuestion, prompt: list[int]) -> Query:
        expected = question.answer or ""
        may_stop = not self._writes_all and not is_json(expected)
        # The model may write the same value in more tokens, as in JSON with indentation.
        answer_tokens = 2 * self._num_tokens(expected) + _SPARE_TOKENS
        return Query(
            prompt=prompt,
            answer_tokens=min(answer_tokens, max_asked_tokens(self._model)),
            reasoning_tokens=max(REASONING_TOKENS, 2 * self._num_tokens(question.reasoning)),
            is_enough=lambda text: may_stop and len(text) > _WRONG_CHARS and not _may_become(text, expected),
        )

    def _is_long_text(self, question: HeldoutQuestion) -> bool:
        answer = question.answer or ""
        return self._num_tokens(answer) > _LABEL_TOKENS and not is_json(answer)

    def _num_tokens(self, text: str) -> int:
        return len(self._model.tokenizer.encode_conversations([text])[0][0])


def _may_become(text: str, expected: str) -> bool:
    """The last character of a text that is being written may still be incomplete."""
    return expected.startswith(text.rstrip("\N{REPLACEMENT CHARACTER}").strip())


@keeping_weights_on_gpu()
def score_answers(
    model: TrainedModel, questions: Sequence[HeldoutQuestion], *, writes_all: bool = False
) -> AnswerScore:
    """The score on all these conversations. See `Scoring`."""
    with closing(model.prompter()) as prompter:
        return Scoring(model, prompter, questions, writes_all=writes_all).finish()
