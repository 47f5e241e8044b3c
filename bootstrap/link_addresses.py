"""Chooses the addresses that invitation links contain, and stores them for `llm-node invite`."""

import contextlib
import json

from bootstrap.controls import Controls
from node.status.status_node import StatusNode
from node.storage.home import (
    read_list,
)
from node.storage.layout import RunFile
from protocol.helpers.state_files import write_state
from protocol.libp2p.addresses import PUBLIC_RELAYS, is_behind_router, is_public, is_relayed, one_per_ip_version
from protocol.run.invitation_link import MAX_ADDRESSES
from protocol.wire.transport import Transport

NUM_DIRECT_ADDRESSES = 2
"""Addresses of this node in an invitation link, besides those through relays."""


async def link_addresses(transport: Transport) -> list[str]:
    """This node's addresses for an invitation link."""
    return _for_links(await transport.addresses())


def _for_links(own: list[str]) -> list[str]:
    """Private addresses are for friends in the same network. They are left out if there is a public IPv4 address, because
    they make volunteers dial private addresses in records, too."""
    direct = [address for address in own if not is_relayed(address)]
    usable = direct if is_behind_router(direct) else [address for address in direct if is_public(address)] or direct
    relayed = [address for address in own if is_relayed(address) and is_public(address)]
    return [
        *list(dict.fromkeys([*one_per_ip_version(usable), *usable]))[:NUM_DIRECT_ADDRESSES],
        *relayed[:1],
        *(address for address in own if address.startswith(PUBLIC_RELAYS)),
    ]


def _is_on_internet(address: str) -> bool:
    return is_public(address) or address.startswith(PUBLIC_RELAYS)


async def store_link_addresses(node: StatusNode, controls: Controls) -> None:
    """Store addresses for new invitation links: this node's, then those of trusted peers, for when this node is offline."""
    addresses = await link_addresses(node.transport)
    is_on_internet = any(map(_is_on_internet, addresses))
    records = node.directory.peers
    for peer in sorted({record.machine for record in node.directory.trusted_trainers.values()} & records.keys()):
        usable = await node.transport.learn(peer, records[peer].addresses)
        addresses += [address for address in usable if _is_on_internet(address) == is_on_internet][:1]
    relays = await node.transport.public_relays()
    for name, content in {RunFile.LINK_ADDRESSES: addresses[:MAX_ADDRESSES], RunFile.LINK_RELAYS: relays}.items():
        if content != read_list(controls.folder / name):
            with contextlib.suppress(OSError):  # `llm-node invite` then uses the earlier ones
                write_state(controls.folder / name, json.dumps(content).encode(), is_cache=True)
