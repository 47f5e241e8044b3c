"""When a run ends. That has three steps, and only the last one needs the organiser (docs/contributors/choice.md).

the rounds stop           after `total_rounds`, or as soon as a trusted peer has finished weights
weights are finished      if they then have the run's training: `RunState.decide_finished`
the run has ended         the bootstrap node has signed which weights are its final model: `Control.final`
"""

from protocol.run.control import Approved, Control, FinalModel
from protocol.run.ledger import num_used
from protocol.run.manifest import Manifest
from protocol.run.round_times import RoundTimes
from protocol.run.work_units import WorkUnits


def earliest_end(*rounds: int) -> int:
    """The smallest of these numbers of rounds, where 0 means no end."""
    return min(filter(None, rounds), default=0)


def planned_rounds(manifest: Manifest, control: Control) -> int:
    """The number of rounds of a run whose length is a time; otherwise 0. It changes with the pace."""
    return RoundTimes(manifest.sync, control.pace_changes).num_rounds_until(control.length(manifest).total_s)


def total_rounds(manifest: Manifest, control: Control, data_end_round: int | None = None) -> int:
    """The number of rounds after which training stops; 0 if the run has no end, or that is not known yet.

    Args:
        data_end_round: see `EndNote`; by default, as the bootstrap node has last seen it.
    """
    if control.final is not None:
        return control.final.num_rounds
    data_end = control.data_end_round if data_end_round is None else data_end_round
    return earliest_end(control.last_round, planned_rounds(manifest, control), data_end)


def ended_with(control: Control, model: Approved, *, num_rounds: int, num_units: int) -> Control:
    """The record in which this model is approved and final. See `FinalModel` for the other arguments."""
    if control.final is not None:  # it is replaced, but the run has still come that far
        num_rounds = max(num_rounds, control.final.num_rounds)
        num_units = max(num_units, control.final.num_units)
    final = FinalModel(model=model.id, num_rounds=max(num_rounds, 1), num_units=num_units)
    return control.model_copy(update={"approved": model, "final": final})


def ended_with_approved(manifest: Manifest, control: Control) -> Control:
    """The record of a run whose scripts have left. It stops at the approved checkpoint, which thereby becomes final."""
    if (approved := control.approved) is None:
        return control
    round = max(approved.round, 1)  # 0 would mean no end
    stopped = control.model_copy(update={"last_round": round, "decay_from_round": round})
    return ended_with(
        stopped, approved, num_rounds=round, num_units=num_used(approved.ledger, WorkUnits.of_run(manifest))
    )
