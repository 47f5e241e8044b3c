"""Many peers with one public link, each behind its own home router, which meet each other in turn.

Each node is a real transport with its p2pd, gate and routing table. It neither trains nor publishes records, so it is
told the addresses of each partner. A network namespace belongs to a thread, so all nodes can be threads of one process.
"""

import asyncio
import contextlib
import itertools
import threading
import time
from collections.abc import Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import uvloop

from protocol.deadlines import REPLY_S
from protocol.errors import TransportError
from protocol.identity import Identity
from protocol.libp2p.addresses import is_relayed
from protocol.libp2p.streams import Libp2pStream
from protocol.libp2p.transport import Libp2pTransport
from protocol.run.gate import Gate
from protocol.run.invitations import Ticket
from protocol.run.membership import Membership
from protocol.run.run_facts import RunFacts
from protocol.wire.transport import Stream
from tests.net.internet import HostKind, Internet
from tests.protocol.nodes import transport_in
from tests.protocol.samples import manifest

PAYLOAD_BYTES = 1 << 18
_PROTOCOL = "/llm-node/meeting/1"
_NUM_PARALLEL_MEETINGS = 3


@dataclass(frozen=True, kw_only=True)
class Meeting:
    """One transfer between two peers. `is_first` says that they had no connection before."""

    is_first: bool
    is_relayed: bool
    seconds: float


class CrowdNode:
    """A transport in a thread on a new host."""

    transport: Libp2pTransport

    def __init__(self, internet: Internet, kind: HostKind, cleanup: contextlib.ExitStack) -> None:
        self._loop = uvloop.new_event_loop()
        thread = threading.Thread(target=internet.program(internet.add_host(kind), self._loop.run_forever))
        thread.start()
        cleanup.callback(self._loop.close)
        cleanup.callback(thread.join)
        cleanup.callback(self._loop.call_soon_threadsafe, self._loop.stop)

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on this node's host, and wait for its result."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()


class RouterCrowd:
    """An organiser with an open port, which is the only relay, and the peers that `add` starts."""

    def __init__(self, folder: Path, cleanup: contextlib.ExitStack) -> None:
        self.peers: list[CrowdNode] = []
        self._folder = folder
        self._cleanup = cleanup
        self._internet = cleanup.enter_context(Internet([]))
        identity = Identity.load_or_create(folder / "organiser" / "key")
        self._manifest = manifest(identity)
        self._ticket = Ticket.issue(identity, run=self._manifest.run_id, kind="public", name="crowd")
        self.organiser = self._start("organiser", "ipv4", relay_service=True)

    def add(self, kind: HostKind = "home") -> CrowdNode:
        """Start a peer, and wait for its reservation."""
        relay = self.organiser.transport
        peer = self._start(str(len(self.peers)), kind, initial_peers=self.organiser.run(relay.addresses()))
        peer.transport.use_relays([[relay.peer_id]])
        peer.run(peer.transport.wait_for_relay(relay.peer_id, timeout_s=120.0))
        self.peers.append(peer)
        return peer

    def meet(self, caller: CrowdNode, called: CrowdNode, *, timeout_s: float = REPLY_S) -> Meeting | None:
        """Send PAYLOAD_BYTES. Returns None if that fails."""
        partner = called.transport.peer_id
        addresses = called.run(called.transport.addresses())

        async def send() -> Meeting:
            await caller.transport.learn(partner, addresses)
            is_first = not await caller.transport.daemon.is_connected(partner)
            started_s = time.monotonic()
            async with await caller.transport.open(partner, _PROTOCOL, timeout_s=timeout_s) as stream:
                await stream.write(bytes(PAYLOAD_BYTES))
                answer = await stream.read_exactly(1)
            return Meeting(is_first=is_first, is_relayed=bool(answer[0]), seconds=time.monotonic() - started_s)

        with contextlib.suppress(TransportError):
            return caller.run(send())
        return None

    def meet_all(self) -> list[Meeting | None]:
        """Each pair meets once. All peers get new partners at about the same rate."""
        pairs = sorted(itertools.combinations(range(len(self.peers)), 2), key=lambda pair: pair[0] ^ pair[1])
        with ThreadPoolExecutor(_NUM_PARALLEL_MEETINGS) as pool:
            return list(pool.map(lambda pair: self.meet(self.peers[pair[0]], self.peers[pair[1]]), pairs))

    def _start(self, name: str, kind: HostKind, **config: Any) -> CrowdNode:
        node = CrowdNode(self._internet, kind, self._cleanup)
        identity = Identity.load_or_create(self._folder / name / "key")
        certificate = None if name == "organiser" else self._ticket.certify(identity.peer_id)

        async def start() -> None:
            listen = ["/ip4/0.0.0.0/tcp/4001"]
            node.transport = transport_in(self._folder / name, listen=listen, port_mapping=False, **config)
            membership = Membership(RunFacts(self._manifest), unix_time=time.time)
            Gate(node.transport, membership).present(identity, certificate)
            node.transport.handle(_PROTOCOL, _receive)
            await node.transport.__aenter__()

        node.run(start())
        self._cleanup.callback(lambda: node.run(node.transport.__aexit__()))
        return node


@contextlib.contextmanager
def crowd_in(folder: Path) -> Iterator[RouterCrowd]:
    """Leaving the block ends all nodes and removes the hosts."""
    with contextlib.ExitStack() as cleanup:
        yield RouterCrowd(folder, cleanup)


async def _receive(stream: Stream) -> None:
    assert isinstance(stream, Libp2pStream)
    await stream.read_exactly(PAYLOAD_BYTES)
    await stream.write(bytes([is_relayed(stream.origin)]))
