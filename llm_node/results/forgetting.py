"""Finds out whether a fine-tuned chat model still answers general questions.

After training on one narrow task, a model often treats every message as that task. The held-out loss cannot show this,
because it is measured on the same task. So the model gets a few easy questions, as it would in `llm-node chat`. Writing is slow
on a CPU, so the initial model is asked only if most answers are wrong, and only until it is clear that it did better.
"""

import math
import re
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import islice

from llm_node.results.asking import ask_all
from llm_node.results.examples import Example
from llm_node.results.trained_model import TrainedModel

GENERAL_QUESTIONS = {
    "What is the capital of Italy?": "rome",
    "What is the name of the largest planet?": "jupiter",
    "Who wrote Hamlet?": "shakespeare",
    "What colour is a ripe tomato?": "red",
    "What is a baby dog called?": "pup",
    "Which language is spoken in Mexico?": "spanish",
    "Who was the first president of the United States?": "washington",
    "On which continent is Kenya?": "africa",
    "What is the capital of Japan?": "tokyo",
    "Which gas do people need to breathe?": "oxygen",
}
"""A correct answer has a word that begins with the given letters."""
MIN_PARAMETERS = 50_000_000
"""Smaller models are not asked, because they are unlikely to know the answers."""
_MIN_LOST = 3
"""Any training changes one or two answers of a small model."""
_ANSWER_TOKENS = 32


@dataclass(frozen=True, slots=True, kw_only=True)
class GeneralAnswers:
    """How the trained model answers GENERAL_QUESTIONS.

    Attributes:
        lost: the first questions that only the initial model answers correctly. Empty unless `are_mostly_wrong`.
        has_timed_out: whether the initial model ran out of time, so that `lost` may be incomplete.
    """

    num_correct: int
    lost: Sequence[Example] = ()
    has_timed_out: bool = False

    @property
    def are_mostly_wrong(self) -> bool:
        return 2 * self.num_correct < len(GENERAL_QUESTIONS)

    @property
    def has_forgotten(self) -> bool:
        """Whether most answers are wrong, and the initial model did clearly better."""
        return len(self.lost) >= _MIN_LOST


def ask_general_questions(
    start: TrainedModel, trained: TrainedModel, *, deadline_s: float = math.inf
) -> GeneralAnswers | None:
    """None if the run did not begin with a model that could answer them, or has diverged.

    Raises:
        TimeoutError: `time.monotonic()` has reached `deadline_s` before the trained model has answered.
    """
    manifest = trained.manifest
    could_answer = manifest.is_fine_tuning and manifest.num_parameters >= MIN_PARAMETERS
    if not could_answer or trained.has_diverged or not (prompts := _prompts(trained)):
        return None
    answers = _answers(trained, prompts, deadline_s=deadline_s)
    if time.monotonic() >= deadline_s:  # unfinished answers would count as wrong
        raise TimeoutError
    wrong = {question: prompts[question] for question, answer in answers.items() if not _is_correct(question, answer)}
    result = GeneralAnswers(num_correct=len(answers) - len(wrong))
    if not result.are_mostly_wrong:
        return result
    lost = (
        Example(prompt=question, before=before, after=answers[question])
        for question, before in _answers(start, wrong, deadline_s=deadline_s, max_correct=_MIN_LOST).items()
        if _is_correct(question, before)
    )
    return replace(result, lost=[*islice(lost, _MIN_LOST)], has_timed_out=time.monotonic() >= deadline_s)


def _prompts(model: TrainedModel) -> dict[str, list[int]]:
    """The tokens of each question. Empty if the model has no chat template, or if that refuses them."""
    if not model.manifest.may_have_conversations:
        return {}
    with closing(model.prompter()) as prompter:
        prompts = {question: prompter.prompt([{"role": "user", "content": question}]) for question in GENERAL_QUESTIONS}
    return {question: prompt for question, prompt in prompts.items() if prompt}


def _answers(
    model: TrainedModel, prompts: Mapping[str, list[int]], *, deadline_s: float, max_correct: float = math.inf
) -> dict[str, str]:
    """To save time, an answer is cut off as soon as it is correct. Generation stops after `max_correct` correct answers."""
    questions = [*prompts]
    correct: set[int] = set()

    def is_enough(number: int, answer: str) -> bool:
        if _is_correct(questions[number], answer):
            correct.add(number)
        return number in correct or len(correct) >= max_correct

    with closing(model.prompter()) as prompter:
        replies = ask_all(
            model,
            prompter,
            [*prompts.values()],
            answer_tokens=_ANSWER_TOKENS,
            deadline_s=deadline_s,
            is_enough=is_enough,
        )
    return {question: reply.answer for question, reply in zip(questions, replies, strict=True)}


def _is_correct(question: str, answer: str) -> bool:
    return re.search(rf"\b{GENERAL_QUESTIONS[question]}", answer, re.IGNORECASE) is not None
