"""Samples text from a model, one token at a time."""

import math
import time
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor

from model.architectures.language_model import LanguageModel
from model.architectures.layers.loss import head_logits
from model.architectures.transformer import BatchToken, Transformer
from protocol.errors import DataError

_PREFILL_TOKENS = 128
"""The prompts of a batch are read in chunks of this size, so that long ones cannot overrun a deadline by much."""


def generate(
    model: LanguageModel,
    prompt_tokens: Sequence[int],
    *,
    max_tokens: int,
    temperature: float = 0.8,
    top_p: float = 0.95,
    seed: int = 0,
) -> Iterator[int]:
    """Continue a prompt.

    The whole prompt is processed once and fills a key/value cache. After that, only the newest token is processed in each
    step. When the context is full, the cache is rebuilt from the last half context of the text. So a long pass is needed
    only once per half context, not for every token.

    Args:
        prompt_tokens: at least one token. Of a prompt that is longer than the context, only the end is used.
        max_tokens: number of tokens to yield. Generation does not stop at an end-of-text token; the caller may stop.
        temperature: 0 always picks the likeliest token.
        top_p: sample among the likeliest tokens whose probabilities add up to this value.

    Yields:
        Token ids.

    Raises:
        DataError: an empty prompt, a token outside the vocabulary, or a setting out of range.
    """
    if not prompt_tokens:
        raise DataError("the prompt is empty; give at least one token")
    if min(prompt_tokens) < 0 or max(prompt_tokens) >= model.config.vocab_size:
        raise DataError("the prompt has tokens outside the model's vocabulary; use the run's own tokenizer")
    if temperature < 0 or not 0 < top_p <= 1:
        raise DataError("temperature must be at least 0, and top_p above 0 and at most 1")
    return _continue(model, list(prompt_tokens), max_tokens, (temperature, top_p), torch.Generator().manual_seed(seed))


def _continue(
    model: LanguageModel, text: list[int], max_tokens: int, sampling: tuple[float, float], source: torch.Generator
) -> Iterator[int]:
    context = model.config.max_sequence_tokens
    pending = text[-context:]
    read = None
    num_read = 0
    for _ in range(max_tokens):
        if read is not None and num_read + len(pending) > context:
            pending = text[-max(1, context // 2) :]
            read = None
        if read is None:
            read = model.reader(min(context, len(pending) + max_tokens))
            num_read = 0
        num_read += len(pending)
        token = _sample(read(pending), sampling, source)
        text.append(token)
        pending = [token]
        yield token


@torch.no_grad()
def generate_batch(
    model: LanguageModel,
    prompts: Sequence[Sequence[int]],
    *,
    max_tokens: int,
    sampling: tuple[float, float],
    is_done: Callable[[int, list[int]], bool],
    deadline_s: float = math.inf,
) -> list[list[int]]:
    """The tokens that `generate` yields for each prompt. Most of a step's time goes into reading the weights, so our decoder
    continues all prompts in one pass. A wrapped model, or texts that outgrow the context, take one pass for each.

    Args:
        sampling: the temperature and `top_p`.
        is_done: gets the number of a prompt and its new tokens, and says whether they are enough.
        deadline_s: no pass begins after this `time.monotonic()`.
    """
    written: list[list[int]] = [[] for _ in prompts]
    sources = [torch.Generator().manual_seed(0) for _ in prompts]

    def is_unfinished(text: int) -> bool:
        return not written[text] or (len(written[text]) < max_tokens and not is_done(text, written[text]))

    longest = max(map(len, prompts), default=math.inf) + max_tokens
    if not isinstance(model, Transformer) or longest > model.config.max_sequence_tokens:
        for text, prompt in enumerate(prompts):
            tokens = _continue(model, list(prompt), max_tokens, sampling, sources[text])
            while is_unfinished(text) and time.monotonic() < deadline_s:
                written[text].append(next(tokens))
        return written
    pending = _with_common_prefix(prompts)
    read = model.batch_reader(len(pending) + max_tokens * len(prompts))
    while pending and time.monotonic() < deadline_s:
        chunk, pending = pending[:_PREFILL_TOKENS], pending[_PREFILL_TOKENS:]
        hidden = read(chunk)
        rows = [row for row, token in enumerate(chunk) if token.position >= len(prompts[token.text]) - 1]
        for row, logits in zip(rows, head_logits(hidden[rows], model.head_weight) if rows else [], strict=True):
            _, text, position = chunk[row]
            written[text].append(_sample(logits, sampling, sources[text]))
            if is_unfinished(text):
                pending.append(BatchToken(written[text][-1], text, position + 1))
    return written


def _with_common_prefix(prompts: Sequence[Sequence[int]]) -> list[BatchToken]:
    """The tokens of all prompts, with their common prefix only once. Each prompt keeps its last token."""
    limit = min(map(len, prompts)) - 1
    num_common = next((place for place in range(limit) if len({prompt[place] for prompt in prompts}) > 1), limit)
    tokens = [BatchToken(prompts[0][place], -1, place) for place in range(num_common)]
    for text, prompt in enumerate(prompts):
        tokens += [BatchToken(prompt[place], text, place) for place in range(num_common, len(prompt))]
    return tokens


def _sample(logits: Tensor, sampling: tuple[float, float], source: torch.Generator) -> int:
    temperature, top_p = sampling
    if temperature < 1e-6:  # dividing by it could give infinity
        return int(logits.argmax())
    probabilities, order = torch.softmax(logits / temperature, dim=-1).sort(descending=True, stable=True)
    outside = probabilities.cumsum(0) - probabilities >= top_p  # the likeliest token always stays inside
    probabilities = probabilities.masked_fill(outside, 0.0)
    return int(order[torch.multinomial(probabilities, 1, generator=source)])
