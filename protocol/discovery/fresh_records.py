"""Asks a peer for its present record, on a stream `/llm-node/own-record/1`. The answer is one frame.

A record in the DHT may be stale: its peer may have stopped, or the holders may withhold newer ones. So a peer asks directly
before it leaves its training to another one (node/peer/hand_over.py).
"""

import asyncio
from collections.abc import Callable, Sequence

from protocol.deadlines import QUICK_REPLY_S
from protocol.discovery.directory import Directory
from protocol.errors import LlmNodeError
from protocol.identity import PeerId
from protocol.wire.messages import read_frame, write_frame
from protocol.wire.transport import MAX_VALUE_BYTES, Stream, Transport

RECORD_PROTOCOL = "/llm-node/own-record/1"


def serve_record(transport: Transport, packed_record: Callable[[Sequence[str]], bytes]) -> None:
    """Answer trusted peers. `packed_record` makes this node's record for its addresses."""

    async def serve(stream: Stream) -> None:
        if (member := transport.incoming.member(stream.peer)) is not None and member.is_trusted:
            async with asyncio.timeout(QUICK_REPLY_S):
                await write_frame(stream, packed_record(await transport.addresses()))

    transport.handle(RECORD_PROTOCOL, serve)


async def ask_for_record(peer: PeerId, *, transport: Transport, directory: Directory) -> None:
    """Put the peer's present record into the directory. A peer that does not answer counts as gone, until its next record."""
    try:
        async with asyncio.timeout(QUICK_REPLY_S), await transport.open(peer, RECORD_PROTOCOL) as stream:
            directory.note_answer(peer, await read_frame(stream, max_bytes=MAX_VALUE_BYTES))
    except LlmNodeError, TimeoutError:
        directory.count_as_gone(peer)
