"""Conversations, a tokenizer and a template for tests."""

import itertools
import re
from typing import Any

import numpy as np
import tokenizers
import torch
from tokenizers.processors import TemplateProcessing

from model.data.chat_template import simple_template
from model.data.documents import Conversation, SourcePlace
from model.data.encoding import Encoded, Encoder
from model.data.end_tokens import with_end_of_turn
from model.data.reading.report import ReadReport
from model.data.shards import boundary
from model.data.tokenizer import END_OF_TEXT, Tokenizer, train_tokenizer
from tests.model.shapes import TEXTS

TOKENIZER_JSON = train_tokenizer(TEXTS, 400)
TOKENIZER = Tokenizer(TOKENIZER_JSON)
SIMPLE = simple_template(begin_of_text="", end_of_text=END_OF_TEXT)
CHAT_ML = (
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
ODD_PROMPT = 'Say """yes""" \\é \\n {{ 1 }} %} {# 漢🙂\t\r\n```\n![a](b) \\'
"""A system prompt with characters that mean something in Jinja, Markdown or a Modelfile."""
_MARKERS = "<s> <|im_start|> <|im_end|> <|eom_id|> <end_of_turn> <turn|> <|end|> <|return|> <|user|> <|tool|> <think>"


def conversation(*turns: str | dict[str, Any], tools: list[dict[str, Any]] | None = None) -> Conversation:
    """Texts are turns of the user and the assistant, by their position. All answers are trained."""
    roles = itertools.cycle(("user", "assistant"))
    messages = [
        {"role": role, "content": turn} if isinstance(turn, str) else turn
        for role, turn in zip(roles, turns, strict=False)
    ]
    answers = tuple(number for number, message in enumerate(messages) if message["role"] == "assistant")
    return Conversation(messages=messages, tools=tools, answers=answers, place=SourcePlace("chats.jsonl", 1))


def chat_tokenizer() -> tokenizers.Tokenizer:
    tokenizer = tokenizers.Tokenizer.from_buffer(TOKENIZER_JSON)
    tokenizer.add_special_tokens(_MARKERS.split())
    tokenizer.post_processor = TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 400)])
    return tokenizer


def encoder_for(template: str) -> Encoder:
    tokenizer = TOKENIZER if template == SIMPLE else Tokenizer(chat_tokenizer().to_str().encode())
    return Encoder(tokenizer=with_end_of_turn(tokenizer, template), vocab_size=420, chat_template=template)


def samples(encoder: Encoder, document: Encoded) -> list[str]:
    """The text of each sample, with the trained parts in [[ ]]."""
    texts = []
    for tokens in np.split(document.tokens, np.flatnonzero(document.tokens == boundary(document.tokens.dtype)))[1::2]:
        text = ""
        for is_trained, run in itertools.groupby(tokens[1:].tolist(), lambda token: token >= 0):
            part = encoder.tokenizer.decode([max(token, ~token) for token in run], with_special=True)
            text += f"[[{part}]]" if is_trained else part
        texts.append(text)
    return texts


def trained_parts(encoder: Encoder, chat: Conversation) -> list[str]:
    (document,) = encoder.encode([chat], ReadReport(), name="chats")
    return re.findall(r"\[\[(.*?)]]", "".join(samples(encoder, document)), re.DOTALL)


def head_without(*names: str) -> torch.Tensor:
    """A head in which the rows of these tokens are nearly those of the unused last ones."""
    head = 5 + torch.randn(420, 32, generator=torch.Generator().manual_seed(0))
    rows = [*map(chat_tokenizer().token_to_id, names), *range(412, 420)]
    head[rows] = head[419] + 0.01 * head[rows]
    return head.bfloat16()
