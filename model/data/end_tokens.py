"""Finds the token that ends an answer, and makes sure that the model can learn to write it.

A base model often has the tokens of a chat template, but has never seen them. Their rows in the output head are then nearly
equal to those of other unused tokens. LoRA does not change the head, so all these tokens stay equally likely, and the model
does not stop. Such an end token is replaced by a trained one. Training its row instead (`new_tokens`) would give adapters
that some servers cannot load.
"""

from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import takewhile

import torch
from torch import Tensor

from model.data.chat_template import ChatTemplate, simple_template
from model.data.encoding import Encoder
from model.data.tokenizer import Tokenizer
from protocol.errors import DataError

_NEAR = 0.1
"""Rows are nearly equal if their distance is below this fraction of a typical row's distance from the mean row."""
_MIN_NEAR_ROWS = 3
_SMALL = 0.25
"""A new row is closer to the mean row, or to zero, than this fraction of a typical row's distance."""
_CHUNK_ROWS = 1024
_HEAD_NAMES = (
    "lm_head.weight", "embed_out.weight", "embed_tokens.weight", "wte.weight", "word_embeddings.weight", "embeddings.weight"
)  # fmt: skip
"""How the name of the tensor ends. The first match counts, so the embedding is used only by models without another head."""


def find_head(tensors: Mapping[str, Tensor]) -> Tensor | None:
    """The matrix [V, W] that gives the logits, in its stored dtype; None if no tensor has a known name."""
    for ending in _HEAD_NAMES:
        if names := [name for name in tensors if name.endswith(ending)]:
            return tensors[min(names, key=len)]
    return None


def with_end_of_turn(tokenizer: Tokenizer, chat_template: str) -> Tokenizer:
    """A copy of the tokenizer whose `end_of_turn` is the token with which the template ends an answer."""
    turns = [{"role": "user", "content": "Q"}, {"role": "assistant", "content": "ANSWER0X"}]
    with closing(ChatTemplate(chat_template)) as template:
        texts = [template.render(messages) or "" for messages in (turns, [*turns, turns[0]])]
    tails = tokenizer.encode_conversations([text.partition("ANSWER0X")[2] for text in texts])
    last, earlier = ([tokenizer.name(token) for token in ids if token in tokenizer.added_ids] for ids, _ in tails)
    # Phi adds an end-of-text token after the last turn. GLM writes no end token, and stops at the marker of the next turn.
    shared = [one for one, _ in takewhile(lambda pair: pair[0] == pair[1], zip(last, earlier, strict=False))]
    names = [*(name for name in shared if name in tokenizer.end_tokens), *last, *earlier]
    return tokenizer.with_ends(tokenizer.end_of_text, next(filter(str.strip, names), ""))


def untrained_tokens(head: Tensor, ids: Sequence[int]) -> list[int]:
    """The tokens in `ids` whose rows in the output head [V, W] are nearly equal to several other rows."""
    typical = head[:: max(1, len(head) // _CHUNK_ROWS)].float()
    mean = typical.mean(dim=0)
    limit = _NEAR * (typical - mean).norm(dim=1).median()
    rows = head[list(ids)].float() - mean
    num_near = sum(
        (torch.cdist(rows, part.float() - mean) <= limit).sum(dim=1) for part in torch.split(head, _CHUNK_ROWS)
    )
    return [
        token for token, count in zip(ids, torch.as_tensor(num_near).tolist(), strict=True) if count > _MIN_NEAR_ROWS
    ]


def new_tokens(head: Tensor, ids: Sequence[int]) -> list[int]:
    """The `untrained_tokens`, and those whose rows are as `resize_token_embeddings` makes them: the mean, or small noise."""
    typical = head[:: max(1, len(head) // _CHUNK_ROWS)].float()
    rows = head[list(ids)].float()
    is_new = torch.zeros(len(ids), dtype=torch.bool)
    for centre in (typical.mean(dim=0), 0.0):
        is_new |= (rows - centre).norm(dim=1) < _SMALL * (typical - centre).norm(dim=1).median()
    others = [token for token, found in zip(ids, is_new.tolist(), strict=True) if not found]
    return sorted({*ids} - {*others} | {*(untrained_tokens(head, others) if others else ())})


def for_frozen_head(encoder: Encoder, head: Tensor) -> tuple[Encoder, list[str]]:
    """An encoder that ends texts and answers with trained tokens, and a line for the report if that changes anything.

    Raises:
        DataError: no end token is trained.
    """
    tokenizer = encoder.tokenizer
    template = encoder.chat_template
    ids = tokenizer.end_ids | {token for token in tokenizer.added_ids if tokenizer.name(token) in template}
    untrained = [tokenizer.name(token) for token in untrained_tokens(head, sorted(ids))]
    encoder = replace(encoder, untrained=tuple(untrained))
    used = tokenizer.end_of_text, tokenizer.end_of_turn
    replaced = [name for name in untrained if name in used or (name in tokenizer.end_tokens and name in template)]
    if not replaced:
        return encoder, []
    trained = next((name for name in (*used, *tokenizer.end_tokens) if name not in untrained), None)
    if trained is None:
        raise DataError(
            f"the model has never learnt its end token {replaced[0]}, and adapters cannot teach it; leave out --lora, or "
            "use the model's instruct version"
        )
    for name in replaced:
        template = template.replace(name, trained)
    tokenizer = tokenizer.with_ends(trained if tokenizer.end_of_text in replaced else tokenizer.end_of_text, "")
    if with_end_of_turn(tokenizer, template).end_of_turn in untrained:  # the template puts the name together from parts
        template = simple_template(begin_of_text=tokenizer.begin_of_text, end_of_text=trained)
    note = (
        f"The model has never learnt {' and '.join(replaced)}, and adapters cannot teach it. So that it stops, the run and "
        f"its exports use {trained} instead."
    )
    return replace(encoder, tokenizer=with_end_of_turn(tokenizer, template), chat_template=template), [note]
