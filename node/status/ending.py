"""The part of the status document about the time after the last round (node/peer/ending_machine.py).

The phase follows trusted peers if there are any, so a stranger cannot make a run look finished.
"""

from collections import Counter
from collections.abc import Sequence
from statistics import median

from node.status.document import EndingPhase, EndingStatus
from protocol.run.records import TrainerRecord
from protocol.run.rollbacks import same_history
from protocol.run.run_facts import RunFacts

_SENTENCES: dict[EndingPhase, str] = {
    "averaging": "The peers average their weights into the final model",
    "approving": "The organiser downloads and checks the final model",
    "unapproved": "The organiser has not received the final model yet",
    "approved": "The final model is approved",
}


def ending_status(
    facts: RunFacts, *, live: Sequence[TrainerRecord], gone: Sequence[TrainerRecord], has_organiser: bool, round: int
) -> EndingStatus | None:
    """None until the training is over.

    Args:
        live: the peers whose state is "training".
        gone: the last records of all other peers.
        has_organiser: whether the bootstrap node is online.
        round: that of the swarm.
    """
    left = [record for record in gone if record.ending and same_history(record, facts.control)]
    finishers = [*live, *(record for record in left if facts.has_ended or _final_root(record, facts))]
    witnesses = [record for record in finishers if record.is_trusted]
    if not witnesses and (facts.data_end_round or 0 < facts.total_rounds <= round):
        witnesses = finishers
    if not facts.has_ended and 2 * sum(record.ending is not None for record in witnesses) < max(len(witnesses), 1):
        return None
    phase: EndingPhase
    if facts.has_ended and facts.control.approved is not None:
        phase = "approved"
        roots = {part.root for part in facts.control.approved.parts}
    elif roots := _most_listed(witnesses, facts):
        is_offered = any(_final_root(record, facts) for record in live)
        phase = "approving" if has_organiser and is_offered else "unapproved"
    else:
        phase = "averaging"
    machines = {record.machine for record in finishers}
    lacking = {record.machine for record in finishers if _final_root(record, facts) not in roots}
    num_holders = len(machines - lacking)
    text = _SENTENCES[phase]
    if roots and machines:
        held = "their stages" if facts.manifest.stages else "it"
        text += f"; peers that have {held}: {num_holders} of {len(machines)}"
    status = EndingStatus(phase=phase, num_holders=num_holders, num_peers=len(machines), text=text)
    return _with_final_loss(status, finishers, facts) if phase == "approved" else status


def has_final_model(record: TrainerRecord, facts: RunFacts) -> bool:
    """Whether the run has ended, and this peer has its final model, or one stage of it."""
    return facts.has_ended and record.result is not None and facts.is_approved(record.result)


def _with_final_loss(status: EndingStatus, finishers: Sequence[TrainerRecord], facts: RunFacts) -> EndingStatus:
    """The curve's last loss would not do, because the final model may be an earlier checkpoint."""
    approved = facts.control.approved
    if approved is None or facts.manifest.has_local_data:
        return status
    losses = [
        record.heldout_loss
        for record in finishers
        if record.is_trusted and has_final_model(record, facts) and record.heldout_loss is not None
        if (record.heldout_round or 0) >= approved.round
    ]
    return status.model_copy(
        update={"loss": median(losses) if losses else approved.loss, "is_private_loss": not losses}
    )


def _final_root(record: TrainerRecord, facts: RunFacts) -> str | None:
    return record.result.root if record.result is not None and facts.is_finished(record.result) else None


def _most_listed(records: Sequence[TrainerRecord], facts: RunFacts) -> set[str]:
    """For each part of the model, the result that most of these peers have."""
    counts = Counter((record.stage, root) for record in records if (root := _final_root(record, facts)))
    return set(dict(sorted(counts, key=counts.__getitem__)).values())
