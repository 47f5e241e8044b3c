"""Makes the files of an export agree with the chat template and the end tokens of its run.

A base model may have no template, or its generation settings may not stop at the token that ends an answer. And `init` may
have replaced an untrained end token (model/data/end_tokens.py). Files that agree already keep their bytes.

Other programs run a chat template without limits. So an export has only the run's template and the base's other named
ones, and only if they stay within our limits on a sample conversation.
"""

import json
import re
from collections.abc import Mapping
from contextlib import closing
from typing import Any

from model.architectures.wrapped.safe_settings import SETTINGS_FILES
from model.data.chat_template import ChatTemplate
from model.data.named_templates import as_named_templates
from model.data.tokenizer import Tokenizer
from model.formats.pretrained_files import CHAT_TEMPLATE_FILE, PretrainedFiles, json_file
from protocol.errors import DataError
from protocol.helpers.safe_text import has_controls

_DEFINITION = re.compile(r"""\{% set \w+_token = ("(?:[^"\\]|\\.)*") %\}""")
"""`LoadedTokenizer.chat_template` puts these before a pretrained template."""
_SAMPLE_ROLES = "system", "user", "assistant", "user"
_FILES_WITH_END_TOKEN = "tokenizer_config.json", "special_tokens_map.json"


def with_chat_format(files: Mapping[str, bytes], tokenizer: Tokenizer, chat_template: str) -> dict[str, bytes]:
    """A copy of the files of a model. `chat_template` is empty for a model of plain text.

    Raises:
        DataError: see `check_template`.
    """
    named = PretrainedFiles(files).named_templates
    files = _with_only_template(files, chat_template, tokenizer)
    if chat_template and named.keys() - {"default"}:
        named = as_named_templates(chat_template, named)
        for template in set(named.values()) - {chat_template}:
            check_template(template)
        files = dict(PretrainedFiles(files).with_named_templates(named).files)
    source = PretrainedFiles(files)
    changes: dict[str, dict[str, Any]] = {}
    for name in _FILES_WITH_END_TOKEN:
        token = source.settings(name).get("eos_token")
        if token and (token.get("content") if isinstance(token, dict) else token) != tokenizer.end_of_text:
            changes.setdefault(name, {})["eos_token"] = tokenizer.end_of_text
    if tokenizer.end_of_turn_id not in source.end_ids:
        ids = sorted({*source.end_ids, tokenizer.eot_id, tokenizer.end_of_turn_id})
        changes["generation_config.json"] = {"eos_token_id": ids}
    return files | {name: json_file(source.settings(name) | changed) for name, changed in changes.items()}


def check_template(chat_template: str) -> None:
    """Try a template on short conversations, which it may refuse.

    Raises:
        DataError: it exceeds a limit or has control characters. Other programs print the template and its text.
    """
    messages = [{"role": role, "content": "Hello!"} for role in _SAMPLE_ROLES]
    texts = [chat_template]
    with closing(ChatTemplate(chat_template)) as template:
        for sample in (messages, messages[1:], messages[1:2]):
            texts += [template.render(sample) or "", template.prompt(sample) or ""]
    if any(map(has_controls, texts)):
        raise DataError(
            "the run's chat template has control characters, which a terminal would obey; tell the organiser"
        )


def _without_definitions(chat_template: str, tokenizer: Tokenizer) -> str:
    """The template as the base has it. A definition stays if an export cannot name its token, because the run lacks it."""
    added = {json.dumps(tokenizer.name(number), ensure_ascii=False) for number in tokenizer.added_ids}
    while (found := _DEFINITION.match(chat_template)) and found[1] in added:
        chat_template = chat_template[found.end() :]
    return chat_template


def _with_only_template(files: Mapping[str, bytes], chat_template: str, tokenizer: Tokenizer) -> dict[str, bytes]:
    """Every place that has a template gets the run's, unless it has that one already."""
    pretrained = _without_definitions(chat_template, tokenizer)
    allowed = [chat_template, pretrained] if pretrained else []
    source = PretrainedFiles(files)
    result = dict(files)
    for name in files.keys() & SETTINGS_FILES:
        settings = source.settings(name)
        if settings.get("chat_template") not in (None, *allowed):
            result[name] = json_file(settings | {"chat_template": chat_template or None})
    own = files.get(CHAT_TEMPLATE_FILE, b"").decode(errors="replace").replace("\r\n", "\n")
    loaded = own if CHAT_TEMPLATE_FILE in files else source.settings("tokenizer_config.json").get("chat_template")
    if loaded not in allowed:
        result.pop(CHAT_TEMPLATE_FILE, None)
        result |= {CHAT_TEMPLATE_FILE: chat_template.encode()} if chat_template else {}
    for template in dict.fromkeys(allowed):
        check_template(template)
    return result
