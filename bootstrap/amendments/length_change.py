"""Changes the length of a run, also after its end. The new length counts from the run's beginning, and holds at once."""

from collections.abc import Iterable
from typing import NamedTuple, Self

from bootstrap.creation.run_length import RunLength
from node.rounds.schedule import amended_decay_fraction, finish_fraction
from node.units import count, duration, epochs_text
from protocol.deadlines import DAY_S
from protocol.errors import UserError
from protocol.run.amendments import MAX_LENGTH_CHANGES, LengthChange, TokenWorth
from protocol.run.control import Control
from protocol.run.ledger import Ledger
from protocol.run.manifest import MAX_TOTAL_EPOCHS, MAX_TOTAL_S, MAX_TOTAL_TOKENS, Manifest, SyncSpec
from protocol.run.records import LedgerState, PeerRecord, WeightsRecord
from protocol.run.rollbacks import same_history
from protocol.run.round_times import RoundTimes
from protocol.run.run_end import total_rounds
from protocol.run.run_facts import ledger_under


class Length(NamedTuple):
    """The lengths of a run, as in `SyncSpec`. All but one are 0."""

    total_tokens: int = 0
    total_s: int = 0
    total_epochs: float = 0.0

    @classmethod
    def of(cls, length: LengthChange | SyncSpec) -> Self:
        return cls(length.total_tokens, length.total_s, length.total_epochs)


class Reached(NamedTuple):
    """How far a run has come."""

    round: int
    ledger: LedgerState


def total_length(requested: RunLength, *, manifest: Manifest, control: Control) -> Length:
    """Convert the organiser's option. Epochs are those of the run's present data.

    Raises:
        UserError: the size of the data is unknown, or the length is too large.
    """
    if manifest.sync.total_epochs:
        if not requested.epochs or requested.epochs > MAX_TOTAL_EPOCHS:
            raise UserError(
                f"{manifest.name} counts epochs of each site's data; use --epochs, up to {MAX_TOTAL_EPOCHS:,.0f}"
            )
        return Length(total_epochs=requested.epochs)
    if requested.epochs and not manifest.train_tokens:
        raise UserError("--epochs needs the size of the data, which only the volunteers know; use --tokens or --days")
    ledger = ledger_under(manifest, control)
    tokens = requested.tokens or (requested.epochs or 0.0) * ledger.epoch_units * ledger.units.mean_tokens
    total_s = (requested.days or 0.0) * DAY_S
    if tokens > MAX_TOTAL_TOKENS or total_s > MAX_TOTAL_S:
        raise UserError("this length is too large; choose a smaller one")
    return Length(total_tokens=max(int(tokens), 1)) if tokens else Length(total_s=max(round(total_s), 1))


def reached_by(manifest: Manifest, control: Control, records: Iterable[PeerRecord]) -> Reached:
    """The progress according to the trusted peers' last records. The clock would be wrong after all nodes were stopped."""
    ledger = ledger_under(manifest, control)
    round = control.reached_round
    for record in records:
        is_member = record.is_trusted and not {record.peer, record.invitation} & set(control.revoked)
        is_current = same_history(record, control)
        if is_member and is_current and isinstance(record, WeightsRecord) and record.ledger is not None:
            ledger.merge(record.ledger)
            round = max(round, record.round)
    return Reached(min(round, total_rounds(manifest, control) or round), ledger.state)


def check_length(control: Control, length: Length, *, manifest: Manifest, reached: Reached) -> None:
    """Raise UserError unless the run can get this length."""
    if manifest.kind == "custom" and length.total_tokens and not control.length(manifest).total_tokens:
        raise UserError(f"{manifest.name} has not counted its {manifest.unit} so far; use --days")
    if _done_fraction(control, length, manifest=manifest, reached=reached) < 1.0:
        return
    ledger = _ledger_at(manifest, reached, length)
    done = f"{count(ledger.used_tokens)} {manifest.unit}"
    if length.total_epochs:
        done = f"{epochs_text(ledger.epochs)} epochs"
    if length.total_s:
        done = f"for {duration(RoundTimes(manifest.sync, control.pace_changes).elapsed_s(reached.round))}"
    raise UserError(
        f"{manifest.name} has trained {done} already, and a length counts from its beginning; name a greater one, or end "
        "the run with `llm-node finish`"
    )


def with_length(
    control: Control, length: Length, *, manifest: Manifest, reached: Reached, worth: TokenWorth | None = None
) -> Control:
    """The record with this length instead of any earlier end. With `worth`, the length stays automatic."""
    old = control.length(manifest)
    old_done = _done_fraction(control, Length.of(old), manifest=manifest, reached=reached)
    num_steps = reached.ledger.num_steps
    fraction = amended_decay_fraction(manifest, control, done=old_done, num_steps=num_steps)
    change = LengthChange(
        from_round=reached.round,
        total_tokens=length.total_tokens,
        total_s=length.total_s,
        total_epochs=length.total_epochs,
        num_steps=num_steps,
        done_fraction=_done_fraction(control, length, manifest=manifest, reached=reached),
        lr_scale=min(fraction, finish_fraction(control, reached.round)),
        worth=worth,
    )
    return control.model_copy(
        update={
            "length_changes": [*control.length_changes, change][-MAX_LENGTH_CHANGES:],
            "num_length_changes": control.num_length_changes + 1,
            "last_round": 0,
            "decay_from_round": 0,
            "data_end_round": 0,
            "final": None,
        }
    )


def rewind_length(control: Control, *, manifest: Manifest, reached: Reached) -> Control:
    """The record for a rollback. The newest length holds from the checkpoint on."""
    changes = control.length_changes
    earlier = [change for change in changes if change.from_round <= reached.round]
    control = control.model_copy(
        update={
            "length_changes": earlier,
        }
    )
    if earlier[-1:] == changes[-1:]:
        return control
    length = Length.of(changes[-1])
    worth = None
    if changes[-1].worth is not None:
        worth = signed_worth(manifest, control)
        worth = worth.advance(_ledger_at(manifest, reached, length).used_tokens, efficiency=worth.efficiency)
    return with_length(control, length, manifest=manifest, reached=reached, worth=worth)


def signed_worth(manifest: Manifest, control: Control) -> TokenWorth:
    """The progress that the newest automatic amendment has stored; without one, that at the run's beginning."""
    newest = control.length_changes[-1].worth if control.length_changes else None
    return newest or TokenWorth(used_tokens=0.0, missing_tokens=manifest.sync.total_tokens)


def _done_fraction(control: Control, length: Length, *, manifest: Manifest, reached: Reached) -> float:
    elapsed_s = RoundTimes(manifest.sync, control.pace_changes).elapsed_s(reached.round)
    if length.total_s:
        return min(elapsed_s / length.total_s, 1.0)
    return _ledger_at(manifest, reached, length).used_fraction


def _ledger_at(manifest: Manifest, reached: Reached, length: Length) -> Ledger:
    ledger = ledger_under(manifest, Control.initial(manifest))
    ledger.change_length(length.total_tokens, total_epochs=length.total_epochs)
    ledger.merge(reached.ledger)
    return ledger
