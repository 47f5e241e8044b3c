"""Samples text from a model, one token at a time.

A model that `replays_decoding` chooses its tokens on the GPU. All others give their logits to the host.
"""

import functools
import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from kernels.sampling import MIN_TEMPERATURE, TokenChoice
from model.architectures.language_model import LanguageModel
from model.architectures.layers.precision import matmul_dtype
from model.architectures.replayed_reader import ReplayedReader
from model.architectures.transformer import BatchToken, Transformer
from model.architectures.wrapped.replayed_rows import ReplayedRows
from model.architectures.wrapped.wrapped_model import WrappedModel
from protocol.errors import DataError

_PREFILL_TOKENS = 128
"""The prompts of a batch are read in chunks of this size, so that long ones cannot overrun a deadline by much."""
_SPARE_FACTOR = 4
"""A `PromptCache` leaves room for later turns. RAM is used only for the part that has been written."""
_TIE_EPSILONS = 16
"""Two logits are nearly tied if they differ by less than this many machine epsilons of the largest logit. For a logit of 20,
that is 2.5 in bf16 and 0.3 in fp16. In 2,318 predictions of SmolLM2-135M, bf16 changes such a difference by at most 4.7
epsilons, and the likeliest token only if it leads by less than 1.4."""


@dataclass
class _ReadText:
    """The `tokens` in the key/value cache of a model's `reader`, which has room for `capacity` tokens."""

    read: Callable[[list[int]], Tensor]
    capacity: int
    tokens: list[int]


@dataclass
class PromptCache:
    """Keeps the key/value cache between calls of `generate` with one model and one precision, as for the turns of a chat.

    A prompt that begins with the previous text is then read only from there. This is for a CPU: a GPU reads prompts quickly,
    and has no memory to spare. Models with recurrent layers are left out, since some continue only one token at a time.
    """

    known: _ReadText | None = None

    def take(self, text: list[int], *, min_capacity: int) -> _ReadText | None:
        """Remove what is known, since an interrupted pass would leave it half written. Return it if `text` continues it."""
        known, self.known = self.known, None
        if known is None or known.capacity < min_capacity or len(known.tokens) >= len(text):
            return None
        return known if text[: len(known.tokens)] == known.tokens else None


def generate(
    model: LanguageModel,
    prompt_tokens: Sequence[int],
    *,
    max_tokens: int,
    temperature: float = 0.8,
    top_p: float = 0.95,
    seed: int = 0,
    cache: PromptCache | None = None,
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
    choice = TokenChoice(temperature, top_p)
    source = torch.Generator().manual_seed(seed)
    if isinstance(model, Transformer) and model.replays_decoding:
        return _continue_replayed(model, list(prompt_tokens), max_tokens, choice, source)
    if isinstance(model, WrappedModel) and model.replays_decoding:
        return _continue_replayed_row(model, list(prompt_tokens), max_tokens, choice, source)

    def choose(logits: Tensor) -> int:
        return choice.on_host(logits, choice.draw(source))[0]

    can_resume = model.device.type == "cpu" and (isinstance(model, Transformer) or model.findings.takes_tree)
    return _continue(model, list(prompt_tokens), max_tokens, choose, cache if can_resume else None)


def _continue(
    model: LanguageModel,
    text: list[int],
    max_tokens: int,
    choose: Callable[[Tensor], int],
    cache: PromptCache | None = None,
) -> Iterator[int]:
    context = model.config.max_sequence_tokens
    spare_factor = 1 if cache is None else _SPARE_FACTOR
    cache = cache or PromptCache()
    text = text[-context:]
    for num_left in range(max_tokens, 0, -1):
        if len(text) > context:
            text = text[-max(1, context // 2) :]
        needed = min(context, len(text) + num_left)
        known = cache.take(text, min_capacity=needed)
        if known is None:
            capacity = min(context, spare_factor * needed)
            known = _ReadText(model.reader(capacity), capacity, [])
        logits = known.read(text[len(known.tokens) :])
        known.tokens = [*text]
        cache.known = known
        text.append(choose(logits))
        yield text[-1]


def _continue_replayed(
    model: Transformer, text: list[int], max_tokens: int, choice: TokenChoice, source: torch.Generator
) -> Iterator[int]:
    context = model.config.max_sequence_tokens
    text = text[-context:]
    while max_tokens > 0:
        count = min(max_tokens, context + 1 - len(text))
        reader = ReplayedReader(model, choice, num_texts=1, num_prompt_tokens=len(text), num_new_tokens=count - 1)
        pending = [BatchToken(token, 0, position) for position, token in enumerate(text)]
        while len(pending) > reader.max_rows:
            reader.read(pending[: reader.max_rows], {})
            del pending[: reader.max_rows]
        for _ in range(count):
            ((token, _),) = reader.read(pending, {len(pending) - 1: choice.draw(source)})
            pending = [BatchToken(token, 0, len(text))]
            text.append(token)
            yield token
        del reader  # the next one needs its memory
        max_tokens -= count
        text = text[-max(1, context // 2) :]


def _continue_replayed_row(
    model: WrappedModel, text: list[int], max_tokens: int, choice: TokenChoice, source: torch.Generator
) -> Iterator[int]:
    context = model.config.max_sequence_tokens
    text = text[-context:]
    reader = ReplayedRows(model, choice, max_tokens=min(context, len(text) + max_tokens))
    for _ in range(max_tokens):
        if len(text) > context:
            text = text[-max(1, context // 2) :]
        ((token, _),) = reader.read([text], {0: choice.draw(source)})
        text.append(token)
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
    """The tokens that `generate` yields for each prompt. Most of a step's time goes into reading the weights, so all prompts
    are continued in one pass. Texts that outgrow the context, and the few wrapped models that cannot ignore padding,
    take one pass for each.

    Greedy decoding gives the tokens of fp32. Under autocast, rounding could decide a near tie, so a text that reaches one
    is returned without any tokens. Generate it again in fp32.

    Args:
        sampling: the temperature and `top_p`.
        is_done: gets the number of a prompt and its new tokens, and says whether they are enough.
        deadline_s: no pass begins after this `time.monotonic()`.
    """
    dtype = matmul_dtype(torch.empty(0, device=model.device))
    has_ties = dtype != torch.float32 and sampling[0] < MIN_TEMPERATURE
    tolerance = _TIE_EPSILONS * torch.finfo(dtype).eps if has_ties else 0.0
    batch = _Texts(prompts, max_tokens, TokenChoice(*sampling, tolerance), is_done=is_done, deadline_s=deadline_s)
    fits_context = max(map(len, prompts), default=math.inf) + max_tokens <= model.config.max_sequence_tokens
    if fits_context and isinstance(model, Transformer):
        batch.write_packed(model)
    elif fits_context and isinstance(model, WrappedModel) and model.findings.ignores_padding:
        batch.write_padded(model)
    else:
        batch.write_one_by_one(model)
    return [[] if text in batch.tied else tokens for text, tokens in enumerate(batch.written)]


@dataclass
class _Texts:
    """The arguments of `generate_batch`, and the new tokens of each text."""

    prompts: Sequence[Sequence[int]]
    max_tokens: int
    choice: TokenChoice
    is_done: Callable[[int, list[int]], bool]
    deadline_s: float

    def __post_init__(self) -> None:
        self.written: list[list[int]] = [[] for _ in self.prompts]
        self.tied: set[int] = set()
        self._sources = [torch.Generator().manual_seed(0) for _ in self.prompts]

    def write_packed(self, model: Transformer) -> None:
        """All texts share one row, so a finished text costs nothing."""
        pending = _with_common_prefix(self.prompts)
        num_new_tokens = self.max_tokens * len(self.prompts)
        read: Callable[[list[BatchToken], dict[int, int]], list[list[int]]]
        if model.replays_decoding:
            sizes = {
                "num_texts": len(self.prompts),
                "num_prompt_tokens": len(pending),
                "num_new_tokens": num_new_tokens,
            }
            reader = ReplayedReader(model, self.choice, **sizes)
            read = reader.read
            size = reader.max_rows
        else:
            read = functools.partial(self._read_plainly, model, model.batch_reader(len(pending) + num_new_tokens))
            size = _PREFILL_TOKENS
        while pending and self._has_time():
            chunk, pending = pending[:size], pending[size:]
            rows = [row for row, token in enumerate(chunk) if token.position >= len(self.prompts[token.text]) - 1]
            chosen = read(chunk, {row: self.choice.draw(self._sources[chunk[row].text]) for row in rows})
            for row, (token, is_tied) in zip(rows, chosen, strict=True):
                _, text, position = chunk[row]
                if is_tied:
                    self.tied.add(text)
                if self._add(text, token):
                    pending.append(BatchToken(token, text, position + 1))

    def _read_plainly(
        self,
        model: Transformer,
        read: Callable[[list[BatchToken]], Tensor],
        tokens: list[BatchToken],
        draws: dict[int, int],
    ) -> list[list[int]]:
        """Like `ReplayedReader.read`."""
        hidden = read(tokens)
        rows = [*model.head_logits(hidden[[*draws]]).cpu()] if draws else []
        return [self.choice.on_host(*pair) for pair in zip(rows, draws.values(), strict=True)]

    def write_padded(self, model: WrappedModel) -> None:
        """Each text has a row. A finished one repeats its last token, because not every kind of cache can drop a row."""
        read: Callable[[list[list[int]], dict[int, int]], list[list[int]]]
        if model.replays_decoding:
            read = ReplayedRows(model, self.choice, max_tokens=max(map(len, self.prompts)) + self.max_tokens).read
        else:
            read = functools.partial(self._read_rows_plainly, model.padded_reader())
        rows = [[*prompt] for prompt in self.prompts]
        unfinished = [*range(len(rows))]
        while unfinished and self._has_time():
            draws = {text: self.choice.draw(self._sources[text]) for text in unfinished}
            chosen = dict(zip(unfinished, read(rows, draws), strict=True))
            self.tied.update(text for text, (_, is_tied) in chosen.items() if is_tied)
            unfinished = [text for text, (token, _) in chosen.items() if self._add(text, token)]
            for row, tokens in zip(rows, self.written, strict=True):
                row.append(tokens[-1])

    def _read_rows_plainly(
        self, read: Callable[[list[list[int]]], Tensor], rows: list[list[int]], draws: dict[int, int]
    ) -> list[list[int]]:
        """Like `ReplayedRows.read`."""
        logits = read([row[-1:] for row in rows] if any(self.written) else rows)
        return [self.choice.on_host(logits[text], draw) for text, draw in draws.items()]

    def write_one_by_one(self, model: LanguageModel) -> None:
        for text, prompt in enumerate(self.prompts):
            tokens = _continue(model, list(prompt), self.max_tokens, functools.partial(self._choose, text))
            while self._has_time() and self._add(text, next(tokens)):
                pass

    def _choose(self, text: int, logits: Tensor) -> int:
        token, is_tied = self.choice.on_host(logits, self.choice.draw(self._sources[text]))
        if is_tied:
            self.tied.add(text)
        return token

    def _add(self, text: int, token: int) -> bool:
        """Append a token, and return whether the text goes on."""
        self.written[text].append(token)
        may_go_on = text not in self.tied and len(self.written[text]) < self.max_tokens
        return may_go_on and not self.is_done(text, self.written[text])

    def _has_time(self) -> bool:
        return time.monotonic() < self.deadline_s


def _with_common_prefix(prompts: Sequence[Sequence[int]]) -> list[BatchToken]:
    """The tokens of all prompts, with their common prefix only once. Each prompt keeps its last token."""
    limit = min(map(len, prompts)) - 1
    num_common = next((place for place in range(limit) if len({prompt[place] for prompt in prompts}) > 1), limit)
    tokens = [BatchToken(prompts[0][place], -1, place) for place in range(num_common)]
    for text, prompt in enumerate(prompts):
        tokens += [BatchToken(prompt[place], text, place) for place in range(num_common, len(prompt))]
    return tokens
