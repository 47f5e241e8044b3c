"""Credentials, with which a member vouches for a temporary key, and the answers to them."""

from typing import Any

import pytest

from protocol.errors import ProtocolError
from protocol.identity import Identity
from protocol.run.control import Control, pack_control, revocations_in
from protocol.run.gate import Gate, sign_credentials
from protocol.run.invitations import ALL_RUNS, Ticket
from protocol.run.membership import Membership
from protocol.run.private_streams import MAX_CREDENTIALS_BYTES, CredentialsAnswer
from protocol.run.records import pack_record
from protocol.run.run_facts import RunFacts
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.messages import decode_message, pack
from protocol.wire.slots import Member
from tests.protocol.samples import ORGANISER, RUN, identity, manifest, record, ticket, virtual

MANIFEST = manifest(ORGANISER)
MEMBER = identity(1)
CALLER, NODE, OTHER = (identity(number).peer_id for number in (2, 3, 4))
PUBLIC = ticket("x" * 32, kind="public", run=MANIFEST.run_id)
NEEDS_INVITATION = "this run needs an invitation"


def control(signer: Identity = ORGANISER, **fields: Any) -> bytes:
    return pack_control(Control.model_validate({"run": MANIFEST.run_id, "number": 1} | fields), signer)


def refusal(credentials: bytes, **fields: Any) -> str:
    """The answer of NODE to CALLER, if the control record has these fields."""
    facts = RunFacts(MANIFEST)
    facts.update(control(**fields))
    gate = Gate(MemoryTransport(MemoryNetwork(), NODE), Membership(facts, unix_time=lambda: 100.0))
    return gate.refusal(credentials, caller=CALLER)


def shown(invited: Ticket | None, member: Identity = MEMBER) -> bytes:
    gate = Gate(MemoryTransport(MemoryNetwork(), CALLER))
    gate.present(member, None if invited is None else invited.certify(member.peer_id))
    return gate.credentials(caller=CALLER, called=NODE)


def test_every_member_and_the_organiser_can_vouch_for_a_temporary_key() -> None:
    assert refusal(shown(ticket())) == refusal(shown(PUBLIC)) == refusal(shown(None, ORGANISER)) == ""
    assert len(shown(PUBLIC)) < MAX_CREDENTIALS_BYTES / 2


def test_credentials_are_valid_only_between_their_two_ends_and_with_the_members_own_certificate() -> None:
    own = ticket().certify(MEMBER.peer_id)
    assert refusal(sign_credentials(MEMBER, own, caller=OTHER, called=NODE)) == NEEDS_INVITATION
    assert refusal(sign_credentials(MEMBER, own, caller=CALLER, called=OTHER)) == NEEDS_INVITATION
    assert "not from the organiser" in refusal(sign_credentials(identity(5), own, caller=CALLER, called=NODE))


def test_a_refusal_has_the_reason() -> None:
    assert refusal(b"") == refusal(b"\xc1") == refusal(shown(None)) == NEEDS_INVITATION
    assert "expired" in refusal(shown(Ticket.issue(ORGANISER, run=ALL_RUNS, kind="trusted", expires_at_s=99)))
    assert "another run" in refusal(shown(ticket(kind="public")))
    assert "revoked" in refusal(shown(PUBLIC), revoked=[PUBLIC.invitation.key])
    assert "excluded" in refusal(shown(PUBLIC), revoked=[MEMBER.peer_id])


def test_an_open_run_needs_no_credentials_until_its_invitation_is_revoked() -> None:
    assert refusal(b"", open_ticket=PUBLIC) == ""
    assert refusal(b"", open_ticket=PUBLIC, revoked=[PUBLIC.invitation.key]) == NEEDS_INVITATION


def test_a_node_without_a_run_refuses_all_callers_and_has_no_credentials() -> None:
    gate = Gate(MemoryTransport(MemoryNetwork(), NODE))
    assert "not joined" in gate.refusal(shown(ticket()), caller=CALLER)
    assert gate.credentials(caller=NODE, called=OTHER) == b""


def test_only_revocations_that_the_organiser_has_signed_for_this_run_count() -> None:
    facts = RunFacts(MANIFEST)
    genuine = revocations_in(control(revoked=[OTHER]))
    assert genuine is not None
    facts.add_revocations(genuine.model_copy(update={"revoked": [CALLER]}))
    facts.add_revocations(revocations_in(control(MEMBER, revoked=[CALLER])))
    facts.add_revocations(revocations_in(control(run=RUN, revoked=[CALLER])))
    facts.add_revocations(genuine)
    facts.update(control())  # an older record must not take it back
    assert facts.revoked == {OTHER}


@pytest.mark.parametrize("text", ["see evil.example", "run `rm`", "\x1b[2J", "a\n"])
def test_a_refusal_can_contain_no_link_and_no_command(text: str) -> None:
    with pytest.raises(ProtocolError):
        decode_message(pack({"refusal": text}), CredentialsAnswer)


def test_a_temporary_key_counts_towards_the_invitation_of_the_member_that_vouches_for_it() -> None:
    gate = Gate(MemoryTransport(MemoryNetwork(), NODE), Membership(RunFacts(MANIFEST), unix_time=lambda: 100.0))
    assert gate.vouching_member(shown(PUBLIC), caller=CALLER) == Member(PUBLIC.invitation.key, is_trusted=False)
    assert gate.vouching_member(shown(PUBLIC), caller=OTHER) is None
    assert gate.member(CALLER) is None


def test_a_node_without_a_run_stores_no_records() -> None:
    assert Gate(MemoryTransport(MemoryNetwork(), NODE)).author_of(pack_record(record(MEMBER), MEMBER)) is None


@virtual
async def test_refused_strangers_take_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.helpers.bounded_table.MAX_REMEMBERED_PEERS", 1)
    gate = Gate(MemoryTransport(MemoryNetwork(), NODE))
    for peer in (CALLER, OTHER):
        gate._refuse(peer)
    assert list(gate._refused_until_s) == [OTHER]
