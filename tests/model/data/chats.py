"""Conversations, a tokenizer and a template for tests."""

import itertools
from typing import Any

from model.data.chat_template import simple_template
from model.data.documents import Conversation, SourcePlace
from model.tokenizer import END_OF_TEXT, Tokenizer, train_tokenizer
from tests.model.shapes import TEXTS

TOKENIZER_JSON = train_tokenizer(TEXTS, 400)
TOKENIZER = Tokenizer(TOKENIZER_JSON)
SIMPLE = simple_template(begin_of_text="", end_of_text=END_OF_TEXT)


def conversation(*turns: str | dict[str, Any], tools: list[dict[str, Any]] | None = None) -> Conversation:
    """Texts are turns of the user and the assistant, by their position. All answers are trained."""
    roles = itertools.cycle(("user", "assistant"))
    messages = [
        {"role": role, "content": turn} if isinstance(turn, str) else turn
        for role, turn in zip(roles, turns, strict=False)
    ]
    answers = tuple(number for number, message in enumerate(messages) if message["role"] == "assistant")
    return Conversation(messages=messages, tools=tools, answers=answers, place=SourcePlace("chats.jsonl", 1))
