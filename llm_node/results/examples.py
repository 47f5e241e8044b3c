"""What a model writes for a few held-out prompts, before and after its training."""

import math
import time
from contextlib import closing
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from llm_node.results.trained_model import Sampling, TrainedModel
from model.data.chat_template import ChatTemplate
from model.data.packing import has_conversations
from model.data.shards import Tokens, between_boundaries

NUM_EXAMPLES = 3
_ANSWERING = Sampling(max_tokens=64)
_CONTINUING = Sampling(max_tokens=64, temperature=0.7, top_p=0.9)
_BEFORE_TOKENS = 24
"""The beginning of the old answer is enough to see the difference."""
_MIN_USEFUL_TOKENS = 8
_TEXT_PROMPT_TOKENS = 16
_HEADER_CHARS = 7
"""This many characters before a user's message are taken for its header, such as "[INST] "."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Example:
    """A question or the beginning of a text, and what the models write. `before` is None for random weights."""

    prompt: str
    expected: str | None = None
    before: str | None = None
    after: str


class HeldoutQuestion(NamedTuple):
    """A conversation's tokens before and from its first trained answer, and the text of the message before that answer."""

    prompt: list[int]
    rest: list[int]
    text: str


def write_examples(
    start: TrainedModel, trained: TrainedModel, heldout: Tokens, *, limit_s: float = math.inf
) -> list[Example]:
    """Let both models answer the first held-out questions. If there are none, they continue chunks of the text.
    Each model has half of `limit_s`. Answers that are cut off after a few tokens are left out."""
    questions = questions_in(heldout, trained)[:NUM_EXAMPLES]
    sampling = _ANSWERING if questions else _CONTINUING
    chunks = np.array_split(heldout[heldout >= 0], NUM_EXAMPLES)
    beginnings = [chunk[:_TEXT_PROMPT_TOKENS].tolist() for chunk in chunks if len(chunk)]
    prompts = [question.prompt for question in questions] or beginnings
    short = replace(sampling, max_tokens=_BEFORE_TOKENS)
    after = trained.answer_all(prompts, sampling, deadline_s=time.monotonic() + limit_s / 2)
    before = None
    if trained.manifest.is_fine_tuning and any(_is_useful(answer, trained) for answer in after):
        before = start.answer_all(prompts, short, deadline_s=time.monotonic() + limit_s / 2)
    return [
        Example(
            prompt=questions[number].text if questions else trained.tokenizer.decode(tokens),
            before=before[number] if before and _is_useful(before[number], start) else None,
            after=after[number],
        )
        for number, tokens in enumerate(prompts)
        if _is_useful(after[number], trained)
    ]


def _is_useful(answer: str, model: TrainedModel) -> bool:
    text = answer.removesuffix(" …")
    return text == answer or len(model.tokenizer.encode(text)) >= _MIN_USEFUL_TOKENS


def _around_question(model: TrainedModel) -> tuple[str, str]:
    """What the chat template writes before a user's message, and between that and the answer."""
    with closing(ChatTemplate(model.manifest.tokenizer.chat_template)) as template:
        header, _, ending = (template.prompt([{"role": "user", "content": "\0"}]) or "").partition("\0")
    return header[-_HEADER_CHARS:], ending


def questions_in(tokens: Tokens, model: TrainedModel) -> list[HeldoutQuestion]:
    """One for each conversation in these stored tokens."""
    if not has_conversations(tokens):
        return []
    tokenizer = model.tokenizer
    header, ending = _around_question(model)
    questions = []
    for sample in between_boundaries(tokens):
        ids = np.maximum(sample, ~sample).tolist()
        prompt = ids[: np.argmax(sample >= 0)]
        text = tokenizer.decode(ids, with_special=True)
        if not prompt and ending and ending in text:  # with `--train-on all`, no token is masked
            prompt = tokenizer.encode_conversations([text.partition(ending)[0] + ending])[0][0]
        if prompt:
            message = _last_message(tokenizer.decode(prompt, with_special=True), header, ending)
            # The answer's first token may include the end of the prompt, such as a space.
            num_shared = len(prompt) if ids[: len(prompt)] == prompt else len(prompt) - 1
            questions.append(HeldoutQuestion(prompt, ids[num_shared:], message))
    return questions


def _last_message(prompt: str, header: str, ending: str) -> str:
    text = prompt.removesuffix(ending)
    return text.rpartition(header)[2] if header else text
