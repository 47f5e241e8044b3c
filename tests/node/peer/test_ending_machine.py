"""The state machine of the ending, without a swarm."""

import math
import random
from dataclasses import replace
from typing import Any

import pytest

from node.peer.ending_facts import EndingFacts
from node.peer.ending_machine import (
    TRANSITIONS,
    EndingAction,
    EndingState,
    EndingStep,
    advance,
    begin,
    publisher,
)
from protocol.run.invitations import OWN_NAME
from protocol.run.records import BootstrapRecord, EndNote, SnapshotRef
from protocol.run.sizes import deadlines_of
from protocol.wire.slots import Member
from tests.protocol.samples import ORGANISER, as_role, identity, manifest, record, ticket

Changes = dict[str, Any]
MANIFEST = manifest()
TURN_S = deadlines_of(MANIFEST).turn_s
FINISHED = EndNote(is_finished=True)
OWN = SnapshotRef(round=9, root="aa" * 32, end=FINISHED)
OTHER = SnapshotRef(round=9, root="bb" * 32, end=FINISHED)
FACTS = EndingFacts(
    now_s=0.0,
    manifest=MANIFEST,
    round=9,
    is_over=True,
    was_over=True,
    has_finished_model=False,
    has_ended=False,
    approved=None,
    peer=identity(0).peer_id,
    member=Member(invitation="own", is_trusted=True),
    is_finished=True,
    result=None,
    reported_loss=3.0,
    num_slices=1,
    rounds_done=9,
    has_trained=True,
    has_diverged=False,
    has_whole_model=True,
    is_organisers_peer=False,
    num_full_averages=0,
    control_number=0,
    has_won=False,
    was_finished=False,
    is_complete=True,
    has_buckets=False,
    progress_at_s=-math.inf,
    bootstrap=as_role(BootstrapRecord, record(ORGANISER)),
    patience_s=0.0,
    trainers={},
    finishers={},
    verified=frozenset(),
    results=[],
    offered=frozenset({OTHER.root}),
    refused=frozenset(),
    beaten=frozenset(),
)
"""A trusted peer with finished weights, alone with the bootstrap node."""


def others(*numbers: int, is_public: bool = False, invited_as: str = "friends", **fields: Any) -> Changes:
    """Trainers with a lower loss than this peer, in the order of their numbers."""
    invitation = ticket("all", kind="public") if is_public else ticket(invited_as)
    records = {
        own.peer_id: record(own, certificate=invitation.certify(own.peer_id), heldout_loss=number / 10, **fields)
        for number, own in zip(numbers, map(identity, numbers), strict=True)
    }
    results = [fields["result"]] if "result" in fields and not is_public else []
    return {"trainers": records, "finishers": records, "results": results}


UNFINISHED: Changes = {"is_finished": False}
LATE: Changes = {"now_s": TURN_S}
BUCKETS: Changes = {"has_buckets": True}
PROGRESS: Changes = {"now_s": 3 * TURN_S, "progress_at_s": 3 * TURN_S - 1}
NO_AVERAGING: Changes = {"manifest": manifest(sync={"partners": 0})}
PUBLIC: Changes = {"member": Member(invitation="own", is_trusted=False)}
PUBLISHED: Changes = {"result": OWN}
APPROVED: Changes = PUBLISHED | {"approved": OWN, "has_ended": True}
REJECTED: Changes = PUBLISHED | {"bootstrap": as_role(BootstrapRecord, record(ORGANISER), rejected=[OWN.root])}
ENDED_WITH_OTHER: Changes = REJECTED | {"approved": OTHER, "has_ended": True}
LATE_STAGE: Changes = PUBLISHED | {"approved": OTHER, "has_ended": True, "was_finished": True, "has_whole_model": False}
NEWER_CONTROL: Changes = {
    "bootstrap": as_role(BootstrapRecord, record(ORGANISER), rejected=[OWN.root], control_number=1)
}

CASES: list[tuple[str, Changes, str, str]] = [
    ("MIXING", {}, "", "STOPPED_EARLY"),
    ("MIXING", others(1, result=OTHER), "", "STOPPED_EARLY"),
    ("MIXING", others(1), "RESTART_MIXING SLEEP", "MIXING"),
    ("MIXING", others(1, is_done=True), "SLEEP", "MIXING"),
    ("MIXING", others(1, is_done=True) | {"rounds_done": 10}, "WIND_DOWN", "STOPPED_EARLY"),
    ("STOPPED_EARLY", {}, "END_TRAINING", "READY"),
    ("STOPPED_EARLY", others(1), "", "DONE"),
    ("STOPPED_EARLY", {"has_trained": False}, "", "DONE"),
    ("LAST_ROUND_DONE", others(1), "FINALIZE", "READY"),
    ("LAST_ROUND_DONE", UNFINISHED | others(1), "END_TRAINING BEGIN_AVERAGING", "AVERAGING"),
    ("LAST_ROUND_DONE", UNFINISHED | others(1, is_public=True), "END_TRAINING FINALIZE", "READY"),
    ("LAST_ROUND_DONE", UNFINISHED | others(1) | {"has_finished_model": True}, "END_TRAINING FINALIZE", "READY"),
    ("AVERAGING", others(1), "EXCHANGE", "AVERAGING"),
    ("AVERAGING", others(1) | {"num_full_averages": 1}, "FINALIZE", "READY"),
    ("AVERAGING", others(1, 2) | {"num_full_averages": 1}, "EXCHANGE", "AVERAGING"),
    ("AVERAGING", others(1) | LATE, "FINALIZE", "READY"),
    ("AVERAGING", others(1, end=FINISHED), "FINALIZE", "READY"),
    ("AVERAGING", others(1, 2) | {"round": 6}, "EXCHANGE", "AVERAGING"),
    ("AVERAGING", others(1, 2) | {"round": 5}, "FINALIZE", "READY"),
    ("AVERAGING", others(1, 2) | {"round": 5, "is_complete": False}, "EXCHANGE", "AVERAGING"),
    ("AVERAGING", PUBLIC | others(1, is_public=True) | {"has_finished_model": True}, "FINALIZE", "READY"),
    ("READY", {}, "HEARTBEAT", "CHOOSING"),
    ("READY", NO_AVERAGING, "", "DONE"),
    ("READY", NO_AVERAGING | {"has_whole_model": False}, "HEARTBEAT", "CHOOSING"),
    ("CHOOSING", {"is_over": False}, "", "LEAVING"),
    ("CHOOSING", {}, "PUBLISH", "WAITING"),
    ("CHOOSING", others(1), "", "WAITING"),
    ("CHOOSING", others(1) | {"has_won": True}, "PUBLISH", "WAITING"),
    ("CHOOSING", others(1) | {"was_finished": True}, "PUBLISH", "WAITING"),
    ("CHOOSING", others(1, result=OTHER) | {"was_finished": True}, "COMPARE", "WAITING"),
    ("CHOOSING", LATE | {"approved": OTHER, "has_ended": True}, "COMPARE", "WAITING"),
    ("CHOOSING", others(1, ending="waiting"), "PUBLISH", "WAITING"),
    ("CHOOSING", BUCKETS, "SURVEY", "CHOOSING"),
    ("CHOOSING", BUCKETS | others(1), "", "WAITING"),
    ("CHOOSING", others(1) | {"is_organisers_peer": True}, "", "WAITING"),
    ("CHOOSING", others(1) | {"is_organisers_peer": True, "reported_loss": 0.105}, "PUBLISH", "WAITING"),
    ("CHOOSING", others(1, invited_as=OWN_NAME) | {"reported_loss": 0.095}, "", "WAITING"),
    ("CHOOSING", others(1, invited_as=OWN_NAME, heldout_round=9) | {"reported_loss": 0.05}, "PUBLISH", "WAITING"),
    ("CHOOSING", others(1, invited_as=OWN_NAME, heldout_round=7) | {"reported_loss": 0.05}, "", "WAITING"),
    (
        "CHOOSING",
        others(1, invited_as=OWN_NAME, heldout_round=7, end=FINISHED) | {"reported_loss": 0.05},
        "PUBLISH",
        "WAITING",
    ),
    ("CHOOSING", others(1, result=OTHER), "COMPARE", "WAITING"),
    ("CHOOSING", others(1, is_public=True, result=OTHER), "PUBLISH", "WAITING"),
    ("CHOOSING", UNFINISHED, "", "LEAVING"),
    ("CHOOSING", UNFINISHED | PUBLIC, "", "WAITING"),
    ("CHOOSING", PUBLIC | {"is_over": False, "was_over": False}, "", "LEAVING"),
    ("WAITING", PUBLISHED, "BEGIN_SUBMISSION POLL", "SUBMITTING"),
    ("WAITING", others(1), "POLL", "CHOOSING"),
    ("WAITING", others(1) | LATE, "SKIP_PUBLISHER POLL", "CHOOSING"),
    ("WAITING", LATE, "BEGIN_SUBMISSION POLL", "SUBMITTING"),
    ("WAITING", others(1) | PROGRESS, "POLL", "CHOOSING"),
    ("SUBMITTING", BUCKETS, "SURVEY", "SUBMITTING"),
    ("SUBMITTING", PUBLISHED | PROGRESS, "POLL", "SUBMITTING"),
    ("SUBMITTING", APPROVED | PROGRESS, "", "LEAVING"),
    ("SUBMITTING", APPROVED | PROGRESS | BUCKETS, "POLL", "SUBMITTING"),
    ("SUBMITTING", APPROVED | PROGRESS | others(1), "POLL", "SUBMITTING"),
    ("SUBMITTING", APPROVED | PROGRESS | others(1, is_public=True), "POLL", "SUBMITTING"),
    ("SUBMITTING", {}, "PUBLISH POLL", "SUBMITTING"),
    ("SUBMITTING", UNFINISHED, "", "LEAVING"),
    ("SUBMITTING", PUBLISHED, "POLL", "SUBMITTING"),
    ("SUBMITTING", PUBLISHED | {"is_over": False}, "", "LEAVING"),
    ("SUBMITTING", PUBLISHED | {"now_s": 2 * TURN_S}, "", "LEAVING"),
    ("SUBMITTING", PUBLISHED | {"bootstrap": None}, "", "LEAVING"),
    ("SUBMITTING", PUBLISHED | {"bootstrap": None, "has_whole_model": False}, "POLL", "SUBMITTING"),
    ("SUBMITTING", PUBLISHED | {"bootstrap": None, "was_finished": True}, "POLL", "SUBMITTING"),
    ("SUBMITTING", PUBLISHED | {"bootstrap": None, "was_finished": True, "now_s": TURN_S}, "", "LEAVING"),
    ("SUBMITTING", PUBLISHED | {"has_diverged": True}, "", "LEAVING"),
    ("SUBMITTING", APPROVED, "", "LEAVING"),
    ("SUBMITTING", APPROVED | others(1), "POLL", "SUBMITTING"),
    ("SUBMITTING", APPROVED | others(1, is_public=True), "", "LEAVING"),
    ("SUBMITTING", REJECTED, "", "LEAVING"),
    ("SUBMITTING", REJECTED | {"approved": OTHER}, "POLL", "SUBMITTING"),
    ("SUBMITTING", ENDED_WITH_OTHER, "COMPARE POLL", "SUBMITTING"),
    ("SUBMITTING", ENDED_WITH_OTHER | {"offered": frozenset()}, "POLL", "SUBMITTING"),
    ("SUBMITTING", ENDED_WITH_OTHER | {"refused": frozenset({OTHER.root})}, "", "LEAVING"),
    ("SUBMITTING", REJECTED | NEWER_CONTROL, "POLL", "SUBMITTING"),
    ("SUBMITTING", LATE_STAGE, "POLL", "SUBMITTING"),
    ("SUBMITTING", LATE_STAGE | REJECTED, "COMPARE POLL", "SUBMITTING"),
    ("LEAVING", {}, "", "DONE"),
    ("LEAVING", UNFINISHED, "CUT_OFF HEARTBEAT", "DONE"),
]
"""The step, the facts that differ from FACTS, the expected actions, and the expected next step."""


def state_in(step: str) -> EndingState:
    return replace(begin(EndingStep[step], FACTS), exchanges=range(9, 12), leave_at_s=2 * TURN_S)


@pytest.mark.parametrize(("step", "changes", "actions", "next_step"), CASES)
def test_each_transition(step: str, changes: Changes, actions: str, next_step: str) -> None:
    state, performed = advance(state_in(step), replace(FACTS, **changes))
    assert [action.name for action in performed] == actions.split()
    assert state.step.name == next_step


@pytest.mark.parametrize("step", [step for step in EndingStep if step is not EndingStep.DONE])
def test_the_cases_cover_every_row_of_the_table(step: EndingStep) -> None:
    rows = TRANSITIONS[step]
    cases = [replace(FACTS, **changes) for name, changes, _, _ in CASES if name == step.name]
    taken = {[holds(state_in(step.name), facts) for holds, _, _ in rows].index(True) for facts in cases}
    assert taken == set(range(len(rows)))


@pytest.mark.slow_after(3)
@pytest.mark.parametrize("step", EndingStep)
def test_the_end_comes_in_bounded_time_even_if_no_action_has_an_effect(step: EndingStep) -> None:
    """The facts of each case either stay, or alternate at random with those of another. No other script trains on."""
    pause_s = TURN_S / 4
    dice = random.Random(0)
    cases = [replace(FACTS, **changes) for _, changes, _, _ in CASES]
    cases = [facts for facts in cases if facts.are_others_done or step is not EndingStep.MIXING]
    for choices in [[facts] for facts in cases] + [[facts, dice.choice(cases)] for facts in cases]:
        # One turn for the averaging, and one for each peer.
        num_turns = 1 + len({peer for facts in choices for peer in (facts.peer, *facts.trainers)})
        limit_s = num_turns * TURN_S + deadlines_of(MANIFEST).upload_wait_s + 2 * pause_s
        limit_s += max(0.0, *(facts.progress_at_s for facts in choices))
        state = state_in(step.name)
        num_pauses = 0
        for _ in range(100):
            if state.step is not EndingStep.DONE:
                facts = replace(dice.choice(choices), now_s=num_pauses * pause_s, rounds_done=9 + num_pauses)
                state, actions = advance(state, facts)
                num_pauses += not {EndingAction.SLEEP, EndingAction.POLL, EndingAction.EXCHANGE}.isdisjoint(actions)
        assert state.step is EndingStep.DONE
        assert num_pauses * pause_s <= limit_s


@pytest.mark.parametrize(
    ("changes", "later", "next_publisher"),
    [
        pytest.param(others(1, 2, end=FINISHED), {}, 2, id="trusted peers have one turn each"),
        pytest.param(others(1, 2), {}, 0, id="those without final weights share one"),
        pytest.param(PUBLIC | others(1, is_public=True), others(2, is_public=True), 0, id="a new key gets none"),
    ],
)
def test_the_turn_passes_on_if_a_peer_does_not_publish(changes: Changes, later: Changes, next_publisher: int) -> None:
    facts = replace(FACTS, **changes, **LATE)
    assert publisher(state_in("WAITING"), facts) == identity(1).peer_id
    state, _ = advance(state_in("WAITING"), facts)
    assert publisher(state, replace(facts, **later)) == identity(next_publisher).peer_id
    assert state.deadline_s == 2 * TURN_S


def test_the_first_turn_begins_after_a_long_evaluation() -> None:
    state, _ = advance(state_in("READY"), replace(FACTS, now_s=3600.0))
    assert state.deadline_s == 3600.0 + TURN_S


def test_a_straggler_delays_only_the_first_final_exchange_of_the_others() -> None:
    ready, late = others(1, round=9)["trainers"], others(2, round=7)["trainers"]
    facts = replace(FACTS, trainers=ready | late)
    assert facts.candidates(9) == ready | late
    assert facts.candidates(10) == ready
    assert replace(FACTS, trainers=late).candidates(10) == late
