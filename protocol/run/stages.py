"""What a model in stages needs to advance: every stage has a peer, and no stage lacks the training of another.

Each stage has its own ledger (ledger.py). The model has only the training that all of them contain.
Peers follow this rule in node/pipeline/stage_rounds.py, and the bootstrap node when it approves a checkpoint.
"""

import functools
from collections.abc import Collection, Iterable, Mapping

from protocol.run.ledger import COMPLETE_FRACTION, num_used, used_by_both
from protocol.run.records import MAX_MACHINES, LedgerState, MachineNote, PeerRecord, Placement, tail_of
from protocol.run.work_units import WorkUnits


def holds_stage(record: PeerRecord) -> bool:
    """Whether a peer has loaded the weights of a stage, and trains it or waits for the other stages."""
    return record.stage is not None and record.state in ("training", "waiting")


def missing_stages(records: Iterable[PeerRecord], stages: range) -> list[int]:
    """The stages that none of these live peers holds or is about to load."""
    taken = {record.stage for record in records if holds_stage(record) or record.state == "joining"}
    return [stage for stage in stages if stage not in taken]


def offers_of(records: Iterable[PeerRecord], stages: range) -> dict[str, MachineNote]:
    """The offers of the machines that are ready for stages, by their `IdTail`."""
    offers = {
        tail_of(record.peer): record.offer
        for record in records
        if record.offer is not None
        and record.state == "serving"
        and len(record.offer.memory.stage_bytes) == len(stages)
    }
    return dict(sorted(offers.items())[:MAX_MACHINES])


def has_moving_stage(records: Collection[PeerRecord], stages: range) -> bool:
    """Whether some stage has no peer yet on the machines to which the newest placement gives it."""
    known = (offer.placement for offer in offers_of(records, stages).values())
    placed = max(known, key=lambda each: each.number, default=Placement()).stages
    return bool(missing_stages((r for r in records if r.stage in placed.get(tail_of(r.machine), ())), stages))


def packed(offers: Mapping[str, MachineNote], stages: range) -> dict[str, frozenset[int]]:
    """The stages of each machine if it takes the largest ones that are left and that fit, whatever its speed."""
    held: dict[str, frozenset[int]] = {}
    for machine, offer in sorted(offers.items(), key=lambda item: item[1].memory.room_bytes):
        held[machine] = frozenset()
        for stage in sorted(set(stages).difference(*held.values()), key=offer.memory.stage_bytes.__getitem__)[::-1]:
            if offer.memory.fits(held[machine] | {stage}):
                held[machine] |= {stage}
    return held


def lacks_training(ledger: LedgerState, others: Iterable[LedgerState], units: WorkUnits) -> bool:
    """Whether a stage has clearly less training than one of the others. Skipping bridges smaller gaps."""
    return any(num_used(ledger, units) < COMPLETE_FRACTION * num_used(other, units) for other in others)


def used_by_all(ledgers: Iterable[LedgerState]) -> LedgerState:
    """The training of a model whose stages have these ledgers."""
    return functools.reduce(used_by_both, ledgers)
