"""Makes the files of an export give the tokens of its run in `transformers`.

Writing the run's tokenizer.json is not enough, because `AutoTokenizer` adds tokens from other files, and rebuilds many
tokenizers from their class. So the files are loaded. If the result is not the run's tokenizer, they get the class that takes
tokenizer.json as it is, and lose the tokens that the run does not have. Otherwise they keep their class and their bytes.
"""

import json
from collections.abc import Mapping
from typing import Any

from model.data.tokenizer import Tokenizer
from model.formats.huggingface_export import PLAIN_TOKENIZER
from model.formats.pretrained_files import PretrainedFiles, json_file
from model.formats.pretrained_tokenizer import LoadedTokenizer
from protocol.errors import DataError

_CONFIG = "tokenizer_config.json"
_PARTS = "added_tokens", "normalizer", "pre_tokenizer", "model", "decoder"
_TURNED_OFF = "add_eos_token", "split_special_tokens", "clean_up_tokenization_spaces"
"""These would change a prompt or an answer, in version 4 or 5 of `transformers`."""
_KEPT_SETTINGS = "chat_template", "model_max_length", "padding_side", "truncation_side", "processor_class"
_OTHER_TOKEN_FILES = "special_tokens_map.json", "added_tokens.json"


def with_run_tokens(
    files: Mapping[str, bytes], tokenizer: Tokenizer, *, vocab_size: int, has_config: bool
) -> dict[str, bytes]:
    """A copy of the checked files of a model, whose tokenizer.json is that of `tokenizer`.

    Args:
        vocab_size: of the model.
        has_config: whether the export will have config.json, from which `transformers` may choose the tokenizer's class.

    Raises:
        OSError: the folder for temporary files cannot be written.
    """
    files = dict(files)
    settings = PretrainedFiles(files).settings(_CONFIG)
    if turned_off := {key: False for key in _TURNED_OFF if settings.get(key)}:
        files[_CONFIG] = json_file(settings | turned_off)
    whole = _loaded(files)
    exported = whole if has_config else _loaded({name: data for name, data in files.items() if name != "config.json"})
    document = json.loads(files["tokenizer.json"])
    if exported and _is_same(exported, tokenizer, document=document, vocab_size=vocab_size):
        return files
    kept = {key: settings[key] for key in _KEPT_SETTINGS if key in settings}
    roles = _roles(whole, {token["content"] for token in document["added_tokens"]}) if whole else {}
    plain = json_file(PLAIN_TOKENIZER | kept | roles | {"eos_token": tokenizer.end_of_text})
    return {name: data for name, data in files.items() if name not in _OTHER_TOKEN_FILES} | {_CONFIG: plain}


def _loaded(files: Mapping[str, bytes]) -> LoadedTokenizer | None:
    try:
        return LoadedTokenizer.of_files(files)
    except DataError:
        return None


def _is_same(loaded: LoadedTokenizer, tokenizer: Tokenizer, *, document: Mapping[str, Any], vocab_size: int) -> bool:
    theirs = loaded.document(vocab_size)
    return (
        all(theirs[part] == document[part] for part in _PARTS)
        and loaded.encode("", add_special_tokens=True) == tokenizer.encode("")
        and loaded.special_tokens.get("eos_token") == tokenizer.end_of_text
    )


def _roles(loaded: LoadedTokenizer, added: set[str]) -> dict[str, Any]:
    """The special tokens of the settings and of the class. `transformers` would add any that the run does not have."""
    roles = {role: token for role, token in loaded.special_tokens.items() if token in added}
    others = [token for token in map(str, loaded.auto.extra_special_tokens) if token in added]
    return roles | ({"additional_special_tokens": others} if others else {})
