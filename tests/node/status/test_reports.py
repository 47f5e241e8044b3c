"""What the status says about invitations and divergence, from the reports of trusted peers."""

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from node.status.document import StatusDocument
from node.status.store import StatusStore
from node.swarm.progress import NUM_ROUNDS, PartnerCounts
from protocol.identity import PeerId
from protocol.run.control import Control
from protocol.run.records import MAX_INVITATION_NOTES, InvitationNote, TrainerRecord
from tests.node.status.samples import NOW_S, document_of, manifest, note, peer_id, record, status_of, texts
from tests.protocol.samples import ticket

FORUM = ticket("forum", kind="public", run=manifest().run_id)
KEY = FORUM.invitation.key[-8:]
PUBLIC = {number: record(number, certificate=FORUM.certify(peer_id(number))) for number in range(10, 18)}
SILENT = {"outcome": "timeout", "is_silent": True}
NO_WAITS = {"broken": 0, "silent": 0}


def counted(outcomes: Callable[[int], Sequence[tuple[int, str]]], num_rounds: int) -> list[InvitationNote]:
    """A peer's report after rounds with these partners and outcomes."""
    counts = PartnerCounts()
    for round in range(num_rounds):
        notes = [
            note(round, partner).model_copy(update=SILENT if outcome == "silent" else {"outcome": outcome})
            for partner, outcome in outcomes(round)
        ]
        counts.count_round(notes, {PeerId(peer.peer): peer for peer in PUBLIC.values()})
    return counts.notes


def status_after(outcomes: Callable[[int], Sequence[tuple[int, str]]], num_rounds: int = 40) -> StatusDocument:
    return document_of(record(1, invitations=counted(outcomes, num_rounds)), *PUBLIC.values())


def test_the_reports_of_trusted_peers_are_added_up() -> None:
    notes = counted(lambda _: [(10, "averaged"), (11, "clipped"), (12, "refused"), (13, "timeout")], 3)
    (forum,) = document_of(record(1, invitations=notes), record(2, invitations=notes), PUBLIC[10]).invitations
    assert (forum.name, forum.used, forum.refused, forum.waited) == ("forum", 12, 6, 6)


@pytest.mark.parametrize("outcome", ["refused", "silent"])
def test_a_harmful_invitation_is_named_with_the_command_that_revokes_it(outcome: str) -> None:
    (notice,) = texts(status_after(lambda _: [(10, outcome), (11, outcome)]).notices)
    assert notice.startswith("Invitation forum harms the run")
    assert f"`llm-node revoke {KEY}`" in notice


@pytest.mark.parametrize(
    "outcomes",
    [
        lambda _: [(10, "an outcome of a later version")],
        lambda _: [(10, "timeout"), (11, "lost")],
        lambda round: [(10, "silent"), (11, "silent" if round != 3 else "timeout")],
        lambda round: [(10, "averaged"), (11, "refused" if round % 2 else "averaged")],
        lambda round: [(10, "refused")] * (round < 5),
    ],
    ids=["unknown outcome", "slow connections", "late answers", "mostly used", "few refusals"],
)
@pytest.mark.parametrize("num_rounds", [5, 200])
def test_honest_peers_cause_no_warning(outcomes: Callable[[int], Sequence[tuple[int, str]]], num_rounds: int) -> None:
    assert not status_after(outcomes, num_rounds).notices


def test_only_recent_rounds_count() -> None:
    assert status_after(lambda round: [(10, "averaged" if round < 500 else "refused")], 500 + NUM_ROUNDS).notices
    assert not status_after(lambda round: [(10, "refused")] * (round < 50), 50 + NUM_ROUNDS).invitations


def test_public_peers_can_neither_accuse_nor_defend_an_invitation() -> None:
    friends = InvitationNote(key=ticket().invitation.key[-8:], used=0, refused=999, **NO_WAITS)
    praise = InvitationNote(key=KEY, used=999, refused=0, **NO_WAITS)
    liars = [peer.model_copy(update={"invitations": [friends, praise]}) for peer in PUBLIC.values()]
    (forum,) = document_of(record(1, invitations=counted(lambda _: [(10, "refused")], 20)), *liars).invitations
    assert (forum.used, forum.is_harmful) == (0, True)


def test_a_peer_accuses_neither_its_own_invitation_nor_any_after_it_has_diverged() -> None:
    own = InvitationNote(key=ticket().invitation.key[-8:], used=0, refused=99, **NO_WAITS)
    diverged = record(2, has_diverged=True, invitations=counted(lambda _: [(10, "refused")], 20))
    document = document_of(record(1, invitations=[own]), diverged, PUBLIC[10])
    assert [invitation.is_harmful for invitation in document.invitations] == [False, False]


def test_a_report_is_limited_and_prefers_public_invitations() -> None:
    partners = [record(n, certificate=ticket(f"friend {n}").certify(peer_id(n))) for n in range(20, 60)]
    counts = PartnerCounts()
    notes = [note(0, number) for number in [*range(20, 60), *range(20, 60), 10]]
    counts.count_round(notes, {PeerId(partner.peer): partner for partner in [*partners, PUBLIC[10]]})
    assert (len(counts.notes), counts.notes[0].key) == (MAX_INVITATION_NOTES, KEY)


def diverged(number: int, **fields: Any) -> TrainerRecord:
    return record(number, has_diverged=True, heldout_loss=53.0, heldout_round=8, **fields)


def test_a_run_has_diverged_if_most_trusted_peers_say_so() -> None:
    gone = record(4, round=2, heldout_loss=6.9, heldout_round=2, state="leaving")
    document = document_of(diverged(1), record(2, state="joining"), gone)
    assert (document.swarm.has_diverged, document.swarm.heldout_loss) == (True, 53.0)
    assert document.notices[0].text.startswith("The run has diverged")
    one_of_two = document_of(diverged(1), record(2, heldout_loss=3.0, heldout_round=8))
    assert not one_of_two.notices
    assert one_of_two.warnings == ["peer-1 reports that its training has diverged."]
    assert not document_of(diverged(10, certificate=PUBLIC[10].certificate)).notices


def test_a_rollback_and_a_revocation_end_their_notices() -> None:
    initial = Control.initial(manifest())
    cases: list[tuple[TrainerRecord, dict[str, Any]]] = [
        (diverged(1), {"num_rollbacks": 1}),
        (record(1, invitations=counted(lambda _: [(10, "refused")], 20)), {"revoked": [FORUM.invitation.key]}),
    ]
    for report, change in cases:
        with StatusStore(":memory:") as store:
            store.observe([report, PUBLIC[10]], now_s=NOW_S)
            assert status_of(store).notices
            control = initial.model_copy(update=change)
            assert not status_of(store, control=control).notices
