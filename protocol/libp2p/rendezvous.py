"""Connects two nodes that have no open port and no common relay, through the public network (public_network.py).

A node that cannot be reached *listens*: it holds reservations at the public nodes whose ids are nearest to its own. A caller
looks up the same nodes. So an invitation link outlives IP addresses, and also the relays that it names as a way into the network.

    caller                                          listener
    CallRequest: credentials, addresses  ─────────►
                                         ◄─────────  CallReply: a refusal, or addresses
    dials these addresses                            dials the caller's addresses
                                         ◄─────────  one byte
    If neither has connected, they punch a hole (hole_punching.py) from the ports of their visits.

Only this call passes a public relay. The resulting connection is between the nodes' own p2pd processes.
"""

import asyncio
import contextlib
import logging
import math
import statistics
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Annotated

from pydantic import Field

from protocol.deadlines import CALL_S, HANDSHAKE_S, QUICK_REPLY_S, REFRESH_S, RETRY_S, SLOW_REPLY_S
from protocol.errors import LlmNodeError, NoWayError, PeerUnreachableError, UserError
from protocol.helpers.background_tasks import BackgroundTasks
from protocol.identity import PeerId
from protocol.libp2p.addresses import (
    PUBLIC_RELAYS,
    ip_and_port,
    is_behind_router,
    is_loopback,
    is_public,
    is_relayed,
    split_address,
)
from protocol.libp2p.daemon import Daemon
from protocol.libp2p.dial_back import answering
from protocol.libp2p.dial_policy import DialPolicy
from protocol.libp2p.hole_punching import HolePunching, MappedPort, PathText
from protocol.libp2p.process import ROUTER_S, DaemonConfig
from protocol.libp2p.public_network import BOOTSTRAP_VARIABLE, KnownNodes, OutsideView, PublicNetwork, visit
from protocol.libp2p.relay import reserve
from protocol.libp2p.retries import Retries
from protocol.wire.messages import (
    Message,
    PeerIdText,
    RefusalText,
    decode_message,
    read_frame,
    read_message,
    write_message,
)
from protocol.wire.slots import Member
from protocol.wire.transport import Incoming, Stream, Traffic, Way

logger = logging.getLogger(__name__)

CALL_PROTOCOL = "/llm-node/call/1"
NOTICE = (
    "Using public libp2p relays, which are IPFS nodes of strangers, to meet peers behind routers. They learn IP addresses and "
    "peer ids, but get no data and no weights. --no-public-relays turns this off"
)
NUM_RELAYS = 3
MIN_HOLD_S, MAX_HOLD_S = 120.0, 3000.0
"""Within these limits, a listener looks for relays again shortly before half of its reservations have expired."""
HEAD_START_S = 2.0
"""A call waits this long, so that no third party is contacted if another address works."""
MAX_ADDRESSES = 8
_MAX_CALLS = 3
"""Calls that a node makes at the same time. Each needs a p2pd."""
_MAX_WAITING_CALLS = 16
"""Records can name any number of peers. A peer that the user has given is called also if this many calls wait."""
_MAX_REQUEST_BYTES = 4096
_WAYS_IN = (
    "check that this machine is online and may open TCP connections to any port, ask the organiser for a new link, set "
    f"{BOOTSTRAP_VARIABLE} to the address of any running IPFS node, or ask for a VPN or a small server with llm-node relay "
    "(docs/guides/network.md)"
)
_STRANGER = Member(invitation="", is_trusted=False)
"""In an open run, all callers without an invitation share the limits of one public invitation."""


class Endpoint(Message):
    """One side of a call.

    Attributes:
        addresses: at which its node may accept connections.
        sources: from which it punches a hole.
    """

    peer: PeerIdText
    addresses: Annotated[list[Annotated[str, Field(max_length=256)]], Field(max_length=MAX_ADDRESSES)]
    sources: Annotated[list[PathText], Field(max_length=2)]
    has_random_ports: bool


class CallRequest(Message):
    """`credentials` are those of `Gatekeeper`, for the temporary key of the caller's visit."""

    credentials: bytes
    caller: Endpoint


class CallReply(Message):
    """A listener that refuses the caller tells nothing but the reason."""

    refusal: RefusalText = ""
    listener: Endpoint | None = None


class Rendezvous:
    """Both sides of a call, for one node. `run` must be running for it to listen.

    Args:
        daemon: the node's own.
        incoming: has the node's gate.
        addresses: gives the node's addresses.
        report: tells the owner something.

    Raises:
        UserError: the variable with the public bootstrap addresses is malformed.
    """

    def __init__(
        self,
        daemon: Daemon,
        *,
        key_file: Path,
        config: DaemonConfig,
        policy: DialPolicy,
        punching: HolePunching,
        incoming: Incoming,
        traffic: Traffic,
        addresses: Callable[[], Awaitable[list[str]]],
        report: Callable[[str], None],
    ) -> None:
        self.tasks = BackgroundTasks()
        self.way: Way | None = None
        """How callers get through; None until this node has tried to listen."""
        self._daemon = daemon
        self._key_file = key_file
        self._config = config
        self._policy = policy
        self._punching = punching
        self._incoming = incoming
        self._traffic = traffic
        self._addresses = addresses
        self._report = report
        self._reported: set[str] = set()
        self._nodes = KnownNodes(config)
        self._relays: list[str] = []
        self._has_searched = asyncio.Event()
        self._listening = asyncio.Event()
        self._needed_since_s = math.inf
        self._calls: dict[PeerId, asyncio.Task[None]] = {}
        self._failures: dict[PeerId, NoWayError] = {}
        self._given = {
            split_address(address)[1] for address in config.initial_peers if address not in config.cached_peers
        }
        self._retries_of_given = Retries(first_s=RETRY_S, last_s=600.0)
        self._retries_of_others = Retries(first_s=RETRY_S, last_s=7200.0)
        """Peers that have left stay known, and each call needs a lookup. A peer that comes back calls us."""
        self._call_slots = asyncio.Semaphore(_MAX_CALLS)

    @property
    def is_listening(self) -> bool:
        """Whether this node holds reservations at public relays, or tries to."""
        return self._listening.is_set()

    @property
    def obstacle(self) -> str:
        """Why this node may not use the public network, as a clause; empty if it may."""
        if self._config.public_relays is False:
            return "--no-public-relays is set"
        if not self._nodes.entry:
            return f"{BOOTSTRAP_VARIABLE} is empty"
        if not self._config.public_relays and all(map(is_loopback, self._config.listen)):
            return "--listen has only loopback addresses"
        return ""

    def needs_way_in(self, own: list[str]) -> bool:
        """Whether a node with these addresses of its own counts as unreachable. A firewall cannot be seen from inside."""
        is_offline = all(map(is_loopback, own))  # and probably behind a router later
        return bool(self._config.public_relays) or (not self._config.announce and (is_offline or is_behind_router(own)))

    async def set_needed(self, is_needed: bool) -> None:
        """See `Transport.use_public_relays`."""
        now_s = asyncio.get_running_loop().time()
        if not is_needed:
            self._needed_since_s = math.inf
            self._listening.clear()
            return
        self._needed_since_s = min(self._needed_since_s, now_s)
        # The router may still open a port, or a member may still become our relay. The bootstrap node has waited already.
        has_waited = self._config.relay_service or NOTICE in self._reported or now_s >= self._needed_since_s + ROUTER_S
        if has_waited and not self.obstacle and self.needs_way_in(await self._daemon.host_addresses()):
            self._listening.set()

    # ---- listening ----

    async def relays(self) -> list[str]:
        """See `Transport.public_relays`."""
        if self.is_listening:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(self._needed_since_s + SLOW_REPLY_S):
                    await self._has_searched.wait()
        return self._relays

    async def run(self) -> None:
        """Listen whenever that is needed. Each search for relays begins a new visit."""
        loop = asyncio.get_running_loop()
        pause_s = 1.0
        while True:
            await self._listening.wait()
            began_s = loop.time()
            try:
                await self._listen()
            except Exception as error:  # a task root
                _log_failure("listening at public relays", error)
                self.way = "none"
                self._has_searched.set()
            pause_s = 1.0 if loop.time() - began_s >= MIN_HOLD_S else min(2.0 * pause_s, MIN_HOLD_S)
            await asyncio.sleep(pause_s)

    async def _listen(self) -> None:
        """Find relays, and answer calls until they must be found again."""
        self._report_once(NOTICE)
        calls = Incoming(self._traffic, per_peer=1, in_total=64)
        async with contextlib.AsyncExitStack() as stack:
            network = await stack.enter_async_context(
                visit(
                    self._nodes.all(),
                    traffic=self._traffic,
                    key_file=self._key_file,
                    on_stream=calls.accept,
                )
            )
            stack.push_async_callback(calls.tasks.end)
            nearest = await self._look_up(network, self._daemon.own_id)
            outside = await network.outside_view(nearest)
            calls.handlers[CALL_PROTOCOL] = lambda stream: self._answer_within_quota(stream, network, outside)
            await network.daemon.serve(CALL_PROTOCOL)
            lifetimes_s = await _reserve_at_some(network, nearest)
            self._relays = await network.addresses_of(lifetimes_s)
            self._has_searched.set()
            self.way = "random_ports" if outside.has_random_ports else "hole"
            await network.keep_only(lifetimes_s)
            await self._hold(network, lifetimes_s)

    async def _hold(self, network: PublicNetwork, lifetimes_s: dict[PeerId, float]) -> None:
        """Return when too few relays are left, as after a change of our IP address, or when a reservation is due."""
        loop = asyncio.get_running_loop()
        due_s = loop.time() + min(max(0.9 * statistics.median_low(lifetimes_s.values()), MIN_HOLD_S), MAX_HOLD_S)
        relays = list(lifetimes_s)
        while self.is_listening and loop.time() < due_s and 2 * len(relays) > len(lifetimes_s):
            await asyncio.sleep(REFRESH_S)
            alive = await asyncio.gather(*map(network.is_alive, relays))
            relays = [relay for relay, is_alive in zip(relays, alive, strict=True) if is_alive]

    async def _answer_within_quota(self, stream: Stream, network: PublicNetwork, outside: OutsideView) -> None:
        """Every caller has a temporary key, so calls get only the strangers' part of the owner's quota."""
        if self._incoming.has_traffic_for_strangers(CALL_PROTOCOL):
            try:
                await self._answer(stream, network, outside)
            finally:
                self._incoming.count_if_stranger(CALL_PROTOCOL, stream)

    async def _answer(self, stream: Stream, network: PublicNetwork, outside: OutsideView) -> None:
        async with asyncio.timeout(QUICK_REPLY_S):
            request = decode_message(await read_frame(stream, max_bytes=_MAX_REQUEST_BYTES), CallRequest)
        gate, caller = self._incoming.gate, request.caller
        async with asyncio.timeout(CALL_S):
            if gate is not None and (refusal := gate.refusal(request.credentials, caller=stream.peer)):
                await write_message(stream, CallReply(refusal=refusal))
                return
            await write_message(stream, CallReply(listener=await self._own_endpoint(outside)))
            await self._dial(caller)
            await stream.write(b"\0")
            listen = [*network.daemon.listen, *self._daemon.listen]
            member = (
                None if gate is None else gate.vouching_member(request.credentials, caller=stream.peer) or _STRANGER
            )
            if await self._punching.answer(stream, PeerId(caller.peer), caller.sources, member=member, listen=listen):
                return
        cause = _cause(is_here=outside.has_random_ports, is_there=caller.has_random_ports)
        self._report_once(f"Another peer has tried to connect and failed, because {cause}")

    # ---- calling ----

    async def connect(self, peer: PeerId) -> None:
        """Connect the node's p2pd to a peer that listens. If this is cancelled, the call goes on.

        Raises:
            NoWayError: this call has failed, or the last one did a short time ago.
        """
        if self.obstacle:
            raise NoWayError(
                f"that machine has no open port, and this one may not use public relays, because {self.obstacle}; "
                "change that, or ask for an address that you can reach"
            )
        if peer not in self._calls and self._retries(peer).is_due(peer):
            if len(self._calls) >= _MAX_WAITING_CALLS and peer not in self._given:
                raise NoWayError("this machine is calling too many other peers; try again", may_pass=True)
            self._calls[peer] = self.tasks.spawn(self._call_and_note(peer))
        if peer in self._calls:
            await asyncio.wait([self._calls[peer]])
        if (failure := self._failures.get(peer)) is not None:
            raise NoWayError(str(failure), may_pass=failure.may_pass)

    def note_connection(self, peer: PeerId) -> None:
        """Forget the failed calls to a peer that is connected now."""
        self._failures.pop(peer, None)
        self._retries(peer).forget(peer)

    def _retries(self, peer: PeerId) -> Retries:
        return self._retries_of_given if peer in self._given else self._retries_of_others

    async def _call_and_note(self, peer: PeerId) -> None:
        try:
            await asyncio.sleep(HEAD_START_S)
            await self._call_unless_connected(peer)
        except Exception as error:  # a task root
            _log_failure(f"calling {peer}", error)
            broke_off = NoWayError("the call through a public relay has broken off; try again", may_pass=True)
            self._failures[peer] = error if isinstance(error, NoWayError) else broke_off
            self._retries(peer).postpone(peer)
        else:
            self.note_connection(peer)
        finally:
            del self._calls[peer]

    async def _call_unless_connected(self, peer: PeerId) -> None:
        async with self._call_slots:
            if await self._daemon.is_connected(peer):
                return
            self._report_once(NOTICE)
            refused = Incoming(self._traffic)
            async with (
                asyncio.timeout(CALL_S),
                visit(self._nodes.all(), traffic=self._traffic, on_stream=refused.accept) as network,
            ):
                await self._call(peer, network)

    async def _call(self, peer: PeerId, network: PublicNetwork) -> None:
        if not (nearest := await self._look_up(network, peer)):
            raise NoWayError(
                f"no public IPFS node can be found, so they are gone or cannot be reached from here; {_WAYS_IN}"
            )
        in_link = [
            node for node in self._nodes.in_link if node not in nearest and await network.daemon.is_connected(node)
        ]
        outside = await network.outside_view(nearest)
        async with await _open_call(network, peer, relays=[*nearest, *in_link]) as stream:
            gate = self._incoming.gate
            credentials = b"" if gate is None else gate.credentials(caller=network.daemon.own_id, called=peer)
            await write_message(stream, CallRequest(credentials=credentials, caller=await self._own_endpoint(outside)))
            reply = await read_message(stream, CallReply)
            if (listener := reply.listener) is None or listener.peer != peer:
                raise NoWayError(
                    f"{reply.refusal or 'that node refuses the call'}; ask the organiser for a new invitation link"
                )
            if await self._dial(listener):
                return
            await stream.read_exactly(1)
            if await self._daemon.is_connected(peer):
                return
            listen = [*network.daemon.listen, *self._daemon.listen]
            path = await self._punching.punch(stream, peer, listener.sources, listen=listen)
        if path is None:
            raise _no_hole(is_here=outside.has_random_ports, is_there=listener.has_random_ports)
        await self._daemon.connect(peer, [path], timeout_s=HANDSHAKE_S)
        if outside.path:  # the tunnel keeps this port's place in the router after the visit
            self._punching.mapped_port = MappedPort(local=network.daemon.listen[0], public=outside.path)

    # ---- both sides ----

    async def _look_up(self, network: PublicNetwork, peer: PeerId) -> list[PeerId]:
        nearest = await network.nearest(peer)
        self._nodes.remember(await network.addresses_of(nearest))
        return nearest

    async def _own_endpoint(self, outside: OutsideView) -> Endpoint:
        own = self._daemon.own_id
        addresses = [address for address in await self._addresses() if is_public(address) or not is_relayed(address)]
        if seen := ip_and_port(outside.path):  # the owner may have forwarded the port, or this is a cloud server
            ports = [port for address in self._daemon.listen for _, port in filter(None, [ip_and_port(address)])]
            addresses = [f"/ip4/{seen[0]}/tcp/{port}/p2p/{own}" for port in ports[:1]] + addresses
        paths = [split_address(address)[0] for address in addresses if not is_relayed(address)]
        ipv6 = [path for path in paths if path.startswith("/ip6/") and is_public(path)]
        return Endpoint(
            peer=own,
            addresses=sorted(dict.fromkeys(addresses), key=lambda address: not is_relayed(address))[:MAX_ADDRESSES],
            sources=[path for path in (outside.path, *ipv6[:1]) if path],
            has_random_ports=outside.has_random_ports,
        )

    async def _dial(self, other: Endpoint) -> bool:
        """Try to connect without a hole: to an open port, or else through a relay of the run."""
        paths = []
        for address in other.addresses:
            with contextlib.suppress(UserError):
                if split_address(address)[0] != PUBLIC_RELAYS:
                    paths += [split_address(allowed)[0] for allowed in self._policy.permitted(address)]
        open_paths = await answering([path for path in paths if not is_relayed(path)])
        for group in filter(None, (open_paths, [path for path in paths if is_relayed(path)])):
            with contextlib.suppress(PeerUnreachableError):
                await self._daemon.connect(PeerId(other.peer), group, timeout_s=HANDSHAKE_S)
                return True
        return False

    def _report_once(self, text: str) -> None:
        if text not in self._reported:
            self._reported.add(text)
            self._report(text)


def _log_failure(action: str, error: Exception) -> None:
    is_usual = isinstance(error, LlmNodeError | TimeoutError)
    logger.log(logging.DEBUG if is_usual else logging.WARNING, "%s has failed, and is tried again: %r", action, error)


async def _reserve_at_some(network: PublicNetwork, nearest: list[PeerId]) -> dict[PeerId, float]:
    """Reserve at the first NUM_RELAYS nodes that agree, and return the lifetimes. Raises PeerUnreachableError if none does."""
    lifetimes_s: dict[PeerId, float] = {}
    for relay in nearest:
        if len(lifetimes_s) < NUM_RELAYS:
            with contextlib.suppress(LlmNodeError, TimeoutError):
                async with asyncio.timeout(QUICK_REPLY_S):
                    lifetimes_s[relay] = await reserve(network.daemon, relay)
    if not lifetimes_s:
        raise PeerUnreachableError(f"none of {len(nearest)} public nodes relays")
    return lifetimes_s


async def _open_call(network: PublicNetwork, peer: PeerId, *, relays: list[PeerId]) -> Stream:
    """Ask the relays in the order in which the listener reserves. p2pd would ask them one by one too, but in any order."""
    for relay in relays:
        with contextlib.suppress(PeerUnreachableError):
            await network.daemon.connect(peer, [f"/p2p/{relay}/p2p-circuit"], timeout_s=HANDSHAKE_S)
            return await network.daemon.open_stream(peer, CALL_PROTOCOL, timeout_s=HANDSHAKE_S)
    if len(relays) < NUM_RELAYS:
        raise NoWayError(
            f"too few public IPFS nodes answer to tell whether that machine is online; {_WAYS_IN}", may_pass=True
        )
    raise NoWayError(
        "that machine was not found at the public relays that answer, so it is offline, or the two machines reach different "
        "relays; ask its owner whether llm-node is running there, and what it says about being reached",
        may_pass=True,
    )


def _cause(*, is_here: bool, is_there: bool) -> str:
    """Why no hole could be punched. The arguments say which routers give random ports."""
    if is_here and is_there:
        return "the routers of both machines give each connection a random port"
    if is_here or is_there:
        return f"the router of {'this' if is_here else 'that'} machine gives each connection a random port"
    return "a firewall, a router or a Wi-Fi network with client isolation blocks the connection, on either side"


def _no_hole(*, is_here: bool, is_there: bool) -> NoWayError:
    own = "use another network, such as home Wi-Fi instead of a mobile or campus network, or "
    return NoWayError(
        f"that machine is online, but cannot be reached, because {_cause(is_here=is_here, is_there=is_there)}; "
        f"{own * (is_here and not is_there)}ask the organiser for a way through: a member with an open port, a VPN, or a "
        "small server with llm-node relay (docs/guides/network.md)",
        may_pass=not (is_here or is_there),
    )
