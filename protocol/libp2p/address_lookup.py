"""Asks other members where a peer can be dialled.

hivemind's DHT names neighbours only by their peer ids, and a new node must reach them before it can read any record. So it asks
the nodes that have named them. These ask the peer itself, or answer from its record. An answer is not signed, so it is only
dialled, within the limits of dial_policy.py, and never stored.

Why not p2pd's own routing: it is the DHT of IPFS. It stores records for any stranger, and one connection from an IPFS node
makes all members a part of the public network.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Annotated

from pydantic import Field

from protocol.deadlines import PING_S
from protocol.errors import LlmNodeError
from protocol.identity import PeerId
from protocol.libp2p.daemon import Daemon
from protocol.wire.messages import Message, PeerIdText, read_message, write_message
from protocol.wire.transport import Stream

ADDRESSES_PROTOCOL = "/llm-node/addresses/1"
MAX_ADDRESSES = 8


class AddressRequest(Message):
    """The peer that is looked for. It may be the receiver."""

    peer: PeerIdText


class AddressReply(Message):
    """Full addresses of that peer; none if it is unknown, or not a member."""

    addresses: Annotated[list[Annotated[str, Field(max_length=512)]], Field(max_length=MAX_ADDRESSES)]


async def ask_for_addresses(daemon: Daemon, node: PeerId, *, of: PeerId) -> list[str]:
    """The unchecked addresses that `node` gives for a peer; none if it does not answer."""
    with contextlib.suppress(LlmNodeError, TimeoutError):
        async with (
            asyncio.timeout(PING_S),
            await daemon.open_stream(node, ADDRESSES_PROTOCOL, timeout_s=PING_S) as stream,
        ):
            await write_message(stream, AddressRequest(peer=of))
            return (await read_message(stream, AddressReply)).addresses
    return []


async def serve_addresses(stream: Stream, *, addresses_of: Callable[[PeerId], Awaitable[list[str]]]) -> None:
    """Answer one request."""
    async with asyncio.timeout(PING_S):
        request = await read_message(stream, AddressRequest)
        addresses = await addresses_of(PeerId(request.peer))
        await write_message(stream, AddressReply(addresses=addresses[:MAX_ADDRESSES]))
