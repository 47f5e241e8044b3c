"""What a model writes for a few held-out prompts, before and after its training."""

import math
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import islice

import numpy as np

from llm_node.results.asking import ask_all, question_prompt
from llm_node.results.trained_model import CUT_OFF, Sampling, TrainedModel
from model.data.prompting import Reply
from model.data.questions import HeldoutQuestion
from model.data.shards import Tokens

NUM_EXAMPLES = 3
_AFTER_TOKENS = 64
_BEFORE_TOKENS = 24
"""The beginning of the old answer is enough to see the difference."""
_MIN_USEFUL_TOKENS = 8
_TEXT_PROMPT_TOKENS = 16

_Writer = Callable[[TrainedModel, int, float], list[Reply]]
"""Gets a model, the most tokens of an answer, and a deadline. It returns one reply for each example."""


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


def write_examples(
    start: TrainedModel,
    trained: TrainedModel,
    questions: Sequence[HeldoutQuestion],
    *,
    text: Tokens,
    limit_s: float = math.inf,
) -> list[Example]:
    """Let both models answer the first held-out questions. If there are none, they continue chunks of the held-out text.
    Each model has half of `limit_s`. Answers that are cut off after a few tokens are left out."""
    with closing(trained.prompter()) as prompter:
        prompted = ((question, question_prompt(trained, prompter, question)) for question in questions)
        if asked := [*islice(((question, prompt) for question, prompt in prompted if prompt), NUM_EXAMPLES)]:

            def answer(model: TrainedModel, max_tokens: int, deadline_s: float) -> list[Reply]:
                prompts = [prompt for _, prompt in asked]
                return ask_all(model, prompter, prompts, answer_tokens=max_tokens, deadline_s=deadline_s)

            shown = [question.messages[-1]["content"] for question, _ in asked]
            return _compare(start, trained, shown, write=answer, limit_s=limit_s)
    chunks = np.array_split(text[text >= 0], NUM_EXAMPLES)
    beginnings = [chunk[:_TEXT_PROMPT_TOKENS].tolist() for chunk in chunks if len(chunk)]

    def continue_texts(model: TrainedModel, max_tokens: int, deadline_s: float) -> list[Reply]:
        sampling = Sampling(max_tokens=max_tokens, temperature=0.7, top_p=0.9)
        texts = model.answer_all(beginnings, sampling, deadline_s=deadline_s)
        return [Reply(answer=model.tokenizer.without_special(text)) for text in texts]

    return _compare(start, trained, [*map(trained.tokenizer.decode, beginnings)], write=continue_texts, limit_s=limit_s)


def _compare(
    start: TrainedModel, trained: TrainedModel, prompts: list[str], *, write: _Writer, limit_s: float
) -> list[Example]:
    after = write(trained, _AFTER_TOKENS, time.monotonic() + limit_s / 2)
    before = None
    if trained.manifest.is_fine_tuning and any(_is_useful("".join(reply), trained) for reply in after):
        before = write(start, _BEFORE_TOKENS, time.monotonic() + limit_s / 2)
    return [
        Example(
            prompt=prompt,
            before=before[number].answer if before and _is_useful(before[number].answer, start) else None,
            reasoning=after[number].reasoning,
            after=after[number].answer,
        )
        for number, prompt in enumerate(prompts)
        if _is_useful("".join(after[number]), trained)
    ]


def _is_useful(written: str, model: TrainedModel) -> bool:
    text = written.removesuffix(CUT_OFF)
    return text == written or len(model.tokenizer.encode(text)) >= _MIN_USEFUL_TOKENS
