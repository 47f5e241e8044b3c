"""Tells the organiser whether friends can reach the bootstrap node, and how. If they cannot, it names the remedies.

One remedy is a relay server (protocol/libp2p/relay_server.py). `RelayContact` stays in touch with it.
"""

import asyncio
import contextlib
import math

from node.swarm.swarm_node import SwarmNode
from protocol.deadlines import CONNECT_S, RETRY_LATER_S
from protocol.errors import LlmNodeError
from protocol.libp2p.addresses import PUBLIC_RELAYS, is_relayed, split_address
from protocol.run.relay_users import send_revocations
from protocol.wire.transport import Way

REMEDIES = "Remedies, easiest first:"
_WORKS: dict[Way, str] = {
    "local": "No other machine can join, because --listen has only loopback addresses.",
    "direct": "Friends can reach this machine directly, at {host} port {port}. If a firewall blocks that port, "
    "add --public-relays.",
    "relay": "Friends can reach this machine through a relay of this run.",
    "hole": "Friends can reach this machine, although it has no open port: public relays introduce them, and they then "
    "connect directly. Some routers, firewalls and guest Wi-Fi networks prevent that; such friends need a relay of this "
    "run (docs/guides/network.md).",
}


class ReachWatch:
    """Reports the event `reach` whenever the way to this node changes."""

    def __init__(self, node: SwarmNode) -> None:
        self._node = node
        self._way: Way | None = None

    async def poll(self) -> None:
        """Compare the present way with the last one."""
        transport, events = self._node.transport, self._node.events
        if (way := await transport.way()) in (None, self._way):
            return
        self._way = way
        addresses = await transport.addresses()
        direct = [address for address in addresses if not is_relayed(address)]
        _, _, host, _, port, *_ = min(direct, key=lambda address: not address.startswith("/ip4/")).split("/")
        if way in _WORKS:
            events.info("reach", _WORKS[way].format(host=host, port=port), way=way)
            return
        uses_public_relays = any(address.startswith(PUBLIC_RELAYS) for address in addresses)
        text = unreachable_text(way, port=port, uses_public_relays=uses_public_relays, organiser=transport.peer_id)
        events.warn("reach", text, way=way)


def unreachable_text(way: Way | None, *, port: str, uses_public_relays: bool, organiser: str) -> str:
    """The cause, and the remedies in the order of their effort."""
    if way == "random_ports":
        cause = "its router gives each connection a random port"
        easiest = [
            "Let a friend with an open port join first. That peer then relays for all others.",
            "Use another network, such as home Wi-Fi instead of a mobile or campus network.",
        ]
    elif uses_public_relays:
        cause = "it has no open port, and no public relay can be found"
        easiest = [
            "Check the internet connection. A firewall must allow outgoing TCP connections to any port.",
            "The known IPFS nodes may be gone: set LIBP2P_BOOTSTRAP_PEERS to the address of any running one.",
        ]
    else:
        cause = "it has no open port, and public relays are turned off"
        easiest = ["Leave out --no-public-relays, and do not set LIBP2P_BOOTSTRAP_PEERS to nothing."]
    remedies = [
        *easiest,
        "Put all machines into one VPN, such as Tailscale.",
        f"Forward TCP port {port} to this machine in the router, and add --announce /ip4/PUBLIC_IP/tcp/{port}.",
        f"Start a relay on a small server (docs/guides/network.md), and add the option that it prints: {relay_command(organiser)}",
    ]
    numbered = (f"({number}) {remedy}" for number, remedy in enumerate(remedies, 1))
    return " ".join([f"Friends in other networks cannot reach this machine, because {cause}. {REMEDIES}", *numbered])


def relay_command(organiser: str) -> str:
    """The command that starts a relay server for this organiser. It is for another machine, so print it without backticks."""
    return f"llm-node relay --organiser {organiser}"


class RelayContact:
    """Reports whether the run's relay server works for the bootstrap node, and tells it the revocations."""

    def __init__(self, node: SwarmNode) -> None:
        self._node = node
        self._is_reported_down = False
        self._has_warned_of_public = False
        self._sent: list[str] = []
        self._sent_at_s = -math.inf

    async def start(self) -> None:
        """If the run has a relay server, wait for the reservation there, so that the first invitation link can name it."""
        if not self._node.facts.control.relay:
            return
        _, server = split_address(self._node.facts.control.relay[0])
        await self._node.beat()
        await self._node.transport.wait_for_relay(server, timeout_s=CONNECT_S)
        await self._poll()
        self._node.on_heartbeat(self._poll)

    async def _has_reservation(self) -> bool:
        _, server = split_address(self._node.facts.control.relay[0])
        return any(f"/p2p/{server}/p2p-circuit/" in address for address in await self._node.transport.addresses())

    async def _poll(self) -> None:
        if not (addresses := self._node.facts.control.relay):  # a newer control record has come from the peers
            return
        is_up = await self._has_reservation()
        if is_up and self._is_reported_down:
            self._node.events.info("relay_up", "The relay works now; `llm-node invite` prints a link that uses it")
        elif not is_up and not self._is_reported_down:
            self._node.events.warn(
                "relay_down",
                f"The relay at {addresses[0]} does not answer, or refuses this node. Check that its port is open, and "
                f"that it was started with: {relay_command(self._node.transport.peer_id)}",
                until=["relay_up"],
            )
        self._is_reported_down = not is_up
        if is_up:
            with contextlib.suppress(LlmNodeError, TimeoutError):  # tried again after the next heartbeat
                await self._send_revocations()

    async def _send_revocations(self) -> None:
        node, control = self._node, self._node.facts.control
        now_s = asyncio.get_running_loop().time()
        # Unchanged revocations are also sent again, because the server may have lost them.
        if control.revoked == self._sent and now_s < self._sent_at_s + RETRY_LATER_S:
            return
        reply = await send_revocations(node.transport, split_address(control.relay[0])[1], control.revoked)
        self._sent = control.revoked
        self._sent_at_s = now_s
        needs_public = control.admits_strangers or node.membership.has_public_peers
        if needs_public and not (reply.admits_public or self._has_warned_of_public):
            self._has_warned_of_public = True
            node.events.warn(
                "relay_refuses_public", "The relay refuses public invitations; to allow them, start it with --public"
            )
