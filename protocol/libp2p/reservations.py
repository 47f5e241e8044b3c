"""Keeps reservations at two relays, so that peers that cannot dial this node can still connect to it.

Every node does this, also a public one: a peer with only IPv6 cannot dial a public IPv4 address. A reservation is
renewed every few seconds, which also shows whether its relay is still there.

Among equally good relays, each node has its own order (rendezvous hashing). So the traffic spreads over all of them, and
other nodes can still compute where a node is likely to be. A crowd would overload the few trusted relays, so a public
peer takes one relay from the *preferred* volunteers. Its other relay is then a backup, and is renewed less often.

Why not p2pd's own reservations (autorelay): it uses only the relays that it knew at its start, and after a failure it
waits up to an hour.
"""

import asyncio
import hashlib
import logging
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice

from protocol.deadlines import PATIENCE_S, RECONNECT_S, REPLY_S
from protocol.errors import LlmNodeError
from protocol.helpers.changes import Changes
from protocol.identity import PeerId
from protocol.libp2p.addresses import is_relayed, one_per_ip_version
from protocol.libp2p.daemon import Daemon
from protocol.libp2p.dial_back import answering
from protocol.libp2p.relay import reserve
from protocol.libp2p.retries import Retries

logger = logging.getLogger(__name__)

NUM_RELAYS = 2
_MAX_TRIED = 8
"""Relays that are tried at the same time, so that one that stalls does not delay the others."""
_NUM_GUESSES = 4
"""More than NUM_RELAYS, because a peer skips the relays that it cannot reach."""
_MAX_PATH_CHARS = 120
"""With two peer ids added, the address must fit into a record."""


@dataclass(frozen=True, slots=True)
class _Reservation:
    paths: list[str]
    """The relay's addresses, without its peer id."""
    renewed_at_s: float


class Reservations:
    """The relays of one node.

    Args:
        paths_of: gives the known addresses of a peer, without its peer id.
    """

    def __init__(self, daemon: Daemon, paths_of: Callable[[PeerId], list[str]]) -> None:
        self.groups: Sequence[Sequence[PeerId]] = ()
        """See `Transport.use_relays`. Some of these nodes may be behind routers themselves."""
        self.preferred: Sequence[PeerId] = ()
        self.changes = Changes()
        """Notified after each successful reservation."""
        self._daemon = daemon
        self._paths_of = paths_of
        self._held: dict[PeerId, _Reservation] = {}
        self._retries = Retries(first_s=RECONNECT_S, last_s=600.0)

    @property
    def relays(self) -> list[PeerId]:
        """The nodes at which this node has a reservation."""
        return list(self._held)

    @property
    def paths(self) -> list[str]:
        """The addresses of this node through its relays, without its own peer id."""
        return [_through(path, relay) for relay, held in self._held.items() for path in held.paths]

    def likely_paths(self, peer: PeerId) -> list[str]:
        """Where to try a peer whose record is unknown: at the first relays in its order that have not failed us, and at ours."""
        working = (relay for relay in relay_order(peer, self.groups) if not self._retries.has_failed(relay))
        guessed = {relay: one_per_ip_version(self._direct_paths(relay)) for relay in islice(working, _NUM_GUESSES)}
        own = {relay: held.paths[:1] for relay, held in self._held.items() if relay != peer}
        return [_through(path, relay) for relay, paths in (guessed | own).items() for path in paths]

    async def update(self) -> None:
        """Renew the reservations that are due, replace lost ones, and change to better relays."""
        now_s = asyncio.get_running_loop().time()
        due = {
            relay: held.paths
            for relay, held in self._held.items()
            if now_s >= held.renewed_at_s + self._interval_s(relay)
        }
        await asyncio.gather(*(self._reserve(relay, paths) for relay, paths in due.items()))
        await asyncio.gather(*map(self._try_candidate, self._better_candidates()[:_MAX_TRIED]))

    def _interval_s(self, relay: PeerId) -> float:
        is_backup = relay not in self.preferred and any(other in self.preferred for other in self._held)
        return PATIENCE_S if is_backup else RECONNECT_S

    async def _try_candidate(self, relay: PeerId) -> None:
        """Reserve a place at a new relay, and give up the worst one if there are then too many."""
        paths = await self._open_paths(relay)
        if not paths:
            self._retries.postpone(relay)
        elif relay in self._better_candidates():
            await self._reserve(relay, paths)
            best = [relay for relay in dict.fromkeys([*self._candidates(), *self._held]) if relay in self._held]
            self._held = {relay: self._held[relay] for relay in best[:NUM_RELAYS]}

    def _candidates(self) -> list[PeerId]:
        """The preferred relays up to the first one that we hold, and then the groups."""
        first = []
        for relay in relay_order(self._daemon.own_id, [self.preferred]):
            first.append(relay)
            if relay in self._held:
                break
        return list(dict.fromkeys([*first, *relay_order(self._daemon.own_id, self.groups)]))

    def _direct_paths(self, relay: PeerId) -> list[str]:
        return [path for path in self._paths_of(relay) if not is_relayed(path) and len(path) <= _MAX_PATH_CHARS]

    def _better_candidates(self) -> list[PeerId]:
        """The candidates that may be tried now, and that would be among our best NUM_RELAYS."""
        found = []
        num_held = 0
        for relay in self._candidates():
            num_held += relay in self._held
            if num_held < NUM_RELAYS and relay not in self._held and self._retries.is_due(relay):
                found.append(relay)
        return found

    async def _open_paths(self, relay: PeerId) -> list[str]:
        """One address per IP version of a candidate; none if it does not accept a new connection from us.

        An existing connection proves nothing, because the candidate may have opened it from behind a router. We may be
        unable to test the other IP version, so its address is taken on trust.
        """
        direct = self._direct_paths(relay)
        tested = await answering(direct)
        return one_per_ip_version([*tested, *direct]) if tested else []

    async def _reserve(self, relay: PeerId, paths: list[str]) -> None:
        try:
            async with asyncio.timeout(REPLY_S):
                await self._daemon.connect(relay, paths, timeout_s=REPLY_S)
                await reserve(self._daemon, relay)
        except (LlmNodeError, TimeoutError) as error:
            logger.debug("no reservation at %s: %s", relay, str(error) or "timeout")
            self._held.pop(relay, None)
            self._retries.postpone(relay)
        else:
            self._held[relay] = _Reservation(paths, asyncio.get_running_loop().time())
            self._retries.forget(relay)
            self.changes.notify()


def relay_order(peer: PeerId, groups: Sequence[Sequence[PeerId]]) -> Iterator[PeerId]:
    """The relays in the order in which `peer` tries them."""
    for group in groups:
        others = (relay for relay in group if relay != peer)
        yield from sorted(others, key=lambda relay: hashlib.sha256(f"{peer}/{relay}".encode()).digest())


def _through(path: str, relay: PeerId) -> str:
    return f"{path}/p2p/{relay}/p2p-circuit"
