"""Asks the initial and the trained model all test questions of the demo, and shows the result in 80 columns."""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from typing import NamedTuple

from llm_node.cli.whole_run.demo_skills import Skill
from llm_node.results.trained_model import Sampling, TrainedModel

NUM_SHOWN = 3
"""The first questions of each skill are shown, whether their answers are correct or not."""
_SAMPLING = Sampling(max_tokens=16)
_BEFORE_CHARS = 18
_AFTER_CHARS = 32


class ShownAnswer(NamedTuple):
    """What both models answer to a question, and the correct answer."""

    question: str
    before: str
    after: str
    expected: str


class SkillScore(NamedTuple):
    """The result of one skill's test questions."""

    name: str
    num_questions: int
    num_correct_before: int
    num_correct_after: int
    shown: list[ShownAnswer]


def score_skills(start: TrainedModel, trained: TrainedModel, skills: Sequence[Skill]) -> list[SkillScore]:
    """Test both models. An answer is correct only if it is exactly the expected text."""
    with closing(trained.prompter()) as prompter:

        def ask(model: TrainedModel, question: str) -> Iterator[str]:
            written = model.answer(prompter.prompt([{"role": "user", "content": question}]), _SAMPLING)
            return (chunk.answer for chunk in prompter.split_chunks(written))

        def num_correct(model: TrainedModel, skill: Skill) -> int:
            return sum(is_correct(ask(model, question), expected) for question, expected in skill.test.items())

        def shown(skill: Skill) -> list[ShownAnswer]:
            return [
                ShownAnswer(question, "".join(ask(start, question)), "".join(ask(trained, question)), expected)
                for question, expected in itertools.islice(skill.test.items(), NUM_SHOWN)
            ]

        return [
            SkillScore(
                skill.name, len(skill.test), num_correct(start, skill), num_correct(trained, skill), shown(skill)
            )
            for skill in skills
        ]


def is_correct(chunks: Iterable[str], expected: str) -> bool:
    """Whether the chunks give exactly this text. To save time, none is read after a wrong one."""
    text = ""
    for chunk in chunks:
        text += chunk
        if not expected.startswith(text):
            return False
    return text == expected


def answer_lines(scores: Sequence[SkillScore]) -> list[str]:
    """A table with each skill's score and its first questions."""
    lines = [
        "Each peer had examples of only one skill. They trained one model together,",
        "from random weights. All test questions are new: no peer has trained on them.",
        "",
        _row("", "before", "after"),
    ]
    for score in scores:
        before, after = (
            f"{count}/{score.num_questions} correct" for count in (score.num_correct_before, score.num_correct_after)
        )
        lines.append(_row(score.name.capitalize(), before, after))
        for answer in score.shown:
            mark = "ok" if answer.after == answer.expected else "WRONG"
            lines.append(_row(f"  {answer.question}", answer.before, answer.after, mark))
        lines.append("")
    return lines


def _row(label: str, before: str, after: str, mark: str = "") -> str:
    return f"{label:19}{_cell(before, _BEFORE_CHARS)}  {_cell(after, _AFTER_CHARS)}  {mark}".rstrip()


def _cell(text: str, width: int) -> str:
    """Random weights write any bytes, which could control the terminal or have another width."""
    plain = "".join(char if " " <= char <= "~" else "?" for char in text)
    return f"{plain[: width - 1]}…" if len(plain) > width else plain.ljust(width)
