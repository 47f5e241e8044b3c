"""Which certificates make a peer a member of a run."""

import contextlib
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.discovery.buckets import Bucket
from protocol.discovery.directory import Directory, validate_entry
from protocol.errors import ProtocolError
from protocol.identity import PeerId
from protocol.run.control import Control, pack_control
from protocol.run.invitations import ALL_RUNS, Certificate, Ticket
from protocol.run.manifest import Manifest
from protocol.run.membership import Membership
from protocol.run.records import RECORD_TYPES, pack_record
from protocol.run.run_facts import RunFacts
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.messages import decode_message, encode_message
from tests.protocol.samples import (
    ORGANISER,
    RUN,
    as_role,
    certificate,
    damaged,
    fuzz,
    identity,
    in_stages,
    manifest,
    record,
    ticket,
    virtual,
)

MANIFEST = manifest(ORGANISER)
PEER = identity(1).peer_id
PUBLIC = ticket("forum", kind="public", run=MANIFEST.run_id)
STAGED = in_stages(MANIFEST, 2)
MACHINE = identity(2)
DELEGATED = certificate(MACHINE.peer_id).delegate(MACHINE, to=identity(1))
"""The certificate of PEER as a stage peer."""


def new_membership() -> Membership:
    return Membership(RunFacts(MANIFEST), unix_time=lambda: 1000.0)


def control(number: int, **fields: Any) -> bytes:
    return pack_control(Control(run=MANIFEST.run_id, number=number, **fields), ORGANISER)


def altered(**changes: Any) -> Certificate:
    invitation = PUBLIC.invitation.model_copy(update=changes)
    return PUBLIC.certify(PEER).model_copy(update={"invitation": invitation})


@fuzz
@given(st.binary() | damaged(encode_message(certificate(PEER))))
def test_any_bytes_give_the_true_certificate_or_a_protocol_error(data: bytes) -> None:
    with contextlib.suppress(ProtocolError):
        found = decode_message(data, Certificate)
        new_membership().admit(PEER, found)
        assert found == certificate(PEER)


@pytest.mark.parametrize(
    ("presented", "reason"),
    [
        (None, "needs an invitation"),
        (certificate(identity(2).peer_id), "not from the organiser"),
        (Ticket.issue(identity(2), run=RUN, kind="trusted").certify(PEER), "not from the organiser"),
        (altered(kind="trusted"), "not from the organiser"),
        (altered(run=None), "must upgrade"),
        (altered(run=ALL_RUNS), "not from the organiser"),
        (altered(expires_at_s=10**10), "not from the organiser"),
        (ticket("forum", kind="public", run=RUN).certify(PEER), "for another run"),
        (Ticket.issue(ORGANISER, run=RUN, kind="trusted").certify(PEER), "for another run"),
        (Ticket.issue(ORGANISER, run=MANIFEST.run_id, kind="trusted", expires_at_s=999).certify(PEER), "has expired"),
    ],
)
def test_an_invalid_certificate_is_refused_with_the_reason(presented: Certificate | None, reason: str) -> None:
    membership = new_membership()
    with pytest.raises(ProtocolError, match=reason):
        membership.admit(PEER, presented)
    assert membership.member(PEER) is None


def test_an_older_control_record_does_not_undo_a_revocation() -> None:
    membership = new_membership()
    membership.admit(PEER, certificate(PEER))
    assert membership.trusted_peers() == [ORGANISER.peer_id, PEER]
    assert membership.facts.update(control(2, revoked=[PEER]))
    assert not membership.facts.update(control(1))
    assert membership.member(PEER) is None
    assert membership.trusted_peers() == [ORGANISER.peer_id]


def test_a_stage_peer_is_a_member_of_a_run_with_stages_until_its_machine_is_revoked() -> None:
    assert "another run" in new_membership().problem(PEER, DELEGATED)
    membership = Membership(RunFacts(STAGED), unix_time=lambda: 1000.0)
    assert membership.admit(PEER, DELEGATED).is_trusted
    assert membership.machine_of(PEER) == MACHINE.peer_id
    assert membership.trusted_peers() == [ORGANISER.peer_id], "it is not a node of the DHT"
    revocation = Control(run=STAGED.run_id, number=1, revoked=[MACHINE.peer_id])
    assert membership.facts.update(pack_control(revocation, ORGANISER))
    assert membership.member(PEER) is None


def with_delegation(**changes: bytes) -> Certificate:
    assert DELEGATED.delegation is not None
    return DELEGATED.model_copy(update={"delegation": DELEGATED.delegation.model_copy(update=changes)})


@pytest.mark.parametrize(
    ("peer", "presented"),
    [
        (PEER, with_delegation(signature=identity(1).sign("delegation", PEER.encode()))),
        (PEER, with_delegation(consent=MACHINE.sign("consent", MACHINE.peer_id.encode()))),
        (PEER, certificate(MACHINE.peer_id).delegate(identity(3), to=identity(1))),
        (identity(3).peer_id, DELEGATED.delegate(identity(1), to=identity(3))),
        (ORGANISER.peer_id, DELEGATED),
    ],
    ids=["not signed by the machine", "no consent", "machine not invited", "passed on", "claims the bootstrap node"],
)
def test_a_forged_delegation_is_refused(peer: PeerId, presented: Certificate) -> None:
    membership = Membership(RunFacts(STAGED), unix_time=lambda: 1000.0)
    with pytest.raises(ProtocolError, match="not from the organiser"):
        membership.admit(peer, presented)
    assert membership.machine_of(peer) == peer


def test_the_peers_of_one_invitation_displace_only_each_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.helpers.bounded_table.MAX_REMEMBERED_PEERS", 4)
    membership = new_membership()
    membership.admit(PEER, certificate(PEER))
    sybils = [identity(number).peer_id for number in range(10, 20)]
    for peer in sybils:
        assert not membership.admit(peer, PUBLIC.certify(peer)).is_trusted
    assert [peer for peer in [PEER, *sybils] if membership.member(peer)] == [PEER, *sybils[-3:]]


@pytest.mark.parametrize(("run", "accepted"), [(MANIFEST, {"trainer"}), (STAGED, {"machine", "stage"})])
@pytest.mark.parametrize("role", sorted(RECORD_TYPES.keys() - {"census"}))
@virtual
async def test_an_invited_peer_can_have_only_the_roles_of_its_run(run: Manifest, accepted: set[str], role: str) -> None:
    network = MemoryNetwork()
    peer = identity(1)
    async with MemoryTransport(network, ORGANISER.peer_id, validator=validate_entry) as transport:
        claim = record(peer, run=run.run_id, certificate=ticket().certify(peer.peer_id), sent_at_s=network.now_s())
        key = Bucket(0, 0).key(run.run_id)
        changes = {"stage": 0} if role == "stage" else {}
        value = pack_record(as_role(RECORD_TYPES[role], claim, **changes), peer)
        assert await transport.dht.store(key, peer.peer_id, value, ttl_s=60.0)
        membership = Membership(RunFacts(run), unix_time=network.now_s)
        directory = Directory(dht=transport.dht, identity=ORGANISER, run=run.run_id, membership=membership)
        assert (peer.peer_id in await directory.refresh()) == (role in accepted)


@virtual
async def test_the_last_record_of_a_revoked_peer_is_ignored_without_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    network = MemoryNetwork()
    peer = identity(1)
    async with MemoryTransport(network, ORGANISER.peer_id, validator=validate_entry) as transport:
        last = record(peer, run=MANIFEST.run_id, certificate=ticket().certify(peer.peer_id), sent_at_s=network.now_s())
        key = Bucket(0, 0).key(MANIFEST.run_id)
        assert await transport.dht.store(key, peer.peer_id, pack_record(last, peer), ttl_s=60.0)
        membership = Membership(RunFacts(MANIFEST), unix_time=network.now_s)
        directory = Directory(dht=transport.dht, identity=ORGANISER, run=MANIFEST.run_id, membership=membership)
        assert peer.peer_id in await directory.refresh()
        membership.facts.update(control(1, revoked=[peer.peer_id]))
        assert not await directory.refresh()
    assert not caplog.records
