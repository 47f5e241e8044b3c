"""A visit to the public libp2p network, which the nodes of IPFS form. Most of them relay a few kilobytes for any peer.

Each visit has a p2pd of its own. So strangers never get a connection to the node's p2pd, and no data and no weights can
pass a public relay. It stores nothing in the public DHT, and does not serve it.

Why not p2pd's DHT client: it sends queries in the background for as long as it runs, and it dials every address that a
stranger names, also private ones and those of its outdated QUIC. The lookup here dials only public IPv4 addresses, with TCP.

The entry nodes of IPFS may be gone. So a lookup also begins at the relays in the invitation link, and at remembered nodes.
"""

import asyncio
import contextlib
import hashlib
import ipaddress
import os
import re
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from protocol.deadlines import QUICK_REPLY_S
from protocol.errors import LlmNodeError, UserError
from protocol.helpers.atomic_files import write_atomically
from protocol.identity import PeerId
from protocol.libp2p.addresses import is_public
from protocol.libp2p.daemon import Daemon, binary_id
from protocol.libp2p.hivemind import Multiaddr, MultiaddrError, PeerID
from protocol.libp2p.process import DaemonConfig, DaemonProcess
from protocol.libp2p.protobuf import IdentifyMessage, KademliaMessage, read_protobuf, write_protobuf
from protocol.wire.transport import Stream, Traffic

BOOTSTRAP_VARIABLE = "LIBP2P_BOOTSTRAP_PEERS"
"""An environment variable that replaces the addresses below: others with commas between them, or none."""
_BOOTSTRAP_ADDRESSES = (
    "/dnsaddr/bootstrap.libp2p.io/p2p/QmNnooDu7bfjPFoTZYxMNLWUQJyrVwtbZg5gBMjTezGAJN",
    "/dnsaddr/bootstrap.libp2p.io/p2p/QmQCU2EcMqAqQPR2i9bChDtGNJchTbq5TbXJJ16u19uLTa",
    "/dnsaddr/bootstrap.libp2p.io/p2p/QmbLHAnMoJPWSCR5Zhtx6BHJX9KiKNN6tpvbUcqanj75Nb",
    "/dnsaddr/bootstrap.libp2p.io/p2p/QmcZf59bWwK5XFi76CZX8cbJ4BhTzzA3gU1ZjYZcYW3dwt",
    "/ip4/104.131.131.82/tcp/4001/p2p/QmaCpDMGvV2BGHeYERUEnRQAwe3N8SzbUtfsmvsqQLuvuJ",
)
"""The nodes through which IPFS programs enter the network."""

NUM_NEAREST = 16
LOOKUP_TIMEOUT_S = 20.0
_MAX_PARALLEL_QUERIES = 6
_SLOW_S = 1.5
"""Many public nodes never answer. After this time, a query no longer holds up further ones."""
_MAX_QUERIES = 150
_NUM_REMEMBERED = 24
_NODE_ADDRESS = re.compile(r"(/ip4/[0-9.]+/tcp/[0-9]+)/p2p/([1-9A-HJ-NP-Za-km-z]{46,53})")
_MAX_PEERS_PER_ANSWER = 20
_MAX_PATHS_PER_PEER = 2
_NUM_OBSERVERS = 4
_MAX_ANSWER_BYTES = 256 << 10
_KADEMLIA = "/ipfs/kad/1.0.0"
_FIND_NODE = 4
_IDENTIFY = "/ipfs/id/1.0.0"
_PING = "/ipfs/ping/1.0.0"
_PING_BYTES = 32
_IP4, _IP6, _TCP = b"\x04", b"\x29", b"\x06"
"""The codes of IPv4, IPv6 and TCP in a binary multiaddress."""

Nodes = dict[PeerId, list[str]]
"""The addresses of public nodes, without their peer ids."""


def bootstrap_nodes() -> Nodes:
    """The entry nodes.

    Raises:
        UserError: BOOTSTRAP_VARIABLE has a malformed address.
    """
    given = os.environ.get(BOOTSTRAP_VARIABLE)
    nodes: Nodes = {}
    for address in _BOOTSTRAP_ADDRESSES if given is None else given.replace(",", " ").split():
        path, _, peer = address.rpartition("/p2p/")
        try:
            Multiaddr(address)
            binary_id(PeerId(peer))
        except ValueError, MultiaddrError:
            path = ""
        if not path:
            raise UserError(f"{BOOTSTRAP_VARIABLE} has {address[:100]!a}; use addresses like /ip4/…/tcp/…/p2p/…")
        nodes.setdefault(PeerId(peer), []).append(path)
    return nodes


class KnownNodes:
    """The nodes at which a lookup begins.

    Raises:
        UserError: BOOTSTRAP_VARIABLE has a malformed address.
    """

    def __init__(self, config: DaemonConfig) -> None:
        self.entry = bootstrap_nodes()
        self.in_link = _validate(config.link_relays)
        self._file = config.public_nodes_file
        self._remembered: list[str] = []
        if self._file is not None:
            with contextlib.suppress(OSError):
                self._remembered = self._file.read_text(errors="replace").split()[:_NUM_REMEMBERED]

    def all(self) -> Nodes:
        """Each node with its addresses from all sources."""
        nodes: Nodes = {}
        for source in (self.entry, self.in_link, _validate(self._remembered)):
            for node, paths in source.items():
                nodes[node] = list(dict.fromkeys([*nodes.get(node, []), *paths]))
        return nodes

    def remember(self, addresses: Sequence[str]) -> None:
        """Note nodes that have just answered. Older ones go only to make room, because this machine may be offline."""
        self._remembered = list(dict.fromkeys([*addresses, *self._remembered]))[:_NUM_REMEMBERED]
        if addresses and self._file is not None:
            with contextlib.suppress(OSError):
                write_atomically(self._file, ["\n".join(self._remembered).encode()], is_cache=True)


def _validate(addresses: Iterable[str]) -> Nodes:
    """The nodes at those full addresses that are well formed and public."""
    nodes: Nodes = {}
    for match in map(_NODE_ADDRESS.fullmatch, addresses):
        if match is not None and _may_dial(match[1]):
            nodes.setdefault(PeerId(match[2]), []).append(match[1])
    return nodes


class _Candidates:
    """The addresses that answers give for each node. An answer may be false, so each different one can be tried."""

    def __init__(self) -> None:
        self.tried: set[tuple[PeerId, frozenset[str]]] = set()
        self._votes = defaultdict[PeerId, Counter[frozenset[str]]](Counter)

    @property
    def untried(self) -> set[PeerId]:
        return {node for node, votes in self._votes.items() if votes}

    def add(self, nodes: Nodes) -> None:
        for node, paths in nodes.items():
            if (node, frozenset(paths)) not in self.tried:
                self._votes[node][frozenset(paths)] += 1

    def take(self, node: PeerId) -> list[str]:
        """The untried addresses of a node on which most answers agree."""
        ((paths, _),) = self._votes[node].most_common(1)
        del self._votes[node][paths]
        self.tried.add((node, paths))
        return sorted(paths)


@dataclass(frozen=True, slots=True, kw_only=True)
class OutsideView:
    """How a port of this machine looks from the internet.

    Attributes:
        path: its public IP address and port; empty if no node has told them.
        has_random_ports: whether the router gives each connection another port (a symmetric NAT). Then no hole can be punched.
    """

    path: str = ""
    has_random_ports: bool = False


class PublicNetwork:
    """The queries of one visit. `visit` makes it."""

    def __init__(self, daemon: Daemon, bootstrap: Nodes) -> None:
        self.daemon = daemon
        self._bootstrap = bootstrap

    async def nearest(self, target: PeerId) -> list[PeerId]:
        """The live nodes whose ids are nearest to `target`, the nearest one first. They are connected afterwards."""
        loop = asyncio.get_running_loop()
        goal = _position(target)
        candidates = _Candidates()
        asked_at_s: dict[PeerId, float] = {}
        running: dict[asyncio.Task[Nodes | None], PeerId] = {}
        live: set[PeerId] = set()

        def nearest_of(some: set[PeerId]) -> list[PeerId]:
            return sorted(some - {target}, key=lambda node: _position(node) ^ goal)[:NUM_NEAREST]

        def ask(node: PeerId) -> None:
            asked_at_s[node] = loop.time()
            running[asyncio.create_task(self._ask_for_nearer(node, candidates.take(node), target))] = node

        candidates.add(self._bootstrap)
        for node in self._bootstrap:  # all at once, because most may be gone, and the nearest ones may lie
            ask(node)
        deadline_s = loop.time() + LOOKUP_TIMEOUT_S
        try:
            while loop.time() < deadline_s:
                recent = {node for node in running.values() if loop.time() < asked_at_s[node] + _SLOW_S}
                unasked = candidates.untried - live - recent
                room = max(0, min(_MAX_PARALLEL_QUERIES - len(recent), _MAX_QUERIES - len(candidates.tried)))
                for node in [node for node in nearest_of(live | recent | unasked) if node in unasked][:room]:
                    ask(node)
                if not running or live.issuperset(nearest_of(live | unasked | set(running.values()))):
                    break
                done, _ = await asyncio.wait(running, timeout=_SLOW_S / 4, return_when=asyncio.FIRST_COMPLETED)
                for query in done:
                    node = running.pop(query)
                    if (named := query.result()) is not None:
                        live.add(node)
                        candidates.add(named)
            return nearest_of(live)
        finally:
            for query in running:
                query.cancel()

    async def _ask_for_nearer(self, node: PeerId, paths: list[str], target: PeerId) -> Nodes | None:
        """The nodes near `target` that `node` knows; None if it does not answer."""
        try:
            async with asyncio.timeout(QUICK_REPLY_S):
                await self.daemon.connect(node, paths, timeout_s=QUICK_REPLY_S)
                async with await self.daemon.open_stream(node, _KADEMLIA, timeout_s=QUICK_REPLY_S) as stream:
                    await write_protobuf(stream, KademliaMessage(type=_FIND_NODE, key=binary_id(target)))
                    answer = await read_protobuf(stream, KademliaMessage, max_bytes=_MAX_ANSWER_BYTES)
        except LlmNodeError, TimeoutError:
            return None
        named = {
            PeerId(PeerID(peer.id).to_base58()): [path for path in map(_path_of, peer.addresses) if _may_dial(path)]
            for peer in answer.closer_peers[:_MAX_PEERS_PER_ANSWER]
            if 0 < len(peer.id) <= 64  # encoding a long one would take seconds
        }
        return {peer: paths[:_MAX_PATHS_PER_PEER] for peer, paths in named.items() if paths}

    async def addresses_of(self, nodes: Iterable[PeerId]) -> list[str]:
        """The full public addresses at which these nodes are connected. Those in the answers may be false."""
        addresses = []
        for node in nodes:
            paths = map(_path_of, await self.daemon.remote_addresses(node))
            addresses += [f"{path}/p2p/{node}" for path in paths if _may_dial(path)][:1]
        return addresses

    async def outside_view(self, nodes: Sequence[PeerId]) -> OutsideView:
        """How some of these connected nodes see the port of this visit. The majority counts, because a node can lie."""
        seen = await asyncio.gather(*(observed_path(self.daemon, node) for node in nodes[:_NUM_OBSERVERS]))
        counts = Counter(filter(_may_dial, seen))
        if not counts:
            return OutsideView()
        ((path, count),) = counts.most_common(1)
        return OutsideView(path=path, has_random_ports=count == 1 and len(counts) > 2)

    async def is_alive(self, node: PeerId) -> bool:
        """Whether the existing connection to a node still works. This also keeps the port open in the router."""
        with contextlib.suppress(LlmNodeError, TimeoutError):
            async with asyncio.timeout(QUICK_REPLY_S):
                if await self.daemon.is_connected(node):
                    async with await self.daemon.open_stream(node, _PING, timeout_s=QUICK_REPLY_S) as stream:
                        await stream.write(bytes(_PING_BYTES))
                        return await stream.read_exactly(_PING_BYTES) == bytes(_PING_BYTES)
        return False

    async def keep_only(self, nodes: Collection[PeerId]) -> None:
        """Close the connections to all other nodes."""
        for node in await self.daemon.connected_peers():
            if node not in nodes:
                await self.daemon.disconnect(node)


@contextlib.asynccontextmanager
async def visit(
    bootstrap: Nodes,
    *,
    traffic: Traffic,
    key_file: Path | None = None,
    on_stream: Callable[[str, Stream], object],
) -> AsyncIterator[PublicNetwork]:
    """Run a p2pd for the public network inside the block.

    Args:
        key_file: None for a temporary key.

    Raises:
        UserError: p2pd does not start.
    """

    async def do_nothing(*_: object) -> None:
        pass

    process = DaemonProcess(key_file, DaemonConfig(port_mapping=False))
    daemon = Daemon(process, traffic=traffic, on_stream=on_stream, on_respawn=do_nothing, before_call=do_nothing)
    await daemon.start()
    try:
        yield PublicNetwork(daemon, bootstrap)
    finally:
        await daemon.shutdown()


async def observed_path(daemon: Daemon, peer: PeerId) -> str:
    """The IP address and port from which a connected peer sees us connect; empty if it does not say."""
    with contextlib.suppress(LlmNodeError, TimeoutError):
        async with (
            asyncio.timeout(QUICK_REPLY_S),
            await daemon.open_stream(peer, _IDENTIFY, timeout_s=QUICK_REPLY_S) as stream,
        ):
            answer = await read_protobuf(stream, IdentifyMessage, max_bytes=_MAX_ANSWER_BYTES)
        return _path_of(answer.observed_address)
    return ""


def _path_of(binary: bytes) -> str:
    """The text of a binary multiaddress that has only an IP address and a TCP port; empty for any other."""
    # Not `Multiaddr`, which raises arbitrary exceptions for malformed bytes.
    if (len(binary), binary[:1], binary[-3:-2]) not in ((8, _IP4, _TCP), (20, _IP6, _TCP)):
        return ""
    ip = ipaddress.ip_address(binary[1:-3])
    return f"/ip{ip.version}/{ip}/tcp/{int.from_bytes(binary[-2:])}"


def _may_dial(path: str) -> bool:
    return path.startswith("/ip4/") and is_public(path)


def _position(peer: PeerId) -> int:
    """The place of a peer id in Kademlia's space."""
    return int.from_bytes(hashlib.sha256(binary_id(peer)).digest())
