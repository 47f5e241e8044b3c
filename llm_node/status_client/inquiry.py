"""Chooses the nodes that `llm-node status` asks, and the member in whose name it asks."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from node.storage.home import Home, load_run, read_certificate, read_list
from node.storage.layout import RunFile
from protocol.errors import UserError
from protocol.identity import Identity, is_identity_held
from protocol.libp2p.addresses import PUBLIC_RELAYS
from protocol.run.invitation_link import InvitationLink
from protocol.run.invitations import Certificate, Ticket


@dataclass(frozen=True, slots=True, kw_only=True)
class Inquiry:
    """The addresses to try in order, and the key and certificate that vouch for the client.

    Attributes:
        ticket: that of the invitation link. Only it can certify the client's own key, which the run's relays demand.
        public_relays: whether they may be used to reach a node without an open port.
        link_relays: see `DaemonConfig`, also for `public_nodes_file`.
    """

    addresses: list[str]
    member: Identity
    certificate: Certificate | None = None
    ticket: Ticket | None = None
    public_relays: bool = True
    link_relays: Sequence[str] = ()
    public_nodes_file: Path | None = None


def inquiry_of(
    link: InvitationLink | None, addresses: list[str], *, home: Home, run: str | None, public_relays: bool = True
) -> Inquiry:
    """Ask with the invitation link if there is one, and otherwise as the member that owns the home.

    Args:
        addresses: those on the command line, including the link's. Without any, the home's run supplies them.
        run: see `load_run`.

    Raises:
        UserError: there are no addresses, and the home has no such run.
    """
    temporary = Identity.generate()
    stranger = Inquiry(
        addresses=addresses,
        member=temporary,
        public_relays=public_relays,
        link_relays=link.relays if link else (),
        public_nodes_file=home.public_nodes,
    )
    if link is not None:
        return replace(stranger, certificate=link.ticket.certify(temporary.peer_id), ticket=link.ticket)
    if not addresses and not home.runs():
        raise UserError(f"{home.root} holds no run; name one with --peer LINK, or choose another --home")
    try:
        _, folder = load_run(home, run)
        member = Identity.load(home.identity)
    except UserError:
        if addresses and run is None:
            return stranger  # enough for an open run
        raise
    files = [
        *([RunFile.LOCAL_ADDRESSES] if is_identity_held(home.identity) else []),
        RunFile.LINK_ADDRESSES,
        RunFile.VIA,
        RunFile.PEERS,
    ]
    own_call = f"{PUBLIC_RELAYS}/p2p/{member.peer_id}"  # a node on this machine needs no third party
    known = [address for name in files for address in read_list(folder / name) if address != own_call]
    return replace(stranger, addresses=addresses or known, member=member, certificate=read_certificate(folder))
