"""Samples text from a model, one token at a time."""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from model.architectures.language_model import LanguageModel
from protocol.errors import DataError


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


def _sample(logits: Tensor, sampling: tuple[float, float], source: torch.Generator) -> int:
    temperature, top_p = sampling
    if temperature < 1e-6:  # dividing by it could give infinity
        return int(logits.argmax())
    probabilities, order = torch.softmax(logits / temperature, dim=-1).sort(descending=True, stable=True)
    outside = probabilities.cumsum(0) - probabilities >= top_p  # the likeliest token always stays inside
    probabilities = probabilities.masked_fill(outside, 0.0)
    return int(order[torch.multinomial(probabilities, 1, generator=source)])
