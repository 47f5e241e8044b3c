"""Checks a stranger's tokenizer.json before the `tokenizers` library reads it.

The file is a small program. Its steps can pad a text, repeat it, or double it forty times, and a failed allocation in the
library ends the process. A trial would miss steps that react only to certain words. So the largest factor by which each
step can lengthen a text is computed from the file, and the product of these factors is limited.

The library recognises some steps by their fields, whatever their `type` says. So it first reads the steps without any
tokens, which runs none of them, and the factors are computed from what it writes back.
"""

import base64
import contextlib
import hashlib
import itertools
import json
import math
from collections.abc import Iterator
from typing import Any

import tokenizers

from protocol.errors import DataError

MAX_GROWTH = 256
"""The largest factor by which a tokenizer may lengthen a text, when it encodes and when it decodes."""
MAX_TOKEN_CHARS = 4096
MAX_PADDED_TOKENS = 1 << 17
MAX_ADDED_BYTES = 4 << 20
"""The largest size of all added tokens together. To search for them, the library needs about 70 bytes of memory per byte."""
_MAX_STEPS = 64
_ENCODING = "normalizer", "pre_tokenizer", "post_processor"
_DECODING = ("decoder",)
_EMPTY_MODEL = {"type": "BPE", "vocab": {}, "merges": []}
_UNREADABLE = "tokenizer.json cannot be read; train it again or fetch it again"
_NEUTRAL_STEPS = (
    "Split", "Digits", "Punctuation", "Whitespace", "WhitespaceSplit", "BertPreTokenizer", "CharDelimiterSplit", "UnicodeScripts",
    "FixedLength", "Strip", "StripAccents", "Nmt", "ByteFallback", "Fuse",
)  # fmt: skip
_GROWTH = dict.fromkeys(_NEUTRAL_STEPS, 1) | {
    "NFC": 3, "NFD": 4, "NFKC": 18, "NFKD": 18, "Lowercase": 2, "BertNormalizer": 12, "Metaspace": 2,
    "BertProcessing": 3, "RobertaProcessing": 3, "WordPiece": 2, "BPEDecoder": 3, "CTC": 3,
}  # fmt: skip
"""The largest factor of each step whose settings do not affect it. Those of NFC to NFKD are from the Unicode standard."""
_checked: set[bytes] = set()
"""The hashes of the files that have passed. A command loads its tokenizer several times, and a check takes up to a second."""


def load_within_limits(data: bytes) -> Any:
    """The library's tokenizer for the bytes of a tokenizer.json. It neither pads nor cuts texts.

    Raises:
        DataError: see `checked_document`.
    """
    # The library gets what was checked, because it may read a file with repeated keys differently.
    return _load(checked_document(data) | {"padding": None, "truncation": None})


def checked_document(data: bytes) -> dict[str, Any]:
    """The content of a tokenizer.json.

    Raises:
        DataError: the file is damaged, or could need much memory for a short text.
    """
    digest = hashlib.sha256(data).digest()
    try:
        document: dict[str, Any] = json.loads(data)
        with library_errors():
            problem = "" if digest in _checked else _problem(document)
    except ValueError, TypeError, LookupError, AttributeError, RecursionError:
        raise DataError(_UNREADABLE) from None
    if problem:
        raise DataError(f"tokenizer.json {problem}, which could use up the memory; use another model or run")
    _checked.add(digest)
    return document


def check_added_tokens(data: bytes, settings: object) -> None:
    """Raise DataError if a tokenizer.json would exceed a limit with each text in these JSON settings as an added token."""
    tokens = [{"content": text, "normalized": True} for text in set(_texts(settings))]
    document = {"normalizer": json.loads(data).get("normalizer"), "model": _EMPTY_MODEL, "added_tokens": tokens}
    checked_document(json.dumps(document).encode())


@contextlib.contextmanager
def library_errors(
    message: str = "tokenizer.json fails on a text; use another model or run", *, only_panics: bool = False
) -> Iterator[None]:
    """Turn the errors of the library into DataError. It loads many wrong files, and fails only on certain texts."""
    try:
        yield
    except BaseException as error:
        is_rust_panic = type(error).__name__ == "PanicException"  # this class cannot be imported
        if is_rust_panic or (type(error) in (Exception, ValueError) and not only_panics):
            raise DataError(message) from None
        raise


def _load(document: dict[str, Any]) -> Any:
    with library_errors(_UNREADABLE):
        return tokenizers.Tokenizer.from_buffer(json.dumps(document).encode())


def _problem(document: dict[str, Any]) -> str:
    padding = document.get("padding") or {}
    fixed = padding["strategy"]["Fixed"] if isinstance(padding.get("strategy"), dict) else 0
    if max(fixed, padding.get("pad_to_multiple_of") or 0) > MAX_PADDED_TOKENS:
        return f"pads texts to more than {MAX_PADDED_TOKENS:,} tokens"
    tokens = (document["model"], document.get("added_tokens"), document.get("post_processor"), padding)
    if max(map(len, _texts(tokens)), default=0) > MAX_TOKEN_CHARS:
        return f"has a token of more than {MAX_TOKEN_CHARS:,} characters"
    only_steps = _load({part: document.get(part) for part in (*_ENCODING, *_DECODING)} | {"model": _EMPTY_MODEL})
    understood = json.loads(only_steps.to_str())
    for parts in (_ENCODING, _DECODING):
        steps = [(part, step) for part in parts for step in _steps(understood[part])]
        if len(steps) > _MAX_STEPS or sum(step["type"] == "TemplateProcessing" for _, step in steps) > 1:
            return "has too many steps"
        if math.prod(_growth(part, step) for part, step in steps) > MAX_GROWTH:
            return f"can make a text more than {MAX_GROWTH} times as long"
    sizes = _added_token_bytes(document.get("added_tokens") or [], only_steps.normalizer)
    if any(total > MAX_ADDED_BYTES for total in itertools.accumulate(sizes)):
        return f"has more than {MAX_ADDED_BYTES >> 20} MiB of added tokens"
    return ""


def _added_token_bytes(tokens: list[dict[str, Any]], normalizer: Any) -> Iterator[int]:
    """The size of each added token in the form in which the library searches for it."""
    for token in tokens:
        is_normalized = normalizer is not None and token["normalized"]
        yield len((normalizer.normalize_str(token["content"]) if is_normalized else token["content"]).encode())


def _texts(value: object) -> Iterator[str]:
    """The keys and strings at any depth."""
    waiting = [value]
    while waiting:
        item = waiting.pop()
        if isinstance(item, str):
            yield item
        elif isinstance(item, dict):
            waiting += [*item, *item.values()]
        elif isinstance(item, list | tuple):
            waiting += item


def _steps(step: dict[str, Any] | None) -> Iterator[dict[str, Any]]:
    """The steps of one part, with those in nested sequences."""
    if step is not None and step["type"] == "Sequence":
        (name,) = step.keys() - {"type"}
        for substep in step[name]:
            yield from _steps(substep)
    elif step is not None:
        yield step


def _growth(part: str, step: dict[str, Any]) -> float:
    """Raises KeyError for an unknown step."""
    match step["type"]:
        case "TemplateProcessing":
            names = [piece["SpecialToken"]["id"] for piece in step["single"] if "SpecialToken" in piece]
            num_texts = len(step["single"]) - len(names)
            return max(1, num_texts + sum(len(step["special_tokens"][name]["ids"]) for name in names))
        case "Replace":
            if pattern := step["pattern"].get("String"):
                return max(1.0, len(step["content"]) / len(pattern))
            return 1 + len(step["content"])  # the pattern may match between all characters
        case "Prepend":
            return 1 + len(step["prepend"])
        case "ByteLevel":
            return 4 if part in ("normalizer", "pre_tokenizer") else 1
        case "Precompiled":
            return _longest_replacement(base64.b64decode(step["precompiled_charsmap"] or ""))
    return _GROWTH[step["type"]]


def _longest_replacement(table: bytes) -> int:
    """SentencePiece's table has the size of a trie, the trie, and then the replacements, each ended by a zero byte."""
    replacements = table[4 + int.from_bytes(table[:4], "little") :].decode(errors="replace")
    return max(1, *map(len, replacements.split("\0")))
