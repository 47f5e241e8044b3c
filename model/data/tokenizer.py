"""Text to tokens and back: byte-level BPE by the `tokenizers` library.

Byte-level means that every text can be encoded, without a token for unknown characters. A run's tokenizer is one
`tokenizer.json` file. The organiser trains it once, and peers fetch it by its hash. Training is deterministic: the same
texts give the same bytes, whatever the number of threads, so an organiser who repeats `init` gets the same run.

With our own tokenizers, the characters `<|endoftext|>` in a text or prompt are encoded as ordinary text. Otherwise a document
about tokenizers would end there. Only in conversations they become the end-of-text token, which ends each answer.

A run that continues from a pretrained model uses that model's tokenizer (model/formats/pretrained_tokenizer.py). The names
of its special tokens in a text become these tokens, as in `transformers`.
"""

import copy
import json
import re
import unicodedata
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property, lru_cache
from itertools import takewhile
from typing import Any, Self

import tokenizers
from tokenizers import decoders, models, pre_tokenizers, trainers

from model.data.tokenizer_limits import library_errors, load_within_limits
from protocol.errors import DataError
from protocol.run.manifest import TokenizerSpec

END_OF_TEXT = "<|endoftext|>"
PADDING = "<|pad|>"
"""The only other special token of our tokenizers. Only exported models have it."""
END_TOKENS = END_OF_TEXT, "<|im_end|>", "<|end_of_text|>", "<|eom_id|>", "<|eot_id|>", "<|call|>", "<|tool_response>"
"""Tokens that end a text, an answer or a tool call in every model that has them. `<|end|>` is not such a token: it ends an
answer of Phi, but only the reasoning of gpt-oss. So a run also names its own end tokens (model/data/end_tokens.py)."""
MAX_TOKENIZER_BYTES = 32 << 20
QWEN_WORDS = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
"""Qwen's rule for splitting a text into words. Our tokenizers use it too, because the presets are Qwen 3 models."""
WORDS_WITH_MARKS = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*"
    r"|\s*[\r\n]+|\s+(?!\S)|\s+"
)
"""The rule of Qwen 3.5, which keeps combining marks inside words, such as the vowel signs of Hindi and Thai. Older versions of
llama.cpp lack it, so it is used only for text that needs it."""
_MIN_MARK_FRACTION = 0.001
"""With fewer marks per character, splitting words at them adds under about 1 % of tokens."""
_EMOJI_SELECTOR = "\ufe0f"
"""Unicode lists it as a mark, but it is not part of words."""
_NUM_BASE_TOKENS = 257
"""The end-of-text token and one token for each byte."""
_MIN_VOCAB = _NUM_BASE_TOKENS + 1
_MAX_TRAINED_WORD_BYTES = 256
_CONTEXT_TOKENS = 8


def train_tokenizer(texts: Iterable[str], vocab_size: int) -> bytes:
    """Train a tokenizer.

    Args:
        texts: a few megabytes of the training text.
        vocab_size: number of tokens: the end-of-text token, 256 bytes and the merges. Short texts give fewer.

    Returns:
        The bytes of `tokenizer.json`.

    Raises:
        DataError: `vocab_size` is below 258, or the texts are too short for a single merge.
    """
    if vocab_size < _MIN_VOCAB:
        raise DataError(f"vocab_size {vocab_size} is too small; a byte-level tokenizer needs at least {_MIN_VOCAB}")
    tokenizer = tokenizers.Tokenizer(models.BPE())
    to_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    texts = list(texts)
    words = [pre_tokenizers.Split(tokenizers.Regex(_word_rule(texts)), "isolated"), to_bytes]
    # The trainer reads a word again for each merge in it, so a megabyte without spaces would take minutes. Encoding is
    # fast for long words too, so they are split for training only.
    short_words = pre_tokenizers.Split(tokenizers.Regex(f".{{1,{_MAX_TRAINED_WORD_BYTES}}}"), "isolated")
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence([*words, short_words])
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=vocab_size,
        special_tokens=[END_OF_TEXT],
        initial_alphabet=sorted(pre_tokenizers.ByteLevel.alphabet()),
        show_progress=False,
    )
    tokenizer.train_from_iterator(texts, trainer)
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence(words)
    if tokenizer.get_vocab_size() < _MIN_VOCAB:
        raise DataError("the text is too short for training a tokenizer; add more text")
    data: str = tokenizer.to_str()
    return data.encode()


def _word_rule(texts: Sequence[str]) -> str:
    counts = Counter("".join(text for text in texts if not text.isascii()))
    del counts[_EMOJI_SELECTOR]
    num_marks = sum(count for char, count in counts.items() if unicodedata.category(char).startswith("M"))
    return WORDS_WITH_MARKS if num_marks > _MIN_MARK_FRACTION * sum(map(len, texts)) else QWEN_WORDS


def remove_appended_tokens(tokenizer: Any) -> list[int]:
    """Change a tokenizer of the library so that it puts no token after a text; returns the ids that it has put there.

    After a prompt, such a token would make the model begin a new text.
    """
    if tokenizer.post_processor is None:
        return []
    probe = tokenizer.post_processor.process(tokenizers.Tokenizer(models.WordLevel({"a": 0}, "a")).encode("a"))
    is_added = probe.special_tokens_mask
    num_before, num_after = (len([*takewhile(bool, flags)]) for flags in (is_added, reversed(is_added)))
    if not num_after or all(is_added):
        return []
    begin = dict(zip(probe.tokens[:num_before], probe.ids, strict=False))
    pieces = [{"SpecialToken": {"id": name, "type_id": 0}} for name in probe.tokens[:num_before]]
    first, second = ([*pieces, {"Sequence": {"id": text, "type_id": 0}}] for text in "AB")
    special = {name: {"id": name, "ids": [number], "tokens": [name]} for name, number in begin.items()}
    step = {"type": "TemplateProcessing", "single": first, "pair": first + second, "special_tokens": special}
    # The constructor of this step would parse the names of the tokens.
    document = {"post_processor": step, "model": {"type": "BPE", "vocab": {}, "merges": []}}
    tokenizer.post_processor = tokenizers.Tokenizer.from_str(json.dumps(document)).post_processor
    return list(probe.ids[-num_after:])


class Offsets:
    """The range of characters of each token. They are looked up singly, because listing them is as slow as tokenising."""

    def __init__(self, num_tokens: int, chars_of: Callable[[int], tuple[int, int]]) -> None:
        self._tokens = range(num_tokens)
        self.chars_of = chars_of

    def first(self, num_tokens: int) -> Offsets:
        return Offsets(num_tokens, self.chars_of)

    def num_ending_by(self, position: int) -> int:
        """The number of tokens that are wholly before this character."""
        return bisect_right(self._tokens, position, key=lambda token: self.chars_of(token)[1])

    def num_starting_before(self, position: int) -> int:
        """The number of tokens that are at least partly before this character."""
        return bisect_left(self._tokens, position, key=lambda token: self.chars_of(token)[0])


class Tokenizer:
    """A loaded tokenizer.

    Args:
        data: the bytes of a `tokenizer.json`.
        end_of_text: the token that ends a text.
        end_of_turn: the token that ends an answer; empty for the same one.
        is_pretrained: whether `<|endoftext|>` in a text becomes that token, even if there is no other special one.

    Raises:
        DataError: the file is too long or unreadable, could use up the memory, has no end-of-text token, or has gaps in
            its token ids.
    """

    @library_errors()
    def __init__(
        self, data: bytes, *, end_of_text: str = END_OF_TEXT, end_of_turn: str = "", is_pretrained: bool = False
    ) -> None:
        if len(data) > MAX_TOKENIZER_BYTES:
            raise DataError(f"tokenizer.json has {len(data)} bytes, more than {MAX_TOKENIZER_BYTES}; use a smaller one")
        self._tokenizer = load_within_limits(data)
        ids = self._tokenizer.get_vocab().values()
        if not ids or sorted(ids) != [*range(len(ids))]:
            raise DataError("tokenizer.json has gaps in its token ids; use another one")
        added = self._tokenizer.get_added_tokens_decoder()
        special = {token.content for token in added.values() if token.special}
        is_like_ours = special <= {END_OF_TEXT, PADDING}
        self._tokenizer.encode_special_tokens = is_like_ours and not is_pretrained
        self.reads_end_of_text = is_like_ours and is_pretrained
        """See `TokenizerSpec`."""
        self._special = special
        self.vocab_size = len(ids)
        self.added_ids = frozenset(added)
        """Ids of the tokens that are no pieces of words, such as the markers of a conversation."""
        self._appended = remove_appended_tokens(self._tokenizer)
        self._begin: list[int] = self._tokenizer.encode("").ids
        if max(self._begin + self._appended, default=0) >= self.vocab_size:
            raise DataError("tokenizer.json adds a token that is not in its vocabulary; use another one")
        self._data = data if self._tokenizer.encode_special_tokens else None
        self._set_ends(end_of_text, end_of_turn)

    @classmethod
    def of_run(cls, data: bytes, spec: TokenizerSpec) -> Self:
        """The tokenizer with the end tokens that a manifest names."""
        return cls._cached(data, spec.end_of_text, spec.end_of_turn, spec.reads_end_of_text)

    @classmethod
    @lru_cache(maxsize=1)  # `train` needs it several times, and loading takes up to a second
    def _cached(cls, data: bytes, end_of_text: str, end_of_turn: str, is_pretrained: bool) -> Self:
        return cls(data, end_of_text=end_of_text, end_of_turn=end_of_turn, is_pretrained=is_pretrained)

    def _set_ends(self, end_of_text: str, end_of_turn: str) -> None:
        self.end_of_text = end_of_text
        self.end_of_turn = end_of_turn or end_of_text
        self.eot_id = self._id(end_of_text)
        self.end_of_turn_id = self._id(self.end_of_turn)
        usual = {number for number in self.added_ids if self.name(number) in END_TOKENS}
        self.end_ids = {self.eot_id, self.end_of_turn_id, *usual}
        """Ids of all tokens that end a text or an answer."""
        self.end_tokens = [self.name(number) for number in sorted(self.end_ids)]

    def _id(self, name: str) -> int:
        number: int | None = self._tokenizer.token_to_id(name)
        if number is None:
            raise DataError(f"tokenizer.json has no {name} token; use another one")
        return number

    def with_ends(self, end_of_text: str, end_of_turn: str) -> Self:
        """A copy with other end tokens."""
        other = copy.copy(self)
        other._set_ends(end_of_text, end_of_turn)
        return other

    def check_fits(self, vocab_size: int) -> None:
        """Raise DataError if a model with this many tokens lacks some of ours."""
        if self.vocab_size > vocab_size:
            raise DataError(
                f"the tokenizer has {self.vocab_size} tokens and the model {vocab_size}; tell the organiser"
            )

    def to_json(self) -> bytes:
        """A tokenizer.json that gives the tokens of `encode`. It has only keys and values that the library has understood."""
        return str(self._tokenizer.to_str(pretty=True)).encode()

    def name(self, token: int) -> str:
        """How the vocabulary writes a token, such as `<|im_end|>`."""
        return str(self._tokenizer.id_to_token(token))

    @cached_property
    def _for_conversations(self) -> Any:
        """The tokenizer that turns the names of all special tokens into these tokens."""
        return self._tokenizer if self._data is None else load_within_limits(self._data)

    @property
    def begin_of_text(self) -> str:
        """The name of the token that `encode` puts first; empty if there is none."""
        return self.decode(self._begin[:1], with_special=True)

    @library_errors()
    def encode(self, text: str) -> list[int]:
        """Token ids of a text or a prompt, without an end token. Llama's tokenizers put a begin-of-text token first."""
        return self._with_one_begin(self._tokenizer.encode(text).ids)

    @library_errors()
    def encode_many(self, texts: Sequence[str]) -> list[list[int]]:
        """`encode` for each document of the data, on all cores.

        `init` stores no tokenizer that appends a token. If an older run has one, its documents keep that token, because
        its shards must have the same hashes when they are made again.
        """
        found = (encoding.ids for encoding in self._tokenizer.encode_batch_fast(list(texts)))
        return [ids + self._appended if self._appended else self._with_one_begin(ids) for ids in found]

    @library_errors()
    def encode_conversations(self, texts: Sequence[str]) -> list[tuple[list[int], Offsets]]:
        """Tokenise what a chat template has written, on all cores. No token is added, as in `apply_chat_template`.

        Returns:
            For each text its token ids, and for each token the range of its characters.
        """
        encodings = self._for_conversations.encode_batch(list(texts), add_special_tokens=False)
        return [(encoding.ids, Offsets(len(encoding), encoding.token_to_chars)) for encoding in encodings]

    def encode_continuation(self, text: str) -> tuple[list[int], list[tuple[int, int]]]:
        """Like `encode_conversations`, for a text that follows other tokens. Some tokenizers put a space before a whole
        text. So a NUL is encoded first, which merges with nothing, and is then dropped."""
        (first, _), (ids, offsets) = self.encode_conversations(["\0", "\0" + text])
        ranges = map(offsets.chars_of, range(len(first), len(ids)))
        return ids[len(first) :], [(max(start - 1, 0), end - 1) for start, end in ranges]

    def _with_one_begin(self, ids: list[int]) -> list[int]:
        """Remove the second begin-of-text token of a text that has its own, such as a formatted conversation."""
        return ids[1:] if ids[:2] == 2 * self._begin else ids

    @library_errors()
    def decode(self, tokens: Sequence[int], *, with_special: bool = False) -> str:
        """The text of token ids, by default without special tokens. Incomplete UTF-8 becomes U+FFFD."""
        text: str = self._tokenizer.decode(list(tokens), skip_special_tokens=not with_special)
        return text

    def decode_after(self, prompt: Sequence[int], tokens: Sequence[int], *, with_special: bool = False) -> str:
        """Like `decode`, for the tokens after a prompt. Llama's tokenizers omit a space at the beginning of a text."""
        context = prompt[-_CONTEXT_TOKENS:]
        before, after = (self.decode(ids, with_special=with_special) for ids in (context, [*context, *tokens]))
        return after[len(before) :]

    def without_markers(self, text: str, chat_template: str) -> str:
        """A text without the special tokens that structure a conversation. Others stay, because they can be labels."""
        usual = self.begin_of_text, *self.end_tokens, PADDING
        return self._special_names.sub(
            lambda name: "" if name[0] in usual or name[0] in chat_template else name[0], text
        )

    @cached_property
    def _special_names(self) -> re.Pattern[str]:
        return re.compile("|".join(map(re.escape, sorted(self._special, key=len, reverse=True))))
