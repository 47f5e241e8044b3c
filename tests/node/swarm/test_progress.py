"""A peer's counters, and the record that it publishes."""

from collections.abc import Callable
from itertools import pairwise

import pytest

from node.swarm.progress import Progress
from protocol.directory import ExchangeNote, SnapshotRef, pack_record, unpack_record
from protocol.identity import Identity, RunId
from protocol.transport import Traffic
from tests.protocol.samples import RUN, identity

OWN: Identity = identity(1)


def progress(name: str = "me") -> Progress:
    return Progress(run=RunId(RUN), peer=OWN.peer_id, name=name, traffic=Traffic())


def note(outcome: str, round: int = 1) -> ExchangeNote:
    partner = None if outcome == "alone" else OWN.peer_id
    return ExchangeNote.model_validate({"round": round, "partner": partner, "outcome": outcome, "seconds": 1.0})


@pytest.mark.parametrize(
    "clock",
    [lambda tick: 1_700_000_000.0, lambda tick: 1_700_000_000.0 - tick, lambda tick: 1_700_000_000.0 + 1e-6 * tick],
    ids=["stopped", "backwards", "slow"],
)
def test_the_sequence_number_always_grows_even_if_the_clock_does_not(clock: Callable[[int], float]) -> None:
    ticks, own = iter(range(1000)), progress()
    own.unix_time = lambda: clock(next(ticks))
    sequences = [own.record([]).sequence for _ in range(50)]
    assert all(later > earlier for earlier, later in pairwise(sequences))


def test_the_sequence_number_is_higher_after_a_restart() -> None:
    before, after = progress(), progress()
    before.unix_time, after.unix_time = lambda: 1.7e9, lambda: 1.7e9 + 1.0
    assert after.record([]).sequence > before.record([]).sequence


def test_bytes_of_a_name_that_are_not_utf_8_are_replaced() -> None:
    assert progress(name="J\udcfcrgen").record([]).name == "J·rgen"


def test_a_record_with_every_field_at_its_largest_is_not_too_long() -> None:
    own = progress(name="\N{GRINNING FACE}" * 100)
    own.tokens = 2**62
    own.round = 10**9
    own.count_step(loss=3.3, tokens=2**30, seconds=1e-2, now_s=0.0)
    own.count_validation(3.3, 10**9)
    for _ in range(9):
        own.count_exchange(note("averaged", 10**9))
    own.snapshots = [SnapshotRef(round=10**9, root="f" * 64)] * 5
    record = own.record(["/ip4/" + "x" * 251] * 20)
    data = pack_record(record, OWN)
    assert unpack_record(data, run=RunId(RUN)) == record


def test_a_round_without_a_free_partner_does_not_count_as_a_failed_exchange() -> None:
    own = progress()
    for outcome in ("averaged", "clipped", "alone", "refused", "timeout", "lost"):
        own.count_exchange(note(outcome))
    assert (own.exchanges_ok, own.exchanges_failed) == (2, 3)


def test_the_training_speed_is_measured_over_the_last_steps() -> None:
    own = progress()
    assert own.tokens_per_s == 0.0
    for seconds in [100.0] * 50 + [0.5] * 16:
        own.count_step(loss=5.0, tokens=64, seconds=seconds, now_s=0.0)
    assert own.tokens_per_s == pytest.approx(128.0)


def test_the_time_to_the_first_step_is_not_changed_by_later_steps() -> None:
    own = progress()
    own.began_s = 10.0
    own.count_step(loss=5.0, tokens=1, seconds=1.0, now_s=14.5)
    own.count_step(loss=5.0, tokens=1, seconds=1.0, now_s=99.0)
    assert own.time_to_first_step_s == 4.5


def test_the_held_out_loss_after_an_earlier_round_can_be_looked_up() -> None:
    own = progress()
    assert own.val_loss_after(3) is None
    for round, loss in ((5, 6.0), (6, 5.0), (9, 4.0)):
        own.count_validation(loss, round)
    assert [own.val_loss_after(round) for round in (0, 5, 6, 8, 9, 99)] == [6.0, 6.0, 5.0, 5.0, 4.0, 4.0]
    assert (own.first_val_loss, own.val_loss, own.val_round) == (6.0, 4.0, 9)


@pytest.mark.parametrize("loss", [float("nan"), float("inf"), 1e7])
def test_a_loss_that_does_not_fit_into_a_record_is_left_out(loss: float) -> None:
    own = progress()
    own.count_step(loss=loss, tokens=1, seconds=1.0, now_s=0.0)
    own.count_validation(loss, 1)
    record = own.record([])
    assert record.train_loss is None
    assert record.val_loss is None
