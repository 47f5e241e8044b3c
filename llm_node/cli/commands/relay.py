"""`llm-node relay`: runs a relay server (protocol/libp2p/relay_server.py).

This command must work with only the packages in relay-requirements.txt.
"""

import asyncio
import signal
import sys
from typing import TYPE_CHECKING, Annotated

import typer

from llm_node.cli.hosting import NODE_PORT
from llm_node.cli.options import AnnounceOption, HomeOption, ListenOption, network_options
from llm_node.cli.output import say
from protocol.errors import UserError
from protocol.identity import Identity, PeerId, hold_identity, is_peer_id
from protocol.libp2p.addresses import is_public, one_per_ip_version

if TYPE_CHECKING:
    from protocol.wire.transport import Transport


def relay(
    organiser: Annotated[
        list[str],
        typer.Option(
            "--organiser",
            metavar="PEER_ID",
            help="Serve the runs of this organiser, whose `llm-node identity show` prints the id; may be repeated.",
        ),
    ],
    public: Annotated[
        bool,
        typer.Option(
            "--public",
            help="Also serve peers with public invitations. Anyone who has such a link can then use up this server's traffic.",
        ),
    ] = False,
    listen: ListenOption = None,
    announce: AnnounceOption = None,
    home: HomeOption = None,
) -> None:
    """Connect the peers of a run in which no machine has an open port. Run this on a small server with TCP port 4001 open.

    The relay needs no invitation and no PyTorch, and cannot read the data or the weights (docs/guides/network.md).
    """
    organisers = organiser_ids(organiser)
    addresses = network_options(None, listen, announce, port=NODE_PORT)
    from protocol.libp2p.without_torch import keep_torch_out

    keep_torch_out()
    import uvloop

    from node.storage.home import Home
    from node.storage.layout import HomeFile
    from protocol.helpers.steady_clock import unix_time
    from protocol.libp2p.process import DaemonConfig
    from protocol.libp2p.relay_server import relay_server
    from protocol.run.relay_users import RelayUsers

    place = Home.at(Home.at(home, any_format=True).root / HomeFile.RELAY)  # the home's own key may be that of a member
    config = DaemonConfig(relay_service=True, port_mapping=False, saves_memory=True, **addresses)
    with hold_identity(place.identity):
        users = RelayUsers(
            organisers,
            admits_public=public,
            file=place.root / HomeFile.RELAY_REVOCATIONS,
            unix_time=unix_time,
        )
        uvloop.run(_serve(relay_server(Identity.load_or_create(place.identity), config, users)))


def organiser_ids(texts: list[str]) -> list[PeerId]:
    """The checked values of `--organiser`."""
    for text in texts:
        if not is_peer_id(text):
            raise UserError(f"{text[:60]!a} is not a peer id; the organiser gets it with: llm-node identity show")
    return [PeerId(text) for text in texts]


async def _serve(server: Transport) -> None:
    stopped = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    async with server:
        say(*address_lines(await server.addresses()))
        sys.stdout.flush()
        await stopped.wait()


def address_lines(addresses: list[str]) -> list[str]:
    """What the relay prints when it has started."""
    public = [address for address in addresses if is_public(address)]
    ipv4 = [address for address in addresses if not address.startswith(("/ip6/", "/dns6/"))]
    options = " ".join(f"--relay {address}" for address in one_per_ip_version(public or addresses))
    lines = ["The relay is running. The organiser adds this to the train or bootstrap command:", f"  {options}"]
    if ipv4 and not any(map(is_public, ipv4)):
        port = ipv4[0].split("/")[4]
        lines.append(
            "This machine knows no public IPv4 address of its own. If your provider shows one, start the relay again "
            f"with it: --announce /ip4/ADDRESS/tcp/{port}"
        )
    return lines
