"""What a model writes for a few held-out prompts, before and after its training."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice

import numpy as np

from llm_node.results.asking import Query, question_prompt
from llm_node.results.trained_model import CUT_OFF, Sampling, TrainedModel
from model.data.prompting import Prompter, Reply
from model.data.questions import HeldoutQuestion
from model.data.shards import Tokens

NUM_EXAMPLES = 3
_AFTER_TOKENS = 64
_BEFORE_TOKENS = 24
"""The beginning of the old answer is enough to see the difference."""
_MIN_USEFUL_TOKENS = 8
_TEXT_PROMPT_TOKENS = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Example:
    """A question or the beginning of a text, and what the models write. `before` is None for random weights.

    Attributes:
        reasoning: what the trained model has written before its answer `after`.
    """

    prompt: str
    expected: str | None = None
    before: str | None = None
    reasoning: str = ""
    after: str


class ExampleQuestions:
    """The first held-out questions. Ask `for_trained`, then `for_start()`, and then take the `result()`."""

    def __init__(self, trained: TrainedModel, prompter: Prompter, questions: Sequence[HeldoutQuestion]) -> None:
        prompted = ((question, question_prompt(trained, prompter, question)) for question in questions)
        asked = [*islice(((question, prompt) for question, prompt in prompted if prompt), NUM_EXAMPLES)]
        self._trained = trained
        self._shown = [question.messages[-1]["content"] for question, _ in asked]
        self.for_trained = [Query(prompt=prompt, answer_tokens=_AFTER_TOKENS) for _, prompt in asked]
        self._for_start = [Query(prompt=prompt, answer_tokens=_BEFORE_TOKENS) for _, prompt in asked]

    def for_start(self) -> list[Query]:
        """The queries for the initial model, if its answers would be shown."""
        return self._for_start if _needs_before(self._trained, _replies(self.for_trained)) else []

    def result(self) -> list[Example]:
        """Answers that are cut off after a few tokens are left out."""
        return _examples(self._trained, self._shown, before=_replies(self._for_start), after=_replies(self.for_trained))


def continue_texts(start: TrainedModel, trained: TrainedModel, text: Tokens, *, limit_s: float) -> list[Example]:
    """Let both models continue chunks of a text, each for at most `limit_s`."""
    chunks = np.array_split(text[text >= 0], NUM_EXAMPLES)
    beginnings = [chunk[:_TEXT_PROMPT_TOKENS].tolist() for chunk in chunks if len(chunk)]

    def write(model: TrainedModel, max_tokens: int) -> list[Reply]:
        sampling = Sampling(max_tokens=max_tokens, temperature=0.7, top_p=0.9)
        texts = model.answer_all(beginnings, sampling, deadline_s=time.monotonic() + limit_s)
        template = model.manifest.tokenizer.chat_template
        return [Reply(answer=model.tokenizer.without_markers(text, template)) for text in texts]

    after = write(trained, _AFTER_TOKENS)
    before = write(start, _BEFORE_TOKENS) if _needs_before(trained, after) else []
    return _examples(trained, [*map(trained.tokenizer.decode, beginnings)], before=before, after=after)


def _replies(queries: Sequence[Query]) -> list[Reply]:
    return [query.reply for query in queries if query.reply is not None]


def _needs_before(trained: TrainedModel, after: Sequence[Reply]) -> bool:
    return trained.manifest.is_fine_tuning and any(_is_useful("".join(reply), trained) for reply in after)


def _examples(
    trained: TrainedModel, prompts: Sequence[str], *, before: Sequence[Reply], after: Sequence[Reply]
) -> list[Example]:
    return [
        Example(
            prompt=prompt,
            before=before[number].answer if before and _is_useful(before[number].answer, trained) else None,
            reasoning=after[number].reasoning,
            after=after[number].answer,
        )
        for number, prompt in enumerate(prompts)
        if _is_useful("".join(after[number]), trained)
    ]


def _is_useful(written: str, model: TrainedModel) -> bool:
    text = written.removesuffix(CUT_OFF)
    return text == written or len(model.tokenizer.encode(text)) >= _MIN_USEFUL_TOKENS
