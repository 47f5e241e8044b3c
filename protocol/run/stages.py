"""What a model in stages needs to advance: every stage has a peer, and no stage lacks the training of another.

Each stage has its own ledger (ledger.py). The model has only the training that all of them contain.
Peers follow this rule in node/pipeline/stage_timetable.py, and the bootstrap node when it approves a checkpoint.
"""

import functools
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TypeGuard

from protocol.run.ledger import COMPLETE_FRACTION, Ledger, num_used, used_by_both
from protocol.run.manifest import Manifest
from protocol.run.records import (
    MAX_MACHINES,
    LedgerState,
    MachineNote,
    MachineRecord,
    PeerRecord,
    Placement,
    StageMemory,
    StageRecord,
    tail_of,
)
from protocol.run.work_units import WorkUnits

MIN_PASS_S = 1e-6
"""Lower bound for the time of a forward pass. A shorter time must be false, and dividing by it could give infinity."""


def trained_per_stage(manifest: Manifest) -> list[int]:
    """The number of trained parameters in each stage. With LoRA, only the layers have some."""
    model = manifest.decoder
    outside_layers = 0 if manifest.inner.lora_rank else model.parameters_outside_layers
    per_layer = (manifest.num_trained - outside_layers) // model.num_layers
    first, *later = (len(layers) * per_layer for layers in model.stage_layers(len(manifest.stages)))
    return [outside_layers + first, *later]


def holds_stage(record: PeerRecord) -> TypeGuard[StageRecord]:
    """Whether a peer has loaded the weights of a stage, and trains it or waits for the other stages."""
    return isinstance(record, StageRecord) and record.state in ("training", "waiting")


def missing_stages(records: Iterable[PeerRecord], stages: range) -> list[int]:
    """The stages that none of these live peers holds or is about to load."""
    taken = {r.stage for r in records if isinstance(r, StageRecord) and r.state in ("joining", "training", "waiting")}
    return [stage for stage in stages if stage not in taken]


def offers_of(records: Iterable[PeerRecord], stages: range) -> dict[str, MachineNote]:
    """The offers of the machines that are ready for stages, by their `IdTail`."""
    offers = {
        tail_of(record.peer): record.offer
        for record in records
        if isinstance(record, MachineRecord)
        and record.offer is not None
        and record.state == "serving"
        and not record.offer.is_leaving
        and len(record.offer.memory.stage_bytes) == len(stages)
    }
    return dict(sorted(offers.items())[:MAX_MACHINES])


def has_moving_stage(records: Collection[PeerRecord], stages: range) -> bool:
    """Whether some stage has no peer yet on the machines to which the newest placement gives it."""
    known = (offer.placement for offer in offers_of(records, stages).values())
    placed = max(known, key=lambda placement: placement.number, default=Placement()).stages
    arrived = (r for r in records if isinstance(r, StageRecord) and r.stage in placed.get(tail_of(r.machine), ()))
    return bool(missing_stages(arrived, stages))


def pack_stages(offers: Mapping[str, MachineNote], stages: range) -> dict[str, frozenset[int]]:
    """The stages of each machine if it takes the largest ones that are left and that fit, whatever its speed."""
    return dict(zip(offers, _pack([offer.memory for offer in offers.values()], stages), strict=True))


def _pack(memories: Sequence[StageMemory], stages: range) -> list[frozenset[int]]:
    held = [frozenset[int]()] * len(memories)
    left = set(stages)
    for index, memory in sorted(enumerate(memories), key=lambda item: item[1].room_bytes):
        room_bytes = memory.room_bytes
        for size, stage in sorted(((memory.stage_bytes[stage], stage) for stage in left), reverse=True):
            if size <= room_bytes:
                room_bytes -= size
                held[index] |= {stage}
        left -= held[index]
    return held


def have_room(memories: Sequence[StageMemory], stages: range) -> bool:
    """Whether `pack_stages` places all stages on these machines."""
    return sum(map(len, _pack(memories, stages))) == len(stages)


def lacks_training(ledger: LedgerState, others: Iterable[LedgerState], units: WorkUnits) -> bool:
    """Whether a stage has clearly less training than one of the others. Skipping bridges smaller gaps."""
    return any(num_used(ledger, units) < COMPLETE_FRACTION * num_used(other, units) for other in others)


def stages_lacking(ledger: LedgerState, records: Iterable[PeerRecord], units: WorkUnits) -> set[int]:
    """The stages that have peers, which together have clearly less training than this ledger."""
    ledgers: dict[int, list[LedgerState | None]] = {}
    for record in filter(holds_stage, records):
        ledgers.setdefault(record.stage, []).append(record.ledger)
    return {stage for stage, own in ledgers.items() if lacks_training(used_by_any(own, units), [ledger], units)}


def used_by_any(ledgers: Iterable[LedgerState | None], units: WorkUnits) -> LedgerState:
    """The training of a stage whose replicas have these ledgers."""
    union = Ledger(units)
    for ledger in filter(None, ledgers):
        union.merge(ledger)
    return union.state


def used_by_all(ledgers: Iterable[LedgerState]) -> LedgerState:
    """The training of a model whose stages have these ledgers."""
    return functools.reduce(used_by_both, ledgers)
