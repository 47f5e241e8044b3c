"""The interface to the network: streams between peers, and a distributed table (DHT) of small records.

There are two implementations: `protocol.libp2p` (the real network) and `protocol.simulated` (a simulated one in virtual
time). Both pass the tests in tests/protocol/wire/test_transport.py. Both use `Incoming` and `admissible_version` below, so the
same limits apply.

A stream has a protocol name like `/llm-node/blob/2` and carries bytes in order, both ways. The transport has verified
that the other end has the private key of the peer id `stream.peer`.

Every coroutine may be cancelled. After a cancelled read or write the stream is unusable and must be closed. Callers set
their own deadlines with `asyncio.timeout` or `time_limit`; only `open` has a timeout of its own.
"""

import asyncio
import contextlib
import logging
import math
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple, Self

from protocol.deadlines import MAX_CLOCK_DIFFERENCE_S, MAX_TTL_S, REPLY_S
from protocol.errors import DeadlineError, ProtocolError, TransportError, UserError
from protocol.helpers.background_tasks import BackgroundTasks
from protocol.helpers.bounded_table import Priority
from protocol.identity import PeerId
from protocol.wire.slots import Guests, Member, Slots, StrangerTraffic, expire
from protocol.wire.throttle import Throttle

logger = logging.getLogger(__name__)

MAX_STREAMS_PER_PEER = 32
MAX_STREAMS = 256
MAX_KEY_CHARS = 256
MAX_VALUE_BYTES = 8192
"""The largest record has 5.5 KiB. The rest is room for the fields of later versions, which every node must store."""

Reach = Literal["direct", "hole", "relay", "none", "unknown"]
"""How a new connection to a peer can be made. hole: its ports are closed, but the present connection passes a punched hole.
unknown: the present connection is relayed, so the peer's IP address is not known."""
Way = Literal["local", "direct", "relay", "hole", "random_ports", "none"]
"""How peers in other networks reach this node. local: it listens only on loopback. direct: at an open port. relay: through a
relay of the run. hole: public relays introduce them, and they punch a hole. random_ports: likewise, but the router allows no
hole, so only peers with an open port get through. none: not at all."""


class Stream(ABC):
    """One ordered, reliable, authenticated byte stream to a peer. Leaving its `async with` block closes both
    directions. Reading and writing raise StreamClosedError when the stream has ended."""

    peer: PeerId
    num_bytes = 0
    """Read and written so far."""

    @abstractmethod
    async def read_exactly(self, num_bytes: int) -> bytes:
        """Read exactly `num_bytes`. The caller must have checked `num_bytes` against a limit."""

    @abstractmethod
    async def read_into(self, out: memoryview) -> None:
        """Fill `out` (one-dimensional, of single bytes) without copies. After an error it is partly filled."""

    @abstractmethod
    async def write(self, data: bytes | memoryview) -> None:
        """Write all of `data`; waits while the peer reads more slowly than we write."""

    @abstractmethod
    async def close(self) -> None:
        """Close both directions. Never raises; a second call does nothing. Data already written is still delivered.

        If the last operation was a write, the peer may notice the end only CLOSE_S after it (protocol/libp2p/streams.py).
        """

    def mark_unanswered(self) -> None:  # noqa: B027  # only the real network can lose a last message
        """Call this before `close` if both sides sent their last messages at the same time, so ours may still be in flight."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()


Handler = Callable[[Stream], Awaitable[None]]
"""Serves one incoming stream. See `Incoming` for what happens when it returns or raises."""


class Author(NamedTuple):
    """The member that has signed a record: the machine on which it runs, and a function that returns its present priority."""

    machine: PeerId
    priority: Callable[[], Priority]


class Gatekeeper(ABC):
    """Tells a transport which peers belong to the run. protocol/run/gate.py implements it."""

    @property
    @abstractmethod
    def knows_run(self) -> bool:
        """Whether certificates can be checked yet."""

    @property
    @abstractmethod
    def is_trusted(self) -> bool:
        """Whether this node itself has a trusted invitation, or is the organiser's."""

    @abstractmethod
    def member(self, peer: PeerId) -> Member | None:
        """The peer's membership, if a valid certificate of it is known."""

    @abstractmethod
    async def identify(self, peer: PeerId) -> Member | None:
        """Like `member`, but an unknown peer is asked for its certificate. Never raises."""

    @abstractmethod
    def priority(self, peer: PeerId) -> Priority:
        """The peer's priority in a `BoundedTable`."""

    @abstractmethod
    def note_call(self, peer: PeerId) -> None:
        """Note that a member has called this node."""

    @abstractmethod
    def lapse_check(self, peer: PeerId) -> Callable[[], bool]:
        """A function that says whether this member has been revoked since now, or its invitation has expired."""

    @abstractmethod
    def credentials(self, *, caller: PeerId, called: PeerId) -> bytes:
        """The proof for `called` that `caller` acts for this node's member; empty if there is none. `caller` may be a
        temporary key, which has no certificate."""

    @abstractmethod
    def refusal(self, credentials: bytes, *, caller: PeerId) -> str:
        """Why a caller with these credentials may not see the run, as a clause for its owner; empty if it may."""

    @abstractmethod
    def vouching_member(self, credentials: bytes, *, caller: PeerId) -> Member | None:
        """The member that has signed these credentials; None if they are not valid."""

    @abstractmethod
    def author_of(self, record: bytes) -> Author | None:
        """The member that has signed a value in the DHT; None if it is not a valid record of this run."""

    @abstractmethod
    def trusted_peers(self) -> list[PeerId]:
        """The known members that are trusted. Some may be offline."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DhtEntry:
    """One record under a key of the DHT."""

    subkey: str
    value: bytes
    expires_at_s: float
    """Unix time."""


class Dht(ABC):
    """A distributed table of small signed records: key → {subkey: value}.

    The transport's `Validator` checks each record twice: when another peer stores it here, and when we read it from
    another peer. With a gate, only members hold records, and a member can store only its own.

    dht.py says which nodes hold a key.
    """

    gate: Gatekeeper | None = None

    @abstractmethod
    async def store(self, key: str, subkey: str, value: bytes, *, ttl_s: float) -> bool:
        """Publish a record for `ttl_s` seconds. It replaces our earlier one under the same subkey, if it is newer.

        Returns:
            False if all holders have refused it or failed. Slow holders are not waited for.
        """

    @abstractmethod
    async def get(self, key: str) -> list[DhtEntry]:
        """Ask the holders of `key`, and return all its valid, unexpired records that this node has got so far."""


@dataclass(slots=True, kw_only=True)
class Traffic:
    """The bytes that a transport has carried since its start, without headers and encryption, and the limits of their rates.

    Attributes:
        sent_bytes, received_bytes: those of our streams.
        dht_bytes: those of the DHT's calls, in both directions.
        num_relayed_peers: the peers whose bytes now pass through a relay.
        num_exchanges: the exchanges of weights that are in progress. Uploads of blobs leave them room.
        upload, download: simulated transports ignore them, because their network links have rates of their own.
        quota_left_bytes, quota_renewal_s: what the owner's quota still allows, and the time until it is renewed.
    """

    sent_bytes: int = 0
    received_bytes: int = 0
    dht_bytes: int = 0
    num_relayed_peers: int = 0
    num_exchanges: int = 0
    upload: Throttle = field(default_factory=Throttle, compare=False)
    download: Throttle = field(default_factory=Throttle, compare=False)
    quota_left_bytes: float = math.inf
    quota_renewal_s: float = 1.0

    @property
    def total_bytes(self) -> int:
        """All bytes in both directions."""
        return self.sent_bytes + self.received_bytes + self.dht_bytes

    def count_dht_call(self, *, sent_bytes: int, received_bytes: int) -> None:
        """Count a call of the DHT. It is not delayed, because the peer would seem to be offline."""
        self.dht_bytes += sent_bytes + received_bytes
        self.upload.charge(sent_bytes)
        self.download.charge(received_bytes)


class Transport(ABC):
    """One peer's access to the network. Entering its `async with` block starts it. Leaving the block ends all its
    streams and child processes."""

    peer_id: PeerId
    dht: Dht
    traffic: Traffic
    incoming: Incoming
    permits_web: Callable[[str], bool] | None = None
    """Whether a web server at this IP address may be requested. None on a simulated network, which has no web."""
    router: Callable[[PeerId, str, float], Awaitable[Stream]] | None = None
    """In a run with stages, this does the work of `open` (protocol/run/multiplexing.py)."""

    @abstractmethod
    async def addresses(self) -> list[str]:
        """Multiaddresses ending in `/p2p/<peer id>` at which others can dial us.

        Loopback addresses are included only if there are no others; unspecified ones (0.0.0.0) never.
        """

    def local_addresses(self) -> list[str]:
        """Multiaddresses at which programs on this machine can dial us; none on a simulated network."""
        return []

    def guard(self, gate: Gatekeeper) -> None:
        """From now on, serve only the members of a run. Without a gate, a transport serves every peer."""
        self.incoming.gate = self.dht.gate = gate

    async def join_dht(self) -> None:  # noqa: B027  # a simulated node is always part of the DHT
        """Enter the DHT through the known nodes. Call this when the gate knows the run."""

    def use_relays(  # noqa: B027
        self, groups: Sequence[Sequence[PeerId]], *, server: Sequence[str] = (), preferred: Sequence[PeerId] = ()
    ) -> None:
        """Name the relays. `addresses` then also lead through two of them. A simulated network needs none.

        Args:
            groups: the nodes that offer to relay, in groups of equally good ones. The best group comes first.
            server: the unchecked addresses of a relay server, which comes before all groups.
            preferred: one of the two relays is taken from these nodes, if one of them can be reached.
        """

    async def wait_for_relay(self, relay: PeerId, *, timeout_s: float) -> None:  # noqa: B027
        """Return when this node has a reservation at `relay`, or after the timeout."""

    async def use_public_relays(self, is_needed: bool) -> None:  # noqa: B027
        """Say whether other members lack a way to this node. If it has no open port either, it then listens at public
        relays, and `addresses` include that."""

    async def public_relays(self) -> list[str]:
        """The full addresses of this node's latest public relays. This waits up to half a minute for the first search."""
        return []

    async def way(self) -> Way | None:
        """How peers in other networks reach this node; None while that is not known."""
        return None

    def offer_relay(self, is_on: bool) -> None:  # noqa: B027
        """Begin or end relaying for other members. Relayed bytes count as this node's `traffic`."""

    def handle(self, protocol: str, handler: Handler, *, is_open: bool = False) -> None:
        """Serve incoming streams of this protocol, before or after the transport has started.

        Args:
            is_open: also serve peers without a certificate. The handler must send only public information, or check
                the caller's credentials (protocol/run/private_streams.py).
        """
        self.incoming.handlers[protocol] = handler
        if is_open:
            self.incoming.open_protocols.add(protocol)

    def unhandle(self, protocol: str) -> None:
        """Stop serving this protocol. Handlers that are running continue."""
        self.incoming.handlers.pop(protocol, None)

    @abstractmethod
    async def connect(self, address: str) -> PeerId:
        """Dial a multiaddress ending in `/p2p/<peer id>`; returns that id, which `open` can then reach.

        Raises:
            UserError: the address is malformed, or the clocks of the two machines differ too much.
            PeerUnreachableError: there is no answer, or another peer answers.
        """

    async def open(self, peer: PeerId, protocol: str, *, timeout_s: float = REPLY_S) -> Stream:
        """Open a stream to `peer`, using existing connections, known addresses or those that other members know.

        The first stream to a peer behind a router waits for hole punching, for at most half of `timeout_s`.

        Raises:
            PeerUnreachableError: the peer cannot be reached or does not serve `protocol`.
            DeadlineError: the stream was not open within `timeout_s`.
        """
        if self.router is not None:
            return await self.router(peer, protocol, timeout_s)
        return await self.open_directly(peer, protocol, timeout_s=timeout_s)

    @abstractmethod
    async def open_directly(self, peer: PeerId, protocol: str, *, timeout_s: float) -> Stream:
        """Like `open`, but without the `router`."""

    async def open_if_connected(self, peer: PeerId, protocol: str) -> Stream:
        """Like `open`, but without dialling. This is for strangers, which can give a third party's address as their own."""
        return await self.open(peer, protocol)

    @abstractmethod
    async def dial_back(self, stream: Stream, ports: list[int]) -> Reach:
        """Try to reach the peer that has opened `stream`: at `ports` of the address it came from, then through our relay."""

    @abstractmethod
    async def learn(self, peer: PeerId, addresses: list[str]) -> list[str]:
        """Remember where `peer` can be dialled. The addresses come from that peer's record, so they are checked first.

        Returns:
            The addresses that are well formed, belong to `peer` and may be dialled (protocol/libp2p/dial_policy.py). Only
            these may be stored or passed on.
        """

    @abstractmethod
    async def __aenter__(self) -> Self: ...

    @abstractmethod
    async def __aexit__(self, *exc_info: object) -> None: ...


RecordVersion = tuple[float, int]
"""A record's signed time and sequence number. Of two records under one subkey, the higher version is the newer one."""
Validator = Callable[[str, str, bytes, float], RecordVersion | None]
"""(key, subkey, value, expires_at_s) → the version of a valid record, which may be stored and used; otherwise None."""


def admissible_version(validator: Validator | None, key: str, entry: DhtEntry, *, now_s: float) -> RecordVersion | None:
    """None unless a record is within the limits of size and time, and `validator` accepts it. Without one, nothing is
    signed, and the expiry orders the records."""
    if not now_s < entry.expires_at_s <= now_s + MAX_TTL_S:  # true for NaN
        return None
    if len(key) > MAX_KEY_CHARS or len(entry.subkey) > MAX_KEY_CHARS or len(entry.value) > MAX_VALUE_BYTES:
        return None
    if validator is None:
        return entry.expires_at_s, 0
    return validator(key, entry.subkey, entry.value, entry.expires_at_s)


def check_clock_difference(difference_s: float, *, address: str) -> None:
    """Raise UserError if this node and the one at `address` would refuse each other's records."""
    if abs(difference_s) > MAX_CLOCK_DIFFERENCE_S:
        raise UserError(
            f"the clocks of this machine and of {address} differ by {abs(difference_s) / 60:.0f} minutes; set the wrong "
            "one by network time"
        )


@contextlib.asynccontextmanager
async def time_limit(seconds: float, problem: str) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but it raises a DeadlineError that names the problem."""
    try:
        async with asyncio.timeout(seconds):
            yield
    except TimeoutError:
        raise DeadlineError(problem) from None


def log_violation(error: Exception, peer: PeerId, protocol: str) -> None:
    """If `error` shows that `peer` broke the rules of `protocol`, log it. Other errors are normal."""
    if isinstance(error, ProtocolError):
        logger.warning("peer %s broke the protocol %s: %s", error.peer or peer, protocol, error.reason)


class Incoming:
    """Passes incoming streams to their handlers, within the limits of `Slots`.

    Each handler runs as a task. When it ends, the stream is closed. If it raises a ProtocolError, the peer is named in
    the log. A TransportError or TimeoutError is normal, and any other exception is logged as a bug. None of them stops
    the transport.

    Streams on an open protocol take no slot, and neither do those that wait while the gate asks for a certificate. They
    are *guests* (protocol/wire/slots.py). Trusted peers, public peers, strangers and waiting streams have a group each, and
    cannot end the streams of another group.

    Args:
        traffic: has the owner's quota, of which strangers get only a small part.
    """

    def __init__(self, traffic: Traffic, *, per_peer: int = MAX_STREAMS_PER_PEER, in_total: int = MAX_STREAMS) -> None:
        self.handlers: dict[str, Handler] = {}
        self.open_protocols: set[str] = set()
        self.gate: Gatekeeper | None = None
        self.num_bugs = 0
        """Handlers that ended with an unexpected exception."""
        self.tasks = BackgroundTasks()
        self._slots = Slots(per_peer=per_peer, in_total=in_total)
        self._traffic = traffic
        self._stranger_traffic = StrangerTraffic()
        self._guests = {group: Guests() for group in ("trusted", "public", "strangers", "waiting")}
        self._served: dict[asyncio.Timeout, Callable[[], bool]] = {}
        """The time limit of each stream, through which it can be ended, with its `Gatekeeper.lapse_check`."""

    def raise_limits(self, *, per_peer: int, in_total: int) -> None:
        """Serve this many streams at the same time from now on."""
        self._slots.per_peer = per_peer
        self._slots.in_total = in_total

    def accept(self, protocol: str, stream: Stream) -> asyncio.Task[None]:
        """Start serving `stream` and return at once."""
        return self.tasks.spawn(self._serve(protocol, stream))

    def member(self, peer: PeerId) -> Member | None:
        """The membership of a peer that is being served; None without a gate."""
        return None if self.gate is None else self.gate.member(peer)

    def priority(self, peer: PeerId) -> Priority:
        """The peer's priority in a `BoundedTable`. Without a gate, all peers are equal."""
        return Priority() if self.gate is None else self.gate.priority(peer)

    def close_former_members(self) -> None:
        """End the streams of peers that have been revoked since they opened them."""
        for limit, has_lapsed in list(self._served.items()):
            if has_lapsed():
                expire(limit)

    def has_traffic_for_strangers(self, protocol: str) -> bool:
        """Whether strangers have not used up today's part of the owner's quota on this protocol."""
        return self._stranger_traffic.allows(protocol, quota_left_bytes=self._traffic.quota_left_bytes)

    def count_if_stranger(self, protocol: str, stream: Stream) -> None:
        """Count a stream that has ended, unless its peer is a member by now."""
        if self.member(stream.peer) is None:
            self._stranger_traffic.count(protocol, stream.num_bytes)

    async def _serve(self, protocol: str, stream: Stream) -> None:
        try:
            async with stream:
                if (handler := self.handlers.get(protocol)) is None:
                    return
                if self.gate is not None and protocol in self.open_protocols:
                    await self._serve_guest(protocol, stream, handler)
                else:
                    await self._serve_member(stream, handler)
        except ProtocolError as error:
            log_violation(error, stream.peer, protocol)
        except (TransportError, TimeoutError) as error:
            logger.debug("stream %s from %s ended: %s", protocol, stream.peer, str(error) or "timeout")
        except Exception:
            self.num_bugs += 1
            logger.exception("bug in the handler of %s", protocol)

    async def _serve_guest(self, protocol: str, stream: Stream, handler: Handler) -> None:
        """Members are guests too, because other users of their invitation may have taken all its slots."""
        member = self.member(stream.peer)
        if member is None and not self.has_traffic_for_strangers(protocol):
            return
        group = "strangers" if member is None else "trusted" if member.is_trusted else "public"
        try:
            async with self._guests[group].visit(stream.peer):
                await handler(stream)
        finally:
            self.count_if_stranger(protocol, stream)

    async def _serve_member(self, stream: Stream, handler: Handler) -> None:
        member = self.member(stream.peer)
        if self.gate is not None and member is None:
            async with self._guests["waiting"].visit(stream.peer):
                if (member := await self.gate.identify(stream.peer)) is None:
                    return
        if self.gate is not None:
            self.gate.note_call(stream.peer)
        if self._slots.take(stream.peer, member):
            try:
                async with asyncio.timeout(None) as limit:
                    self._served[limit] = (lambda: False) if self.gate is None else self.gate.lapse_check(stream.peer)
                    await handler(stream)
            finally:
                del self._served[limit]
                self._slots.release(stream.peer, member)
