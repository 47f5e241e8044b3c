"""What a model writes for a few held-out prompts, before and after its training."""

import math
import time
from contextlib import closing
from dataclasses import dataclass, replace

import numpy as np

from llm_node.results.trained_model import Sampling, TrainedModel
from model.data.chat_template import ChatTemplate
from model.data.packing import has_conversations
from model.data.shards import Tokens, between_boundaries
from model.data.tokenizer import Tokenizer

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
    before: str | None
    after: str


def write_examples(
    start: TrainedModel, trained: TrainedModel, heldout: Tokens, *, limit_s: float = math.inf
) -> list[Example]:
    """Let both models answer the first held-out questions. If there are none, they continue chunks of the text.
    Each model has half of `limit_s`. Answers that are cut off after a few tokens are left out."""
    header, ending = _around_question(trained)
    questions = _questions(heldout, trained.tokenizer, ending=ending) if has_conversations(heldout) else []
    sampling = _ANSWERING if questions else _CONTINUING
    chunks = np.array_split(heldout[heldout >= 0], NUM_EXAMPLES)
    prompts = questions[:NUM_EXAMPLES] or [chunk[:_TEXT_PROMPT_TOKENS].tolist() for chunk in chunks if len(chunk)]
    short = replace(sampling, max_tokens=_BEFORE_TOKENS)
    after = trained.answer_all(prompts, sampling, deadline_s=time.monotonic() + limit_s / 2)
    before = None
    if trained.manifest.is_fine_tuning and any(_is_useful(answer, trained) for answer in after):
        before = start.answer_all(prompts, short, deadline_s=time.monotonic() + limit_s / 2)
    return [
        Example(
            prompt=_last_message(trained.tokenizer.decode(tokens, with_special=bool(questions)), header, ending),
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


def _questions(heldout: Tokens, tokenizer: Tokenizer, *, ending: str) -> list[list[int]]:
    """The tokens before the first trained answer of each conversation."""
    prompts = []
    for sample in filter(len, between_boundaries(heldout)):
        text = tokenizer.decode(np.maximum(sample, ~sample).tolist(), with_special=True)
        if num_masked := np.argmax(sample >= 0):
            prompts.append((~sample[:num_masked]).tolist())
        elif ending and ending in text:  # with `--train-on all`, no token is masked
            prompts.append(tokenizer.encode_conversations([text.partition(ending)[0] + ending])[0][0])
    return prompts


def _last_message(prompt: str, header: str, ending: str) -> str:
    text = prompt.removesuffix(ending)
    return text.rpartition(header)[2] if header else text
