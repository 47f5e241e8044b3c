"""Recognises records that belong to one conversation. Many datasets have a record for each turn.

    record 1   Q1 A1
    record 2   Q1 A1 Q2 A2
    record 3   Q1 A1 Q2 B2

Record 1 is a prefix of record 2, so it is dropped. Otherwise early turns would be trained once for
each later one. Records 2 and 3 both stay, as do prefixes that train other answers than the longer
record. They form a group, which is held out as a whole.

Many unrelated conversations may begin with the same greeting. That does not make them a group.
"""

import hashlib
from collections.abc import Container, Sequence
from typing import NamedTuple

from model.data.documents import Conversation

HASH_BYTES = 8
GREETING_CONVERSATIONS = 10
"""A beginning is a greeting if this many conversations have it, not counting those that another one continues."""


class TurnHashes(NamedTuple):
    """The hashes of a conversation. All are empty for a plain text.

    Attributes:
        whole: of all messages, the tools, and which answers are trained.
        prefixes: `whole` of each shorter record that this one makes redundant.
        turns: for each answer, of the text up to its end. Reasoning is left out, because later records often lack it.
    """

    whole: bytes = b""
    prefixes: tuple[bytes, ...] = ()
    turns: tuple[bytes, ...] = ()


def turn_hashes(conversation: Conversation) -> TurnHashes:
    """The hashes of a conversation. The pairs of one prompt form a group, and none is a prefix."""
    if conversation.rejected:
        prompt = hashlib.sha256(repr((conversation.tools, conversation.messages[:-1])).encode()).digest()
        whole = hashlib.sha256(prompt + repr((conversation.messages[-1], conversation.rejected)).encode()).digest()
        return TurnHashes(whole[: 2 * HASH_BYTES], turns=(prompt[:HASH_BYTES],) * 2)
    exact = hashlib.sha256(repr(conversation.tools).encode())
    loose = exact.copy()
    trained = set(conversation.answers)
    records = []
    turns = []
    for number, message in enumerate(conversation.messages):
        exact.update(repr((message, number in trained)).encode())
        text = message["content"].rpartition("</think>")[2].strip()
        loose.update(repr((message["role"], text, message.get("tool_calls"))).encode())
        if message["role"] == "assistant":
            turns.append(loose.digest()[:HASH_BYTES])
        if turns:
            records.append(exact.digest()[: 2 * HASH_BYTES])
    return TurnHashes(exact.digest()[: 2 * HASH_BYTES], tuple(records[:-1]), tuple(turns))


def group_of(turns: Sequence[bytes], greetings: Container[bytes]) -> bytes:
    """The hash that the records of one conversation share: that of the first turn after the greeting, if there is one."""
    first = max((number + 1 for number, turn in enumerate(turns) if turn in greetings), default=0)
    return turns[min(first, len(turns) - 1)]
