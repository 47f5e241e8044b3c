"""Gets the tokenizer and the chat templates of a model's folder from `transformers`, which defines them.

tokenizer.json alone is not enough: `AutoTokenizer` reads further files, and rebuilds many tokenizers from their class.
`init` stores the result as the run's tokenizer.json. So peers need only `tokenizers`, and a later version of
`transformers` cannot change the tokens of a run. `transformers` is imported inside the functions, because that takes seconds.
"""

import json
import math
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Self

from model.architectures.wrapped.network import quiet_and_offline
from model.data.named_templates import as_one_template
from model.data.tokenizer import remove_appended_tokens
from model.data.tokenizer_limits import check_added_tokens, library_errors, load_within_limits
from model.formats.huggingface import optional_json
from model.formats.pretrained_files import VOCABULARY_FILES, PretrainedFiles, token_ids
from protocol.errors import DataError, one_line
from protocol.helpers.install_hints import require_package

_PROCESSOR_FILES = "chat_template.json", "processor_config.json"
"""`AutoProcessor` takes its template from these. It is the only one of some vision-language models."""


class LoadedTokenizer:
    """What `AutoTokenizer` makes of a folder. Its files must have been checked, as those of an export are.

    Args:
        name: the model's name on the Hub, if it has one. `transformers` treats a few models differently by their name.

    Raises:
        DataError: `transformers` cannot load it. The message has no remedy.
    """

    def __init__(self, folder: Path, *, name: str = "") -> None:
        from transformers import AutoConfig, AutoTokenizer

        options: dict[str, Any] = {"trust_remote_code": False, "local_files_only": True}
        try:
            with quiet_and_offline(), library_errors("its tokenizer.json is damaged", only_panics=True):
                if name:
                    options["config"] = AutoConfig.from_pretrained(folder, **options)
                    options["config"].name_or_path = name
                self.auto: Any = AutoTokenizer.from_pretrained(folder, **options)
        except Exception as error:  # each of the many tokenizer classes fails in its own way
            raise DataError(f"transformers cannot load the tokenizer ({one_line(error)})") from None
        if not hasattr(self.auto, "backend_tokenizer"):
            raise DataError(f"transformers cannot convert a {type(self.auto).__name__} to a tokenizer.json")

    @classmethod
    def of_files(cls, files: Mapping[str, bytes], *, name: str = "") -> Self:
        """Load these files from a temporary folder. Raises OSError too."""
        with tempfile.TemporaryDirectory() as folder:
            for file, data in files.items():
                Path(folder, file).write_bytes(data)
            return cls(Path(folder), name=name)

    @property
    def special_tokens(self) -> dict[str, str]:
        """The text of each token that has a role, such as `eos_token`."""
        return {role: str(token) for role, token in self.auto.special_tokens_map.items()}

    def document(self, vocab_size: float) -> dict[str, Any]:
        """The content of a tokenizer.json that gives the same tokens, and neither cuts nor pads texts.

        Args:
            vocab_size: of the model. Added tokens beyond it are left out, such as the image token of Gemma 3 1B.
        """
        document = json.loads(self.auto.backend_tokenizer.to_str())
        added = [token for token in document["added_tokens"] if token["id"] < vocab_size]
        return dict(document, added_tokens=added, truncation=None, padding=None)

    def tokenizer_json(self, vocab_size: float) -> bytes:
        """The bytes of `document`."""
        return json.dumps(self.document(vocab_size), ensure_ascii=False, separators=(",", ":")).encode()

    def chat_template(self, *, default: str = "") -> str:
        """One template that needs no variables for special tokens; empty if there is none.

        Args:
            default: is used if the tokenizer has no template.
        """
        found = self.auto.chat_template or default
        template = as_one_template(found) if isinstance(found, dict) else str(found)
        for role, token in sorted(self.special_tokens.items()):
            if role in template:
                template = f"{{% set {role} = {json.dumps(token, ensure_ascii=False)} %}}{template}"
        return template

    def encode(self, text: str, *, add_special_tokens: bool) -> list[int]:
        """The ids that a user gets. Raises DataError if the tokenizer fails on this text."""
        with quiet_and_offline(), library_errors():
            return list(self.auto(text, add_special_tokens=add_special_tokens)["input_ids"])


class PretrainedTokenizer(NamedTuple):
    """The tokenizer of a new run.

    Attributes:
        data: the bytes of its tokenizer.json. It appends no token to a text, because `Encoder` writes the end token.
        chat_template: in Jinja; empty if the model has none.
    """

    data: bytes
    end_of_text: str
    chat_template: str


def read_tokenizer(folder: Path, *, vocab_size: float = math.inf, name: str = "") -> PretrainedTokenizer:
    """The tokenizer of a pretrained model. `transformers` sees only the known files, with only their allowed settings.

    Args:
        vocab_size, name: see `LoadedTokenizer`.

    Raises:
        DataError: the tokenizer is missing, damaged or too large, or no file names a token that ends a text.
    """
    loaded = _load(PretrainedFiles.read_present(folder), folder=folder, name=name)
    end_of_text = _end_of_text(loaded, folder, vocab_size=vocab_size)
    if not end_of_text:
        raise DataError(f"{folder} names no token that ends a text; add an eos_token to its tokenizer_config.json")
    template = loaded.chat_template(default=_processor_template(folder))
    return PretrainedTokenizer(_for_run(loaded, vocab_size), end_of_text, template)


def read_adapter_tokenizer(folder: Path, base: Path, *, vocab_size: int) -> tuple[bytes, str]:
    """`data` and `chat_template` of `read_tokenizer` for a folder of adapters. Without a vocabulary, it gets that of `base`."""
    files = dict(PretrainedFiles.read_present(folder).files)
    files.pop("config.json", None)  # it has passed no trial
    if not files.keys() & VOCABULARY_FILES:
        files = {**PretrainedFiles.read_present(base).files, **files}
    loaded = _load(PretrainedFiles(files), folder=folder, name="")
    return _for_run(loaded, vocab_size), loaded.chat_template()


def _for_run(loaded: LoadedTokenizer, vocab_size: float) -> bytes:
    with library_errors():
        remove_appended_tokens(loaded.auto.backend_tokenizer)
    return loaded.tokenizer_json(vocab_size)


def _load(source: PretrainedFiles, *, folder: Path, name: str) -> LoadedTokenizer:
    files = dict(source.files)
    if not files.keys() & VOCABULARY_FILES:
        raise DataError(f"{folder / 'tokenizer.json'} is missing; use a Hugging Face model that has this file")
    if "tokenizer.json" in files:  # in an unchecked file, the vocabulary could be the path of a private file
        files["tokenizer.json"] = load_within_limits(files["tokenizer.json"]).to_str().encode()
    check_added_tokens(files.get("tokenizer.json", b"{}"), source.token_settings)
    try:
        return LoadedTokenizer.of_files(files, name=name)
    except OSError as error:
        raise DataError(f"cannot write in {tempfile.gettempdir()}: {error.strerror}; free some space there") from None
    except DataError as error:
        if "tokenizer.json" not in files and any(file.endswith(".model") for file in files):
            purpose = f"{folder} has no tokenizer.json, and converting its tokenizer"
            require_package("sentencepiece", extra="transformers", purpose=purpose, error=DataError)
        raise DataError(f"{folder}: {error}; use another model") from None


def _end_of_text(loaded: LoadedTokenizer, folder: Path, *, vocab_size: float) -> str:
    """Empty if there is none. Some models give only its id."""
    ids = token_ids(
        "eos_token_id", *(optional_json(folder / file) for file in ("generation_config.json", "config.json"))
    )
    for number in (loaded.auto.eos_token_id, *ids[:1]):
        with suppress(OverflowError):
            if number is not None and number < vocab_size:
                return str(loaded.auto.backend_tokenizer.id_to_token(number) or "")
    return ""


def _processor_template(folder: Path) -> str:
    templates = (optional_json(folder / file).get("chat_template") for file in _PROCESSOR_FILES)
    return next((template for template in templates if template and isinstance(template, str)), "")
