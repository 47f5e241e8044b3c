"""Makes the files of an export agree with the chat template and the end tokens of its run.

A base model may have no template, or its generation settings may not stop at the token that ends an answer. And `init` may
have replaced an untrained end token (model/data/end_tokens.py). Files that agree already keep their bytes.
"""

from collections.abc import Mapping
from typing import Any

from model.formats.published_files import CHAT_TEMPLATE_FILE, PublishedFiles, json_file
from model.tokenizer import Tokenizer

_FILES_WITH_TEMPLATE = "tokenizer_config.json", "chat_template.json", "processor_config.json"
_FILES_WITH_END_TOKEN = "tokenizer_config.json", "special_tokens_map.json"


def with_chat_format(files: Mapping[str, bytes], tokenizer: Tokenizer, chat_template: str) -> dict[str, bytes]:
    """A copy of the files of a model. `chat_template` is empty for a model of plain text."""
    source = PublishedFiles(files)
    changes: dict[str, dict[str, Any]] = {}
    result = dict(files)
    if chat_template and not _has_template(source, chat_template):
        result[CHAT_TEMPLATE_FILE] = chat_template.encode()
        for name in _FILES_WITH_TEMPLATE:
            if "chat_template" in source.settings(name):
                changes[name] = {"chat_template": chat_template}
    for name in _FILES_WITH_END_TOKEN:
        token = source.settings(name).get("eos_token")
        if token and (token.get("content") if isinstance(token, dict) else token) != tokenizer.end_of_text:
            changes.setdefault(name, {})["eos_token"] = tokenizer.end_of_text
    if tokenizer.end_of_turn_id not in source.end_ids:
        ids = sorted({*source.end_ids, tokenizer.eot_id, tokenizer.end_of_turn_id})
        changes["generation_config.json"] = {"eos_token_id": ids}
    return result | {name: json_file(source.settings(name) | changed) for name, changed in changes.items()}


def _has_template(source: PublishedFiles, chat_template: str) -> bool:
    """Whether the tokenizer loads this template. A run's template may begin with definitions of special tokens."""
    own = source.files.get(CHAT_TEMPLATE_FILE, b"").decode(errors="replace").replace("\r\n", "\n")
    found = own or source.settings("tokenizer_config.json").get("chat_template")
    if isinstance(found, list):  # several templates with names
        found = next(
            (each.get("template") for each in found if isinstance(each, dict) and each.get("name") == "default"), ""
        )
    return isinstance(found, str) and bool(found) and chat_template.endswith(found)
