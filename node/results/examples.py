"""What a model writes for a few held-out prompts, before and after its training."""

from contextlib import closing
from dataclasses import dataclass, replace

import numpy as np

from model.data.chat_template import ChatTemplate
from model.data.shards import Tokens, boundary
from node.results.trained_model import Sampling, TrainedModel

NUM_EXAMPLES = 3
_ANSWERING = Sampling(max_tokens=64)
_CONTINUING = Sampling(max_tokens=64, temperature=0.7, top_p=0.9)
_BEFORE_TOKENS = 24
"""The beginning of the old answer is enough to see the difference."""
_TEXT_PROMPT_TOKENS = 16
_HEADER_CHARS = 7
"""This many characters before a user's message are taken for its header, such as "[INST] "."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Example:
    """A question or the beginning of a text, and what the models write. `before` is None for random weights."""

    prompt: str
    before: str | None
    after: str


def write_examples(start: TrainedModel, trained: TrainedModel, heldout: Tokens) -> list[Example]:
    """Let both models answer the first held-out questions. If there are none, they continue pieces of the text."""
    questions = _questions(heldout)
    sampling = _ANSWERING if questions else _CONTINUING
    pieces = np.array_split(heldout[heldout >= 0], NUM_EXAMPLES)
    prompts = questions or [piece[:_TEXT_PROMPT_TOKENS].tolist() for piece in pieces if len(piece)]
    short = replace(sampling, max_tokens=_BEFORE_TOKENS)
    return [
        Example(
            prompt=_last_message(trained, tokens) if questions else trained.tokenizer.decode(tokens),
            before=_written(start, tokens, short) if trained.manifest.is_fine_tuning else None,
            after=_written(trained, tokens, sampling),
        )
        for tokens in prompts[:NUM_EXAMPLES]
    ]


def _written(model: TrainedModel, prompt: list[int], sampling: Sampling) -> str:
    pieces = [*model.answer(prompt, sampling)]
    return "".join(pieces) + " …" * (len(pieces) == sampling.max_tokens)


def _questions(heldout: Tokens) -> list[list[int]]:
    """The tokens before the first trained token of each conversation."""
    samples = (part[1:] for part in np.split(heldout, np.flatnonzero(heldout == boundary(heldout.dtype))))
    prompts = (~sample[: np.argmax(sample >= 0)] for sample in samples if len(sample))
    return [prompt.tolist() for prompt in prompts if len(prompt)]


def _last_message(model: TrainedModel, prompt: list[int]) -> str:
    """The text of a prompt without what the chat template has put before and after the user's last message."""
    with closing(ChatTemplate(model.manifest.tokenizer.chat_template)) as template:
        header, _, ending = (template.prompt([{"role": "user", "content": "\0"}]) or "").partition("\0")
    text = model.tokenizer.decode(prompt, with_special=True).removesuffix(ending)
    return text.rpartition(header[-_HEADER_CHARS:])[2] if header else text
