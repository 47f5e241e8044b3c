"""The small files of a pretrained model: configuration, generation settings, tokenizer, processor and licence.

They travel to every peer as one blob, a msgpack map from file name to content, so that an export can differ from its
source only in the weights. The organiser makes this blob, and a volunteer may load the export with `transformers`. So
only fixed file names are accepted, and settings that name code or other files are removed. A file without such settings
keeps its bytes.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import msgpack

from model.architectures.wrapped.safe_settings import without_code
from protocol.errors import DataError

CARD_FILE = "README.md"
MAX_PRETRAINED_FILES_BYTES = 64 << 20
CHAT_TEMPLATE_FILE = "chat_template.jinja"
MODEL_SETTINGS = "config.json", "generation_config.json"
_PROCESSOR_SETTINGS = "preprocessor_config.json", "processor_config.json", "video_preprocessor_config.json"
SETTINGS_FILES = (
    *MODEL_SETTINGS, "tokenizer_config.json", "special_tokens_map.json", "chat_template.json", *_PROCESSOR_SETTINGS
)  # fmt: skip
VOCABULARY_FILES = "tokenizer.json", "tokenizer.model", "spiece.model", "sentencepiece.bpe.model", "vocab.json"
LICENCE_FILES = "LICENSE", "LICENSE.txt", "LICENSE.md", "NOTICE", "NOTICE.txt", "USE_POLICY.md"
FILE_NAMES = *SETTINGS_FILES, *VOCABULARY_FILES, "added_tokens.json", "merges.txt", CHAT_TEMPLATE_FILE, *LICENCE_FILES
_MAX_SETTINGS_BYTES = 4 << 20


@dataclass(frozen=True, slots=True)
class PretrainedFiles:
    """The content of each file by its name. Create it with `read` or `unpack`, which check the files."""

    files: Mapping[str, bytes]

    @classmethod
    def read(cls, folder: Path, *, is_private: bool) -> Self:
        """The files in a model's folder.

        Args:
            is_private: also remove the paths that `transformers` has noted when it saved the model.

        Raises:
            DataError: a file is missing or damaged, or the files are too large.
        """
        paths = [folder / name for name in FILE_NAMES if (folder / name).is_file()]
        try:
            if sum(path.stat().st_size + 100 for path in paths) > MAX_PRETRAINED_FILES_BYTES:
                raise ValueError(f"they have more than {MAX_PRETRAINED_FILES_BYTES >> 20} MiB")
            return cls(_validate({path.name: path.read_bytes() for path in paths}, is_private=is_private))
        except (OSError, ValueError) as error:
            raise DataError(f"the files in {folder} cannot be used ({error}); download the model again") from None

    @classmethod
    def unpack(cls, blob: bytes) -> Self:
        """Read what `pack` has returned on another machine.

        Raises:
            DataError: the blob has other files than those of a model, or they are damaged.
        """
        try:
            return cls(_validate(msgpack.unpackb(blob, max_map_len=len(FILE_NAMES), max_array_len=0), is_private=False))
        except ValueError as error:
            raise DataError(
                f"the run's copy of the pretrained model's files cannot be used ({error}); the organiser must create "
                "the run again"
            ) from None

    def pack(self) -> bytes:
        """The blob. Equal files give equal bytes."""
        return bytes(msgpack.packb(dict(sorted(self.files.items()))))

    def settings(self, name: str) -> dict[str, Any]:
        """The content of a JSON file with settings; empty if the model has no such file."""
        return _parse(name, self.files.get(name, b"{}"))

    def with_context(self, num_tokens: int) -> Self:
        """A copy whose settings name a context of at least this length."""
        length = self.settings("config.json").get("max_position_embeddings")
        if not isinstance(length, int) or length >= num_tokens:
            return self
        files = dict(self.files)
        for name, key in (("config.json", "max_position_embeddings"), ("tokenizer_config.json", "model_max_length")):
            files[name] = json_file(self.settings(name) | {key: num_tokens})
        return type(self)(files)

    @property
    def end_ids(self) -> frozenset[int]:
        """The ids at which `transformers` stops generating."""
        return frozenset(
            token_ids("eos_token_id", self.settings("generation_config.json"), self.settings("config.json"))
        )


def json_file(document: object) -> bytes:
    """The content of a JSON file that people can read."""
    return json.dumps(document, indent=2).encode() + b"\n"


def token_ids(key: str, *documents: Mapping[str, Any]) -> list[int]:
    """The ids under a key such as `eos_token_id`, from the first of the settings that has any, also in `text_config`."""
    for document in documents:
        for part in (document, document.get("text_config")):
            found = part.get(key) if isinstance(part, Mapping) else None
            if ids := [token for token in (found if isinstance(found, list) else [found]) if type(token) is int]:
                return ids
    return []


def _validate(files: object, *, is_private: bool) -> dict[str, bytes]:
    if not isinstance(files, dict) or not all(name in FILE_NAMES and type(files[name]) is bytes for name in files):
        raise ValueError("there is a file that does not belong to a model")
    if "config.json" not in files:
        raise ValueError("config.json is missing")
    if not files.keys() & VOCABULARY_FILES:
        raise ValueError("the tokenizer is missing")
    for name in files.keys() & SETTINGS_FILES:
        document = _parse(name, files[name])
        if (kept := without_code(document, is_private=is_private)) != document:
            files[name] = json_file(kept)
    return files


def _parse(name: str, data: bytes) -> dict[str, Any]:
    try:
        document = json.loads(data.decode()) if len(data) <= _MAX_SETTINGS_BYTES else None
    except (ValueError, RecursionError):
        document = None
    if not isinstance(document, dict):
        raise ValueError(f"{name} is damaged or too long")
    return document
