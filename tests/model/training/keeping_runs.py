"""Tiny chat models, and runs that keep their skills."""

from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any
from unittest import mock

from bootstrap.creation.general_prompts import GENERAL_PROMPTS
from model.data.tokenizer import END_OF_TEXT
from tests.model.architectures.wrapped.families import publish, run_of, trials_in_this_process
from tests.node.runs import Run, write_conversations

TEMPLATE = (
    "{% for message in messages %}{{ message.role[0] + ':' + message.content + '" + END_OF_TEXT + "' }}{% endfor %}"
    "{% if add_generation_prompt %}a:{% endif %}"
)


def few_prompts() -> AbstractContextManager[object]:
    """Answering all of them would take most of a test's time."""
    return mock.patch("bootstrap.creation.rehearsal_set.GENERAL_PROMPTS", GENERAL_PROMPTS[:16])


def chat_model(folder: Path, family: str = "qwen3") -> Path:
    """A random model with a short chat template."""
    publish(folder, family, max_position_embeddings=256, initializer_range=0.1)
    (folder / "chat_template.jinja").write_text(TEMPLATE)
    return folder


def keeping_run(folder: Path, family: str = "qwen3", **changes: Any) -> Run:
    """A run with --keep-skills, whose answers are all "Fine.". See `run_of` for `changes`."""
    chat_model(folder / "model", family)
    fields = {"data": [str(write_conversations(folder / "chats.jsonl"))], "inner__sequence_tokens": 80}
    with trials_in_this_process(), few_prompts():
        return run_of(folder, family, **{"keep_skills": True} | fields | changes)
