"""Relays connections between peers that cannot reach each other directly.

Peers reserve a place at the relay, and others can then connect to them through it. This is the "hop" side of libp2p's
circuit relay v2 (https://github.com/libp2p/specs/blob/master/relay/circuit-v2.md).

Why not p2pd's own relay: p2pd starts a second relay with default limits, which usually replaces the configured one. It
ends each connection after 128 KiB or two minutes, so no exchange of weights can pass.
"""

import asyncio
from enum import IntEnum
from itertools import takewhile
from typing import Any

from protocol.deadlines import CONNECT_S, MAX_TTL_S
from protocol.errors import PeerUnreachableError, ProtocolError, StreamClosedError, TransportError
from protocol.helpers.steady_clock import unix_time
from protocol.identity import PeerId
from protocol.libp2p.daemon import Daemon, binary_id
from protocol.libp2p.hivemind import PeerID
from protocol.libp2p.protobuf import HopMessage, StopMessage, read_protobuf, write_protobuf
from protocol.libp2p.streams import Libp2pStream
from protocol.wire.slots import Member, Slots
from protocol.wire.transport import Incoming, Stream

HOP = "/libp2p/circuit/relay/0.2.0/hop"
_STOP = "/libp2p/circuit/relay/0.2.0/stop"
_MAX_RESERVATIONS = 100_000
MAX_MESSAGE_BYTES = 4096


class Relay:
    """Serves the streams of the protocol `HOP`.

    Args:
        incoming: passes the streams on, but only those of members.
        max_connections: must be below the limit of `incoming`, so that a full relay still renews reservations.
    """

    def __init__(self, daemon: Daemon, incoming: Incoming, *, max_connections: int) -> None:
        self.is_on = False
        """While this is False, requests get no answer, and relayed connections end with their next data."""
        self._daemon = daemon
        self._incoming = incoming
        self._connections = Slots(per_peer=max_connections, in_total=max_connections)
        self._slots = Slots(per_peer=1, in_total=_MAX_RESERVATIONS)
        self._members: dict[bytes, tuple[PeerId, Member | None]] = {}
        """The holder of each reservation, as it is counted in `_slots`."""
        self._reservations: dict[bytes, float] = {}
        """When each reservation expires, in Unix time, by binary peer id. The first one expires first."""

    async def serve(self, stream: Stream) -> None:
        """Answer one request. If it asks for a connection, pass on all data until one of the two peers closes it."""
        assert isinstance(stream, Libp2pStream)
        if not self.is_on:
            return
        try:
            async with asyncio.timeout(CONNECT_S):
                request = await read_relay_message(stream, HopMessage)
        except ProtocolError:
            await _answer(stream, RelayStatus.MALFORMED_MESSAGE)
            return
        if request.type == HopType.RESERVE:
            await self._reserve(stream)
        elif request.type != HopType.CONNECT:
            await _answer(stream, RelayStatus.UNEXPECTED_MESSAGE)
        elif self._reservations.get(request.peer.id, 0.0) < unix_time():
            await _answer(stream, RelayStatus.NO_RESERVATION)
        elif not self._connections.take(stream.peer, member := self._incoming.member(stream.peer)):
            await _answer(stream, RelayStatus.RESOURCE_LIMIT_EXCEEDED)
        else:
            try:
                await self._connect(stream, PeerId(PeerID(request.peer.id).to_base58()))
            finally:
                self._connections.release(stream.peer, member)

    async def _reserve(self, stream: Stream) -> None:
        now_s = unix_time()
        peer = binary_id(stream.peer)
        expired = takewhile(lambda peer: self._reservations[peer] <= now_s, self._reservations)
        for ended in {*expired, peer} & self._reservations.keys():
            del self._reservations[ended]
            self._slots.release(*self._members.pop(ended))
        member = self._incoming.member(stream.peer)
        if not self._slots.take(stream.peer, member):
            await _answer(stream, RelayStatus.RESERVATION_REFUSED)
            return
        self._members[peer] = stream.peer, member
        expires_at_s = int(now_s + MAX_TTL_S)
        self._reservations[peer] = expires_at_s
        await _answer(stream, RelayStatus.OK, reservation={"expire": expires_at_s})

    async def _connect(self, stream: Libp2pStream, target: PeerId) -> None:
        try:
            other = await self._daemon.open_stream(target, _STOP, timeout_s=CONNECT_S)
        except PeerUnreachableError:
            await _answer(stream, RelayStatus.CONNECTION_FAILED)
            return
        async with other:
            is_accepted = await _accepts(other, source=stream.peer)
            await _answer(stream, RelayStatus.OK if is_accepted else RelayStatus.CONNECTION_FAILED)
            if is_accepted:
                try:
                    async with asyncio.TaskGroup() as directions:
                        directions.create_task(self._forward(stream, other))
                        directions.create_task(self._forward(other, stream))
                except* StreamClosedError:
                    pass

    async def _forward(self, source: Libp2pStream, target: Stream) -> None:
        """Pass on all data. Ends with a StreamClosedError."""
        while self.is_on:
            await target.write(await source.read_some())
        raise StreamClosedError("this node no longer relays")


async def reserve(daemon: Daemon, relay: PeerId) -> float:
    """Make or renew a reservation at a connected relay. Returns the seconds for which the relay says that it holds.

    Raises:
        TransportError: the relay refuses, or cannot be reached.
        ProtocolError: its answer is malformed.
    """
    async with await daemon.open_stream(relay, HOP, timeout_s=CONNECT_S) as stream:
        await write_protobuf(stream, HopMessage(type=HopType.RESERVE))
        answer = await read_relay_message(stream, HopMessage)
    if answer.status != RelayStatus.OK:
        raise PeerUnreachableError(f"the relay answers with status {answer.status}")
    return float(answer.reservation.expire - unix_time())


async def can_relay_to(daemon: Daemon, target: PeerId) -> bool:
    """Whether `target` accepts a connection that this node relays. The connection is closed again at once."""
    try:
        async with await daemon.open_stream(target, _STOP, timeout_s=CONNECT_S) as stream:
            return await _accepts(stream, source=daemon.own_id)
    except TransportError, TimeoutError:
        return False


async def _accepts(target: Stream, *, source: PeerId) -> bool:
    """Ask the peer at the other end of `target` whether it accepts a connection from `source`."""
    try:
        async with asyncio.timeout(CONNECT_S):
            await write_protobuf(target, StopMessage(type=StopType.CONNECT, peer={"id": binary_id(source)}))
            answer = await read_relay_message(target, StopMessage)
    except ProtocolError:
        return False
    return bool(answer.type == StopType.STATUS and answer.status == RelayStatus.OK)


async def _answer(stream: Stream, status: RelayStatus, *, reservation: dict[str, int] | None = None) -> None:
    await write_protobuf(stream, HopMessage(type=HopType.STATUS, status=status, reservation=reservation))


class HopType(IntEnum):
    """The kinds of `HopMessage`, which a peer and the relay exchange."""

    RESERVE = 0
    CONNECT = 1
    STATUS = 2


class StopType(IntEnum):
    """The kinds of `StopMessage`, with which the relay announces a connection to its target."""

    CONNECT = 0
    STATUS = 1


class RelayStatus(IntEnum):
    """The result of a request."""

    OK = 100
    RESERVATION_REFUSED = 200
    RESOURCE_LIMIT_EXCEEDED = 201
    CONNECTION_FAILED = 203
    NO_RESERVATION = 204
    MALFORMED_MESSAGE = 400
    UNEXPECTED_MESSAGE = 401


async def read_relay_message(stream: Stream, message_class: Any) -> Any:
    """Read a `HopMessage` or a `StopMessage`. Raises like `read_protobuf`, also if the message has no type."""
    message = await read_protobuf(stream, message_class, max_bytes=MAX_MESSAGE_BYTES)
    if not message.HasField("type"):
        raise ProtocolError("relay message without a type", peer=stream.peer)
    return message
