"""Describes a tokenizer.json in the terms of a GGUF file.

llama.cpp has its own tokenizers. For byte-level BPE, the file names one of a fixed list of rules that split text into
words. The name is chosen here by comparing the rules themselves, so it also works for a newly trained vocabulary. For
SentencePiece (Llama 2, Mistral), llama.cpp needs a score per token instead of the list of merges. Gemma 4 is the
exception: llama.cpp and Ollama have a tokenizer for it that uses the merges.

llama.cpp does not normalise Unicode. So with Qwen's tokenizers, text that is not in NFC gets other tokens there. It
also adds SentencePiece's space after each special token and before a leading space, which newer tokenizers do not.
"""

import json
from collections.abc import Collection
from typing import Any

from gguf import GGUFWriter, TokenType

from model.data.tokenizer import END_TOKENS, QWEN_WORDS, WORDS_WITH_MARKS, Tokenizer
from protocol.errors import NoGgufError

_CONTRACTIONS = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)"
_SPACES = r"|\s*[\r\n]+|\s+(?!\S)|\s+"
_LLAMA3 = _CONTRACTIONS + r"|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*" + _SPACES
_UPPER = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]"
_LOWER = r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
_TEKKEN = rf"{_UPPER}*{_LOWER}+|{_UPPER}+{_LOWER}*" + r"|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*" + _SPACES
_O200K = (
    rf"{_UPPER}*{_LOWER}+{_CONTRACTIONS}?|{_UPPER}+{_LOWER}*{_CONTRACTIONS}?"
    + r"|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*"
    + _SPACES
)
_SPLITTING_NAMES = {
    (("words and bytes",), False): "gpt-2",
    (("digits", "words and bytes"), False): "smollm",
    ((_LLAMA3, "bytes"), True): "llama-bpe",
    ((_LLAMA3, "bytes"), False): "smaug-bpe",
    ((QWEN_WORDS, "bytes"), False): "qwen2",
    ((WORDS_WITH_MARKS, "bytes"), False): "qwen35",
    ((_TEKKEN, "bytes"), True): "tekken",
    ((_O200K, "bytes"), False): "gpt-4o",
    ((_O200K, "bytes"), True): "gpt-4o",  # it never skips the merges, as in the published files of gpt-oss
}
"""llama.cpp's name for the steps of a pre-tokenizer, and for whether a word in the vocabulary skips the merges."""
_SPACE = "▁"
_BYTE_TOKENS = frozenset(f"<0x{byte:02X}>" for byte in range(256))


class GgufTokenizer:
    """A tokenizer as llama.cpp needs it.

    Args:
        data: the bytes of a tokenizer.json.
        vocab_size: rows of the model's embedding. Rows without a token get a placeholder.
        end_ids: all tokens that end a text or a turn.
        begin_id: the begin-of-text token that the model's configuration names, if any.

    Raises:
        DataError: llama.cpp would split text in another way.
    """

    def __init__(
        self, data: bytes, *, end_of_text: str, vocab_size: int, end_ids: Collection[int], begin_id: int | None = None
    ) -> None:
        loaded = Tokenizer(data, end_of_text=end_of_text)
        self._document = json.loads(loaded.to_json())
        model = self._document["model"]
        if model["type"] != "BPE" or model.get("continuing_subword_prefix") or model.get("end_of_word_suffix"):
            raise _unknown("kind")
        self._splitting = "default" if model.get("byte_fallback") else _splitting_name(self._document)
        self._adds_space = bool(model.get("byte_fallback")) and _adds_space(self._document)
        self._added = {token["id"]: token for token in self._document.get("added_tokens", [])}
        names = {number: name for name, number in model["vocab"].items()}
        names |= {number: token["content"] for number, token in self._added.items()}
        self._num_tokens = loaded.vocab_size
        self.tokens: list[str] = [names.get(number, f"[PAD{number}]") for number in range(vocab_size)]
        # llama.cpp has room for three end tokens, and recognises the usual ones by their names.
        others = sorted(set(end_ids) - {loaded.eot_id}, key=lambda token: (self.tokens[token] in END_TOKENS, token))
        self.end_ids = [loaded.eot_id, *others]
        begin = loaded.encode("")
        self.adds_begin = bool(begin)
        self.begin_id = begin[0] if self.adds_begin else loaded.eot_id if begin_id is None else begin_id

    def add_to(self, writer: GGUFWriter, *, architecture: str) -> None:
        """Add the keys `tokenizer.ggml.*` to a file. `architecture` is llama.cpp's name for the kind of model."""
        model = self._document["model"]
        merges = model["merges"]
        writer.add_tokenizer_pre(self._splitting)
        writer.add_token_list(self.tokens)
        writer.add_token_types([self._kind(number) for number in range(len(self.tokens))])
        is_gemma4 = architecture == "gemma4" and model.get("byte_fallback") and not self._adds_space
        if model.get("byte_fallback") and not is_gemma4:
            writer.add_tokenizer_model("llama")
            # llama.cpp makes the token with the highest score first. BPE applies the earliest merge first.
            ranks = {"".join(merge): rank for rank, merge in reversed(list(enumerate(merges)))}
            writer.add_token_scores([-float(ranks.get(token, len(merges))) for token in self.tokens])
            writer.add_add_space_prefix(self._adds_space)
        else:
            writer.add_tokenizer_model("gemma4" if is_gemma4 else "gpt2")
            writer.add_token_merges([" ".join(merge) for merge in merges])
        if model.get("unk_token") in model["vocab"]:
            writer.add_unk_token_id(model["vocab"][model["unk_token"]])
        writer.add_bos_token_id(self.begin_id)
        # For Gemma 4, Ollama writes this token into each prompt, and llama.cpp adds it whatever the file says.
        writer.add_add_bos_token(self.adds_begin and not is_gemma4)
        writer.add_add_eos_token(False)  # it would follow each prompt
        for kind, number in zip(("eos", "eot", "eom"), self.end_ids, strict=False):
            writer.add_uint32(f"tokenizer.ggml.{kind}_token_id", number)
        writer.add_array("tokenizer.ggml.eos_token_ids", self.end_ids)  # for Ollama

    def _kind(self, number: int) -> int:
        model = self._document["model"]
        if number >= self._num_tokens:
            return int(TokenType.UNUSED)
        if model.get("byte_fallback") and self.tokens[number] in _BYTE_TOKENS:
            return int(TokenType.BYTE)
        # Gemma also lists runs of spaces as added tokens. llama.cpp would print the marks of such a token as they are.
        if number not in self._added or (model.get("byte_fallback") and set(self.tokens[number]) == {_SPACE}):
            return int(TokenType.NORMAL)
        is_control = self._added[number]["special"] or number in self.end_ids
        return int(TokenType.CONTROL if is_control else TokenType.USER_DEFINED)


def _steps(part: dict[str, Any] | None) -> list[dict[str, Any]]:
    """The steps of a normaliser or a pre-tokenizer, in order."""
    if part is None:
        return []
    if part["type"] != "Sequence":
        return [part]
    return [step for child in part.get("normalizers", part.get("pretokenizers", [])) for step in _steps(child)]


def _splitting_name(document: dict[str, Any]) -> str:
    if any(step["type"] != "NFC" for step in _steps(document.get("normalizer"))):
        raise _unknown("normaliser")
    steps = tuple(_step_name(step) for step in _steps(document.get("pre_tokenizer")))
    name = _SPLITTING_NAMES.get((steps, bool(document["model"].get("ignore_merges"))))
    if name is None:
        raise _unknown("way of splitting text into words")
    return name


def _step_name(step: dict[str, Any]) -> str:
    if step["type"] == "ByteLevel" and not step["add_prefix_space"]:
        return "words and bytes" if step.get("use_regex", True) else "bytes"
    if step["type"] == "Digits" and step["individual_digits"]:
        return "digits"
    if step["type"] == "Split" and (step["behavior"], step["invert"]) in (("Isolated", False), ("Removed", True)):
        # The second form keeps only the matches. That is the same, because each known rule matches every character.
        return str(step["pattern"].get("Regex"))
    return "unknown"


def _adds_space(document: dict[str, Any]) -> bool:
    """Whether a SentencePiece tokenizer puts a space before the text. Refuses one that changes the text in other ways."""
    adds_space = marks_spaces = False
    for step in _steps(document.get("normalizer")) + _steps(document.get("pre_tokenizer")):
        if step == {"type": "Prepend", "prepend": _SPACE}:
            adds_space = True
        elif step == {"type": "Replace", "pattern": {"String": " "}, "content": _SPACE}:
            marks_spaces = True
        elif step["type"] == "Metaspace" and step["replacement"] == _SPACE:
            marks_spaces = True
            adds_space = adds_space or (step.get("prepend_scheme") != "never" and step.get("add_prefix_space", True))
        elif marks_spaces and step["type"] == "Split" and step["pattern"] == {"String": " "} and not step["invert"]:
            continue  # Gemma splits at spaces when none are left
        else:
            raise _unknown("way of preparing text")
    if not marks_spaces or not document["model"]["vocab"].keys() >= _BYTE_TOKENS:
        raise _unknown("way of writing spaces and bytes")
    return adds_space


def _unknown(what: str) -> NoGgufError:
    return NoGgufError(
        f"this tokenizer's {what} has no known equivalent in llama.cpp, so the model would get wrong tokens there"
    )
