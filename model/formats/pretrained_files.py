"""The small files of a pretrained model: configuration, generation settings, tokenizer, processor and licence.

They travel to every peer as one blob, a msgpack map from file name to content, so that an export can differ from its
source only in the weights. The organiser makes this blob, and a volunteer may load the export with `transformers`. So
only fixed file names are accepted, and `allowed` drops all unknown settings, both before the blob is made and before an
export. Files from which nothing is dropped usually keep their bytes.
"""

import json
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import msgpack

from model.architectures.wrapped.safe_settings import SETTINGS_FILES, allowed_settings, is_vocabulary
from protocol.errors import DataError
from protocol.helpers.routine_lines import Routine
from protocol.helpers.safe_text import escaped, without_controls

CARD_FILE = "README.md"
MAX_PRETRAINED_FILES_BYTES = 64 << 20
CHAT_TEMPLATE_FILE = "chat_template.jinja"
TEMPLATES_FOLDER = "additional_chat_templates"
MODEL_SETTINGS = "config.json", "generation_config.json"
VOCABULARY_FILES = "tokenizer.json", "tokenizer.model", "spiece.model", "sentencepiece.bpe.model", "vocab.json"
LICENCE_FILES = "LICENSE", "LICENSE.txt", "LICENSE.md", "NOTICE", "NOTICE.txt", "USE_POLICY.md"
FILE_NAMES = *SETTINGS_FILES, *VOCABULARY_FILES, "added_tokens.json", "merges.txt", CHAT_TEMPLATE_FILE, *LICENCE_FILES
_TOKEN_MAPS = "vocab.json", "added_tokens.json"
_FILES_WITH_TOKENS = "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json", "processor_config.json"
_MAX_SETTINGS_BYTES = 4 << 20
_MAX_VOCABULARY_BYTES = 16 << 20
_MAX_NAMED_KEYS = 12


@dataclass(frozen=True, slots=True)
class PretrainedFiles:
    """The small files of one model. Create it with `read` or `unpack`.

    Attributes:
        files: the content of each file by its name.
        notes: for each file from which `allowed` has dropped something, a line that tells the user.
    """

    files: Mapping[str, bytes]
    notes: tuple[str, ...] = ()

    @classmethod
    def read(cls, folder: Path) -> Self:
        """The allowed content of the files in a model's folder. It has no paths, so it can be published.

        Raises:
            DataError: a file is missing or damaged, or the files are too large.
        """
        return cls._read(folder, _validate)

    @classmethod
    def read_present(cls, folder: Path) -> Self:
        """Like `read`, for a folder that may lack the configuration or the tokenizer, as one of adapters does."""
        return cls._read(folder, _validate_settings)

    @classmethod
    def _read(cls, folder: Path, validate: Callable[[dict[str, bytes]], dict[str, bytes]]) -> Self:
        paths = [folder / name for name in FILE_NAMES if (folder / name).is_file()]
        try:
            templates = template_files(folder)
            if sum(path.stat().st_size + 100 for path in (*paths, *templates)) > MAX_PRETRAINED_FILES_BYTES:
                raise ValueError(f"they have more than {MAX_PRETRAINED_FILES_BYTES >> 20} MiB")
            found = cls(validate({path.name: path.read_bytes() for path in paths}))
            if templates:  # the blob has only fixed file names
                named = {path.stem: path.read_text(encoding="utf-8") for path in templates}
                if CHAT_TEMPLATE_FILE in found.files:
                    named = {"default": (folder / CHAT_TEMPLATE_FILE).read_text(encoding="utf-8")} | named
                found = found.with_named_templates(named)
            return found.allowed()
        except (OSError, ValueError) as error:
            raise DataError(f"the files in {folder} cannot be used ({error}); download the model again") from None

    @classmethod
    def unpack(cls, blob: bytes) -> Self:
        """Read what `pack` has returned on another machine.

        Raises:
            DataError: the blob has other files than those of a model, or they are damaged.
        """
        try:
            return cls(_validate(msgpack.unpackb(blob, max_map_len=len(FILE_NAMES), max_array_len=0)))
        except ValueError as error:
            raise DataError(
                f"the run's copy of the pretrained model's files cannot be used ({error}); the organiser must create "
                "the run again"
            ) from None

    def allowed(self) -> Self:
        """A copy with only known keys and checked values, and with licences that are safe to show in a terminal."""
        files = dict(self.files)
        notes: list[str] = []
        for name, data in sorted(self.files.items()):
            if name in SETTINGS_FILES:
                kept, dropped = allowed_settings(self.settings(name), file=name)
                if dropped or not kept or _repeats_keys(data):
                    files[name] = json_file(kept)
                if dropped:
                    notes.append(
                        Routine(f"Left out of {name}, because the key or its value is not known: {_listed(dropped)}")
                    )
            elif name in _TOKEN_MAPS and not is_vocabulary(_parse(data, _MAX_VOCABULARY_BYTES)):
                del files[name]
                notes.append(f"Left out {name}, because it is damaged or too long")
            elif name in LICENCE_FILES:
                files[name] = without_controls(data.decode(errors="replace")).encode()
                if files[name] != data:
                    notes.append(f"Replaced the characters of {name} that cannot be printed")
        return type(self)(files, tuple(notes))

    def pack(self) -> bytes:
        """The blob. Equal files give equal bytes."""
        return bytes(msgpack.packb(dict(sorted(self.files.items()))))

    def settings(self, name: str) -> dict[str, Any]:
        """The content of a JSON file with settings; empty if the model has no such file."""
        document = _parse(self.files.get(name, b"{}"), math.inf)  # rewriting can make a checked file longer
        return document if isinstance(document, dict) else {}

    def with_context(self, num_tokens: int) -> Self:
        """A copy whose settings name a context of at least this length."""
        length = self.settings("config.json").get("max_position_embeddings")
        if not isinstance(length, int) or length >= num_tokens:
            return self
        files = dict(self.files)
        for name, key in (("config.json", "max_position_embeddings"), ("tokenizer_config.json", "model_max_length")):
            files[name] = json_file(self.settings(name) | {key: num_tokens})
        return type(self)(files)

    def with_named_templates(self, templates: Mapping[str, str]) -> Self:
        """A copy that has these chat templates in tokenizer_config.json, and no file that would take their place."""
        listed = [{"name": name, "template": template} for name, template in templates.items()]
        config = json_file(self.settings("tokenizer_config.json") | {"chat_template": listed})
        files = {name: data for name, data in self.files.items() if name != CHAT_TEMPLATE_FILE}
        return type(self)(files | {"tokenizer_config.json": config})

    @property
    def named_templates(self) -> dict[str, str]:
        """For a result of `allowed`, the chat templates by their names; empty if the model has one without a name."""
        listed = self.settings("tokenizer_config.json").get("chat_template")
        if CHAT_TEMPLATE_FILE in self.files or not isinstance(listed, list):
            return {}
        return {entry["name"]: entry["template"] for entry in listed}

    @property
    def token_settings(self) -> list[dict[str, Any]]:
        """The settings from which `transformers` may add tokens to the tokenizer."""
        return [self.settings(name) | {"chat_template": None} for name in _FILES_WITH_TOKENS]

    @property
    def end_ids(self) -> frozenset[int]:
        """The ids at which `transformers` stops generating."""
        return frozenset(
            token_ids("eos_token_id", self.settings("generation_config.json"), self.settings("config.json"))
        )


def template_files(folder: Path) -> list[Path]:
    """The files of a model's named chat templates, except that of the default one."""
    return sorted(path for path in (folder / TEMPLATES_FOLDER).glob("*.jinja") if path.is_file())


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


def _validate(files: object) -> dict[str, bytes]:
    if not isinstance(files, dict) or not all(name in FILE_NAMES and type(files[name]) is bytes for name in files):
        raise ValueError("there is a file that does not belong to a model")
    if "config.json" not in files:
        raise ValueError("config.json is missing")
    if not files.keys() & VOCABULARY_FILES:
        raise ValueError("the tokenizer is missing")
    return _validate_settings(files)


def _validate_settings(files: dict[str, bytes]) -> dict[str, bytes]:
    for name in files.keys() & SETTINGS_FILES:
        if not isinstance(_parse(files[name], _MAX_SETTINGS_BYTES), dict):
            raise ValueError(f"{name} is damaged or too long")
    return files


def _parse(data: bytes, max_bytes: float) -> object:
    """The content of a JSON file; None if it is damaged or too long."""
    try:
        return json.loads(data.decode()) if len(data) <= max_bytes else None
    except ValueError, RecursionError:
        return None


def _repeats_keys(data: bytes) -> bool:
    """Only the last value of a repeated key was checked, but another program may take the first."""
    repeats: list[bool] = []
    json.loads(data, object_pairs_hook=lambda pairs: repeats.append(len(dict(pairs)) < len(pairs)))
    return any(repeats)


def _listed(keys: list[str]) -> str:
    num_more = len(keys) - _MAX_NAMED_KEYS
    return ", ".join(escaped(key, 60) for key in keys[:_MAX_NAMED_KEYS]) + f" and {num_more:,} more" * (num_more > 0)
