"""Tells the organiser whether friends can reach the bootstrap node, and how. If they cannot, it names the remedies."""

from node.swarm.swarm_node import SwarmNode
from protocol.libp2p.addresses import PUBLIC_RELAYS, is_public, is_relayed
from protocol.wire.transport import Way

_WORKS: dict[Way, str] = {
    "local": "No other machine can join, because --listen has only loopback addresses.",
    "direct": "Friends can reach this machine directly, at {host} port {port}. If a firewall blocks that port, "
    "add --public-relays.",
    "relay": "Friends can reach this machine through a relay of this run.",
    "hole": "Friends can reach this machine, although it has no open port: public relays introduce them, and they then "
    "connect directly. That fails only if a friend's router gives each connection a random port.",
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
        if any(map(is_public, direct)):
            text += "\nFriends with IPv6 may get through anyway, unless the router's firewall blocks them."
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
        cause = "it has no open port, and no public relay answers"
        easiest = ["Check the internet connection. A firewall must allow outgoing TCP connections to any port."]
    else:
        cause = "it has no open port, and public relays are turned off"
        easiest = ["Leave out --no-public-relays."]
    remedies = [
        *easiest,
        "Put all machines into one VPN, such as Tailscale.",
        f"Forward TCP port {port} to this machine in the router, and add --announce /ip4/PUBLIC_IP/tcp/{port}.",
        f"Start a relay on a small server (docs/network.md), and add the option that it prints: {relay_command(organiser)}",
    ]
    numbered = (f"  {number}. {remedy}" for number, remedy in enumerate(remedies, 1))
    return "\n".join(
        [f"Friends in other networks cannot reach this machine, because {cause}. Remedies, easiest first:", *numbered]
    )


def relay_command(organiser: str) -> str:
    """The command that starts a relay server for this organiser. It is for another machine, so print it without backticks."""
    return f"llm-node relay --organiser {organiser}"
