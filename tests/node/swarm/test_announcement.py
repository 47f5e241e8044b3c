"""The record that a node publishes."""

from collections.abc import Callable
from dataclasses import replace
from itertools import pairwise
from typing import Any

import pytest

from node.swarm.announcement import AnnouncedState
from protocol.identity import RunId
from protocol.run.invitations import Kind
from protocol.run.records import (
    MAX_INVITATION_NOTES,
    MAX_PATHS,
    RECORD_TYPES,
    Credit,
    InvitationNote,
    SnapshotRef,
    TrainerRecord,
    pack_record,
    record_from_json,
    unpack_record,
)
from tests.node.swarm.samples import OWN, announcement, note
from tests.protocol.samples import LARGEST_COMMITMENT, LARGEST_LEDGER, LARGEST_VERDICTS, RUN, of_trainer, ticket


@pytest.mark.parametrize(
    "clock",
    [lambda tick: 1_700_000_000.0, lambda tick: 1_700_000_000.0 - tick, lambda tick: 1_700_000_000.0 + 1e-6 * tick],
    ids=["stopped", "backwards", "slow"],
)
def test_the_sequence_number_always_grows_even_if_the_clock_does_not(clock: Callable[[int], float]) -> None:
    ticks, own = iter(range(1000)), announcement()
    own.unix_time = lambda: clock(next(ticks))
    sequences = [own.record([]).sequence for _ in range(50)]
    assert all(later > earlier for earlier, later in pairwise(sequences))


def test_the_sequence_number_is_higher_after_a_restart() -> None:
    before, after = announcement(), announcement()
    before.unix_time, after.unix_time = lambda: 1.7e9, lambda: 1.7e9 + 1.0
    assert after.record([]).sequence > before.record([]).sequence


def test_bytes_of_a_name_that_are_not_utf_8_are_replaced() -> None:
    assert announcement(name="J\udcfcrgen").record([]).name == "J·rgen"


@pytest.mark.parametrize("address_chars", [160, 256])
@pytest.mark.parametrize("kind", ["trusted", "public"])
def test_a_record_with_every_field_at_its_largest_is_not_too_long(address_chars: int, kind: Kind) -> None:
    own = announcement(name="\N{GRINNING FACE}" * 100)
    own.progress.tokens = 2**62
    own.progress.round = 10**9
    own.progress.count_step(loss=3.3, tokens=2**30, seconds=1e-2, now_s=0.0, gradient_norm=3.3)
    own.progress.count_heldout_loss(3.3, 10**9)
    for _ in range(9):
        own.progress.count_exchange(note("averaged", 10**9))
    own.snapshots = [SnapshotRef(round=10**9, root="f" * 64)] * 5
    counts = dict.fromkeys(("used", "refused", "broken", "silent"), 65_535)
    own.progress.partners.notes = [InvitationNote(key="x" * 8, **counts)] * MAX_INVITATION_NOTES
    if kind == "public":
        own.commitment = LARGEST_COMMITMENT
    else:
        own.ledger = lambda: LARGEST_LEDGER  # type: ignore[method-assign]
    own.certificate = ticket("x" * 32, kind=kind, run=RUN).certify(OWN.peer_id)
    record = own.record(["/ip4/".ljust(address_chars, "x")] * 20, LARGEST_VERDICTS)
    assert isinstance(record, TrainerRecord)
    assert bool(record.invitations) == (kind == "trusted")
    data = pack_record(record, OWN)
    assert len(data) <= 5.5 * 1024
    assert unpack_record(data, run=RunId(RUN)) == record
    own.earlier = Credit(**dict.fromkeys(Credit.model_fields, 2**62))
    later = own.record(record.addresses, LARGEST_VERDICTS)  # it also has the times of its losses
    assert len(pack_record(later, OWN)) <= len(data) + 170


@pytest.mark.parametrize("loss", [float("nan"), float("inf"), 1e7])
def test_a_loss_that_does_not_fit_into_a_record_is_left_out(loss: float) -> None:
    own = announcement()
    own.progress.count_step(loss=loss, tokens=1, seconds=1.0, now_s=0.0)
    own.progress.count_heldout_loss(loss, 1)
    record = own.record([])
    assert isinstance(record, TrainerRecord)
    assert record.train_loss is None
    assert record.heldout_loss is None


@pytest.mark.parametrize("role", sorted(RECORD_TYPES.keys() - {"census"}))
def test_the_record_contains_all_counters_and_announced_values(role: Any) -> None:
    """A field that is added to the record needs a line in `Announcement.record`."""
    own = replace(announcement(), stage=1) if role == "stage" else replace(announcement(), role=role)
    record = own.record([])
    assert record.model_fields_set | {"role"} == set(RECORD_TYPES[role].model_fields)
    assert unpack_record(pack_record(record, OWN), run=RunId(RUN)) == record
    assert record_from_json(record.model_dump_json()) == record


@pytest.mark.parametrize(("norm", "reported"), [(2.5, 2.5), (float("nan"), None), (float("inf"), 1e12), (1e30, 1e12)])
def test_any_gradient_norm_gives_a_valid_record(norm: float, reported: float | None) -> None:
    own = announcement()
    own.progress.count_step(loss=3.0, tokens=1, seconds=1.0, now_s=0.0, gradient_norm=norm)
    assert of_trainer(own.record([])).gradient_norm == reported


@pytest.mark.parametrize("path_length", [2, 12, 64])
def test_the_paths_of_a_stage_peer_need_less_room_than_audits(path_length: int) -> None:
    staged = replace(announcement(), stage=0)
    staged.progress.paths = [[OWN.peer_id] * path_length] * MAX_PATHS
    audited = announcement()
    audited.commitment = LARGEST_COMMITMENT
    assert dict(staged.record([]))["paths"][0] == [OWN.peer_id[-4:]] * path_length
    assert len(pack_record(staged.record([]), OWN)) < len(pack_record(audited.record([], LARGEST_VERDICTS), OWN))


def test_the_record_says_for_how_long_the_peer_has_been_joining_this_time() -> None:
    own = announcement()

    def joining_s(state: AnnouncedState, at_s: float) -> float:
        own.state = state
        own.unix_time = lambda: 1.7e9 + at_s
        return of_trainer(own.record([])).joining_s

    assert [joining_s("joining", 0), joining_s("joining", 50), joining_s("training", 60)] == [0, 50, 0]
    assert [joining_s("joining", 70), joining_s("joining", 75)] == [0, 5]
