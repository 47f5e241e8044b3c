"""Turns the options of `llm-node amend` into a changed control record (protocol/run/amendments.py)."""

import math
from dataclasses import dataclass, field
from functools import reduce
from typing import Literal

from bootstrap.amendments.data_change import NewData, rewind_data, with_data
from bootstrap.amendments.length_change import (
    Reached,
    check_length,
    rewind_length,
    total_length,
    with_length,
)
from bootstrap.creation.run_length import RunLength
from protocol.blobs.store import BlobStore
from protocol.deadlines import NOTICE_S
from protocol.errors import UserError
from protocol.run.amendments import RateChange, with_rate_change
from protocol.run.control import Control
from protocol.run.manifest import Manifest
from protocol.run.round_times import PaceChange, RoundTimes, with_change
from protocol.run.run_end import total_rounds


@dataclass(frozen=True, kw_only=True)
class AmendOptions:
    """What the organiser wants to change. None leaves a setting as it is.

    Args:
        round_s: "auto" lets the bootstrap node choose.
        from_round: by default as soon as possible.
        length, data: these hold at once.
    """

    lr: float | None = None
    round_s: float | Literal["auto"] | None = None
    from_round: int | None = None
    length: RunLength = field(default_factory=RunLength)
    data: NewData | None = None


def first_amendable_round(times: RoundTimes, position: float) -> int:
    """The first round for which an amendment can be signed at this position."""
    return math.ceil(times.after(position, NOTICE_S))


def apply_amendment(
    control: Control, options: AmendOptions, *, manifest: Manifest, earliest: int
) -> tuple[Control, int]:
    """The changed record, and the round from which the change holds. `earliest` is the first possible round.

    Raises:
        UserError: this run cannot be changed in that way.
    """
    from_round = earliest if options.from_round is None else options.from_round
    if from_round < earliest:
        raise UserError(f"the peers cannot follow before round {earliest}; raise --from-round, or leave it out")
    end = total_rounds(manifest, control)
    if 0 < end <= from_round:
        raise UserError(f"{manifest.name} ends after {end} rounds, before this change would hold; make it longer too")
    check_rate_and_pace(options, manifest=manifest)
    if options.lr is not None:
        change = RateChange(from_round=from_round, lr=options.lr)
        control = control.model_copy(update={"rate_changes": with_rate_change(control.rate_changes, change)})
    if options.round_s is not None:
        control = _with_pace(control, options.round_s, manifest=manifest, from_round=from_round)
    return control, from_round


def with_length_and_data(
    control: Control, options: AmendOptions, *, manifest: Manifest, reached: Reached, store: BlobStore
) -> Control:
    """The changes that hold at once. Raises like `apply_amendment`."""
    check_length_and_data(control, options, manifest=manifest)
    if options.data is not None:
        control = with_data(control, options.data, manifest=manifest, reached=reached, store=store)
    if options.length:
        length = total_length(options.length, manifest=manifest, control=control)
        check_length(control, length, manifest=manifest, reached=reached)
        control = with_length(control, length, manifest=manifest, reached=reached)
    return control


def check_length_and_data(control: Control, options: AmendOptions, *, manifest: Manifest) -> None:
    """The checks of `with_length_and_data` that need no prepared data."""
    if options.from_round is not None:
        raise UserError("a change of the length or the data holds at once; leave out --from-round")
    if not options.length and (control.data_end_round or control.has_ended):
        raise UserError(f"{manifest.name} has reached its end; make it longer too, with --epochs, --tokens or --days")


def check_rate_and_pace(options: AmendOptions, *, manifest: Manifest) -> None:
    """The checks of `apply_amendment` that do not depend on how far the run has come."""
    lr = options.lr
    if lr is not None and manifest.kind == "custom":
        raise UserError(f"the scripts of {manifest.name} set their own learning rate; change it there")
    if lr is not None and not 0.0 < lr <= 1.0:
        raise UserError(f"--lr {lr:g} is not a learning rate; use a number above 0 and up to 1")
    round_s = options.round_s
    if round_s == "auto" and manifest.stages:
        raise UserError("stages need their uplinks for activations, so their pace cannot be measured; name a time")
    if round_s is None or round_s == "auto":
        return
    shortest_s = manifest.sync.shortest_round_s
    if round_s < shortest_s:
        raise UserError(
            f"rounds of {round_s:g} s would cause more traffic than the volunteers were told; use at least {shortest_s:g}s"
        )
    if not round_s <= 86_400.0:
        raise UserError("a round can last at most a day; choose a shorter time")


def _with_pace(control: Control, round_s: float | Literal["auto"], *, manifest: Manifest, from_round: int) -> Control:
    if control.last_round or control.data_end_round:
        raise UserError(f"{manifest.name} is in its last rounds, whose length is fixed; make it longer too")
    if round_s == "auto":
        earlier = [change for change in control.pace_changes if change.from_round <= from_round]
        return control.model_copy(update={"pace_changes": earlier, "pace_adapts": True})
    change = PaceChange(from_round=from_round, round_s=round_s)
    return control.model_copy(update={"pace_changes": with_change(control.pace_changes, change), "pace_adapts": False})


def rewind_to(
    control: Control, reached: Reached, *, manifest: Manifest, due_round: int, its_paces: list[PaceChange] | None
) -> Control:
    """The record for a rollback to a checkpoint. The newest settings hold from there, since they may be the remedy.

    Args:
        due_round: changes that are planned for a later round than this keep their round.
        its_paces: `KeptCheckpoint.pace_changes`.
    """
    round = reached.round
    rates = _rewind(control.rate_changes, round=round, due_round=due_round)
    paces = _rewind(control.pace_changes, round=round, due_round=due_round)
    if its_paces is not None:  # the rounds before a discarded checkpoint get their true lengths back
        round_s = RoundTimes(manifest.sync, control.pace_changes).length_s(max(due_round, round))
        present = [PaceChange(from_round=round, round_s=round_s)] if paces else []
        paces = [*its_paces, *present, *(change for change in paces if change.from_round > round)]
    changes = {
        "rate_changes": reduce(with_rate_change, rates, list[RateChange]()),
        "pace_changes": reduce(with_change, paces, list[PaceChange]()),
    }
    control = rewind_length(control.model_copy(update=changes), manifest=manifest, reached=reached)
    return rewind_data(control, reached=reached)


def _rewind[Change: (RateChange, PaceChange)](changes: list[Change], *, round: int, due_round: int) -> list[Change]:
    return [
        change.model_copy(update={"from_round": round}) if round < change.from_round <= due_round else change
        for change in changes
    ]
