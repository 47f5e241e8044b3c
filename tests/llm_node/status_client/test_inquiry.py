"""Which nodes `llm-node status` asks, and in whose name."""

from pathlib import Path

import pytest

from llm_node.status_client.inquiry import inquiry_of
from node.storage.home import Home, keep_certificate, keep_local_addresses
from protocol.errors import UserError
from protocol.identity import Identity, hold_identity
from protocol.run.invitation_link import InvitationLink
from tests.node.homes import remember
from tests.protocol.other_versions import SIGNED
from tests.protocol.samples import ORGANISER, ticket

LOCAL, VIA, CACHED = (f"/ip4/192.0.2.{number}/tcp/4001/p2p/{ORGANISER.peer_id}" for number in (1, 2, 3))


def test_a_link_needs_no_home_and_creates_none(tmp_path: Path) -> None:
    home = Home(tmp_path / "missing")
    link = InvitationLink(run=SIGNED.manifest.run_id, addresses=[VIA], ticket=ticket())
    inquiry = inquiry_of(link, [VIA], home=home, run=None)
    assert inquiry.certificate == ticket().certify(inquiry.member.peer_id)
    assert inquiry_of(None, [VIA], home=home, run=None).certificate is None
    with pytest.raises(UserError, match="--peer LINK"):
        inquiry_of(None, [], home=home, run=None)
    assert not home.root.exists()


def test_a_home_gives_its_key_and_asks_its_own_node_first_while_that_runs(tmp_path: Path) -> None:
    home = Home.at(tmp_path)
    own = Identity.load_or_create(home.identity).peer_id
    folder = remember(home, SIGNED, (VIA,), CACHED)
    keep_certificate(folder, ticket().certify(own))
    keep_local_addresses(folder, [LOCAL])
    assert inquiry_of(None, [], home=home, run=None).addresses == [VIA, CACHED]
    with hold_identity(home.identity):
        assert inquiry_of(None, [], home=home, run=None).addresses == [LOCAL, VIA, CACHED]
    inquiry = inquiry_of(None, [CACHED], home=home, run=None)
    assert (inquiry.addresses, inquiry.member.peer_id, inquiry.certificate) == ([CACHED], own, ticket().certify(own))
    with pytest.raises(UserError, match="no run 'other'"):
        inquiry_of(None, [CACHED], home=home, run="other")


def test_the_own_node_is_never_called_through_public_relays(tmp_path: Path) -> None:
    home = Home.at(tmp_path)
    own, other = (
        f"/p2p-circuit/p2p/{identity.peer_id}" for identity in (Identity.load_or_create(home.identity), ORGANISER)
    )
    remember(home, SIGNED, (own, other))
    assert inquiry_of(None, [], home=home, run=None).addresses == [other]
