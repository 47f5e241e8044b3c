"""Lets the stage peers of one machine share its transport. So they need no ports, daemons or relays of their own.

A stream to a stage peer goes to its machine, as `/llm-node/multiplex/1`. It begins with an `Envelope`, and the machine passes
the rest to that peer. A stream within one machine stays in memory, and counts as no traffic.
"""

import asyncio
from typing import Annotated, Self

from pydantic import Field

from protocol.deadlines import REPLY_S
from protocol.errors import PeerUnreachableError, ProtocolError, StreamClosedError
from protocol.identity import PeerId
from protocol.run.invitations import Certificate, machine_of
from protocol.run.membership import Membership
from protocol.wire.messages import Message, PeerIdText, read_message, write_message
from protocol.wire.transport import MAX_STREAMS, Incoming, Reach, Stream, Transport

MULTIPLEX_PROTOCOL = "/llm-node/multiplex/1"


class Envelope(Message):
    """The two ends of a stream, and its protocol."""

    sender: PeerIdText
    certificate: Certificate | None
    """Only that of a stage peer, whose record may not have arrived yet."""
    receiver: PeerIdText
    protocol: Annotated[str, Field(max_length=64)]


class Multiplexer:
    """From now on, `transport` also reaches stage peers, and serves those of this machine."""

    def __init__(self, transport: Transport, membership: Membership) -> None:
        self.transport = transport
        self.stage_peers: dict[str, StageTransport] = {}
        self._membership = membership
        transport.router = lambda peer, protocol, timeout_s: self.open(transport, peer, protocol, timeout_s=timeout_s)
        transport.incoming.raise_limits(per_peer=MAX_STREAMS, in_total=4 * MAX_STREAMS)
        transport.handle(MULTIPLEX_PROTOCOL, self._serve)

    async def open(self, sender: Transport, peer: PeerId, protocol: str, *, timeout_s: float) -> Stream:
        """Like `Transport.open`. A node that is not a stage peer sees the sender's machine as the other end."""
        machine = self._membership.machine_of(peer)
        if machine == self.transport.peer_id:
            return self._open_in_memory(sender, peer, protocol)
        if machine == peer:
            return await self.transport.open_directly(peer, protocol, timeout_s=timeout_s)
        certificate = sender.certificate if isinstance(sender, StageTransport) else None
        envelope = Envelope(sender=sender.peer_id, certificate=certificate, receiver=peer, protocol=protocol)
        stream = await self.transport.open_directly(machine, MULTIPLEX_PROTOCOL, timeout_s=timeout_s)
        try:
            await write_message(stream, envelope)
        except BaseException:
            await stream.close()
            raise
        return _InnerStream(stream, peer)

    def _open_in_memory(self, sender: Transport, peer: PeerId, protocol: str) -> Stream:
        receiver = self.transport if peer == self.transport.peer_id else self.stage_peers.get(peer)
        if receiver is None or receiver is sender or protocol not in receiver.incoming.handlers:
            raise PeerUnreachableError(f"{peer} does not serve {protocol}")
        out = asyncio.StreamReader()
        back = asyncio.StreamReader()
        closed = asyncio.Event()
        receiver.incoming.accept(protocol, _LocalStream(sender.peer_id, incoming=out, outgoing=back, closed=closed))
        return _LocalStream(peer, incoming=back, outgoing=out, closed=closed)

    async def _serve(self, stream: Stream) -> None:
        async with asyncio.timeout(REPLY_S):
            envelope = await read_message(stream, Envelope)
        sender = PeerId(envelope.sender)
        if machine_of(sender, envelope.certificate) != stream.peer:
            raise ProtocolError("the sender is not on this machine", peer=stream.peer)
        if sender != stream.peer:
            if problem := self._membership.problem(sender, envelope.certificate):  # `admit` would blame the sender
                raise ProtocolError(problem, peer=stream.peer)
            self._membership.admit(sender, envelope.certificate)
        if (receiver := self.stage_peers.get(envelope.receiver)) is not None:
            await receiver.incoming.accept(envelope.protocol, _InnerStream(stream, sender))


class StageTransport(Transport):
    """The transport of one stage peer. Its machine makes the connections, and admits only members."""

    def __init__(self, multiplexer: Multiplexer, peer: PeerId, certificate: Certificate) -> None:
        self.peer_id = peer
        self.certificate = certificate
        self.dht = multiplexer.transport.dht
        self.traffic = multiplexer.transport.traffic
        self.permits_web = multiplexer.transport.permits_web
        self.incoming = Incoming(self.traffic)
        self._multiplexer = multiplexer

    async def open_directly(self, peer: PeerId, protocol: str, *, timeout_s: float) -> Stream:
        return await self._multiplexer.open(self, peer, protocol, timeout_s=timeout_s)

    async def addresses(self) -> list[str]:
        return []

    async def connect(self, address: str) -> PeerId:
        return await self._multiplexer.transport.connect(address)

    async def dial_back(self, stream: Stream, ports: list[int]) -> Reach:
        return "unknown"

    async def learn(self, peer: PeerId, addresses: list[str]) -> list[str]:
        return await self._multiplexer.transport.learn(peer, addresses)

    async def __aenter__(self) -> Self:
        self._multiplexer.stage_peers[self.peer_id] = self
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        del self._multiplexer.stage_peers[self.peer_id]
        await self.incoming.tasks.end()


class _InnerStream(Stream):
    """The rest of a stream after its envelope."""

    def __init__(self, outer: Stream, peer: PeerId) -> None:
        self.peer = peer
        self._outer = outer

    async def read_exactly(self, num_bytes: int) -> bytes:
        return await self._outer.read_exactly(num_bytes)

    async def read_into(self, out: memoryview) -> None:
        await self._outer.read_into(out)

    async def write(self, data: bytes | memoryview) -> None:
        await self._outer.write(data)

    async def close(self) -> None:
        await self._outer.close()

    def mark_unanswered(self) -> None:
        self._outer.mark_unanswered()


class _LocalStream(Stream):
    """One end of a stream in memory. Writing never waits, so a protocol must not send much without an answer."""

    def __init__(
        self, peer: PeerId, *, incoming: asyncio.StreamReader, outgoing: asyncio.StreamReader, closed: asyncio.Event
    ) -> None:
        self.peer = peer
        self._incoming = incoming
        self._outgoing = outgoing
        self._closed = closed

    async def read_exactly(self, num_bytes: int) -> bytes:
        try:
            return await self._incoming.readexactly(num_bytes)
        except asyncio.IncompleteReadError:
            raise StreamClosedError("the stream has ended") from None

    async def read_into(self, out: memoryview) -> None:
        out[:] = await self.read_exactly(out.nbytes)

    async def write(self, data: bytes | memoryview) -> None:
        if self._closed.is_set():
            raise StreamClosedError("the stream is closed")
        self._outgoing.feed_data(memoryview(data).cast("B"))
        await asyncio.sleep(0.0)  # lets the reader take it

    async def close(self) -> None:
        self._closed.set()
        self._outgoing.feed_eof()
        self._incoming.feed_eof()
