"""Finds out whether a fine-tuned chat model still answers general questions.

After training on one narrow task, a model often treats every message as that task. The held-out loss cannot show this,
because it is measured on the same task. So the model gets a few easy questions, as it would in `llm-node chat`. Writing is slow
on a CPU, so the initial model is asked only if most answers are wrong, and only until it is clear that it did better.
"""

import functools
import re
from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass

from llm_node.results.asking import Query, ask
from llm_node.results.examples import Example
from llm_node.results.trained_model import TrainedModel
from model.data.prompting import Prompter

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
        is_complete: false if it ran out of time. Then the other fields mean nothing.
        lost: the first questions that only the initial model answers correctly. Empty unless `are_mostly_wrong`.
        has_timed_out: whether the initial model ran out of time, so that `lost` may be incomplete.
        could_keep_skills: whether `--keep-skills` is a remedy that the run has not used.
    """

    num_correct: int
    is_complete: bool = True
    lost: Sequence[Example] = ()
    has_timed_out: bool = False
    could_keep_skills: bool = True

    @property
    def are_mostly_wrong(self) -> bool:
        return 2 * self.num_correct < len(GENERAL_QUESTIONS)

    @property
    def has_forgotten(self) -> bool:
        """Whether most answers are wrong, and the initial model did clearly better."""
        return len(self.lost) >= _MIN_LOST


class GeneralQuiz:
    """Ask `for_trained`, then `for_start()`, and then take the `result()`. An answer is cut off as soon as it is correct.

    There are no queries if the run did not begin with a model that could answer them, or has diverged.
    """

    def __init__(self, trained: TrainedModel, prompter: Prompter) -> None:
        manifest = trained.manifest
        could_answer = manifest.is_fine_tuning and manifest.num_parameters >= MIN_PARAMETERS
        is_asked = could_answer and manifest.may_have_conversations and not trained.has_diverged
        self._after = {
            question: Query(
                prompt=prompt, answer_tokens=_ANSWER_TOKENS, is_enough=functools.partial(is_correct, question)
            )
            for question in (GENERAL_QUESTIONS if is_asked else ())
            if (prompt := prompter.prompt([{"role": "user", "content": question}]))
        }
        self._before: dict[str, Query] = {}
        self._could_keep_skills = is_asked and not (manifest.data.rehearsal or manifest.stages or manifest.dpo_beta)
        self._known_before: set[str] = set()
        self.for_trained = [*self._after.values()]

    def for_start(self) -> list[Query]:
        """The queries for the initial model: those that the trained one has failed, if these are most."""
        if (answers := self.result()) and answers.is_complete and answers.are_mostly_wrong:
            for question, after in self._after.items():
                if not is_correct(question, after.answer):
                    is_enough = functools.partial(self._is_enough_before, question)
                    self._before[question] = Query(
                        prompt=after.prompt, answer_tokens=_ANSWER_TOKENS, is_enough=is_enough
                    )
        return [*self._before.values()]

    def _is_enough_before(self, question: str, answer: str) -> bool:
        if is_correct(question, answer):
            self._known_before.add(question)
        return question in self._known_before or len(self._known_before) >= _MIN_LOST

    def result(self) -> GeneralAnswers | None:
        """None if there were no queries."""
        if not self._after:
            return None
        lost = [
            Example(prompt=question, before=before.answer, after=self._after[question].answer)
            for question, before in self._before.items()
            if is_correct(question, before.answer)
        ]
        return GeneralAnswers(
            num_correct=sum(is_correct(question, after.answer) for question, after in self._after.items()),
            is_complete=not any(after.is_late for after in self.for_trained),
            lost=lost[:_MIN_LOST],
            has_timed_out=any(before.is_late for before in self._before.values()),
            could_keep_skills=self._could_keep_skills,
        )


def ask_general_questions(start: TrainedModel, trained: TrainedModel) -> GeneralAnswers | None:
    """The result of a `GeneralQuiz` without a time limit."""
    with closing(trained.prompter()) as prompter:
        quiz = GeneralQuiz(trained, prompter)
        ask(trained, prompter, quiz.for_trained)
        ask(start, prompter, quiz.for_start())
    return quiz.result()


def is_correct(question: str, answer: str) -> bool:
    """Whether this is a correct answer to one of GENERAL_QUESTIONS."""
    return re.search(rf"\b{GENERAL_QUESTIONS[question]}", answer, re.IGNORECASE) is not None
