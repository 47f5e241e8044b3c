"""Folds the records of a machine and its stage peers into one, because people count machines.

In a run without stages, each peer is a machine, and its record stays as it is.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from node.status.store import SeenRecord
from protocol.deadlines import GONE_AFTER_S, OVERDUE_S
from protocol.identity import PeerId
from protocol.run.records import (
    BootstrapRecord,
    FullModelRecord,
    LinkNote,
    MachineNote,
    MachineRecord,
    PeerRecord,
    StageRecord,
    TrainerRecord,
    reads_data,
    tail_of,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class SeenMachine(SeenRecord):
    """A row of the status page. A spare has the state "serving"."""

    record: TrainerRecord
    """Describes it as one peer with the role "trainer". The bootstrap node keeps its role, and its counters are 0."""
    stage_peers: Mapping[int, StageRecord]
    """The stage peers that the machine ran when it was last seen, sorted by stage."""
    offer: MachineNote | None = None
    links: Sequence[LinkNote] = ()


def fold_machines(seen: Iterable[SeenRecord]) -> dict[PeerId, SeenMachine]:
    """Each machine by its id. Every stage on a path counts its tokens, so they are divided by the mean length of a path."""
    groups: defaultdict[PeerId, list[SeenRecord]] = defaultdict(list)
    for peer in seen:
        groups[peer.record.machine].append(peer)
    records = [peer.record for group in groups.values() for peer in group if isinstance(peer.record, TrainerRecord)]
    num_read = sum(record.tokens for record in records if reads_data(record.stage))
    path_length = sum(record.tokens for record in records) / num_read if num_read else 1.0
    return {machine: _fold(machine, group, path_length) for machine, group in groups.items()}


def lost_machines(machines: Collection[SeenMachine], *, now_s: float) -> set[str]:
    """The silent machines that the newest placement leaves out. The others take over long before GONE_AFTER_S."""
    silent = {seen.record.peer for seen in machines if seen.offer and now_s - seen.seen_at_s > OVERDUE_S}
    placements = [seen.offer.placement for seen in machines if seen.offer and seen.record.peer not in silent]
    newest = max(placements, key=lambda placement: placement.number, default=None)
    return {peer for peer in silent if newest and newest.stages and tail_of(peer) not in newest.stages}


def _fold(machine: PeerId, group: list[SeenRecord], path_length: float) -> SeenMachine:
    # The record of a stage peer may arrive before that of its machine.
    newest = max(group, key=lambda seen: (seen.record.peer == machine, seen.seen_at_s))
    own = newest.record
    if own.peer == machine and isinstance(own, FullModelRecord | BootstrapRecord):
        row = own if isinstance(own, FullModelRecord) else TrainerRecord.model_construct(**dict(own))
        return SeenMachine(record=row, seen_at_s=newest.seen_at_s, stage_peers={})
    trainers = [seen.record for seen in group if isinstance(seen.record, TrainerRecord)]
    recent = [seen.record for seen in group if newest.seen_at_s - seen.seen_at_s <= GONE_AFTER_S]
    has_left = own.state == "leaving"  # then it keeps its last round and losses
    stage_peers = {r.stage: r for r in recent if isinstance(r, StageRecord) and (has_left or r.state != "leaving")}
    stage_peers = dict(sorted(stage_peers.items()))
    order = {"training": 0, "waiting": 1}
    first = min(stage_peers.values(), key=lambda record: order.get(record.state, len(order)), default=own)
    state = first.state if own.state == "serving" else own.state
    offer, links = (own.offer, own.links) if isinstance(own, MachineRecord) else (None, [])
    if state == "serving" and offer is not None:
        if offer.placement.stages.get(tail_of(machine)):
            state = "joining"
        elif not any(offer.placement.stages.values()):
            state = "waiting"
    fields = {name: getattr(own, name) for name in PeerRecord.model_fields} | {
        "peer": machine,
        "role": "trainer",
        "state": state,
        "pause_reason": own.pause_reason or first.pause_reason,
        "has_diverged": any(record.has_diverged for record in stage_peers.values()),
        "tokens": round(sum(record.tokens for record in trainers) / path_length),
        "exchanges_ok": sum(record.exchanges_ok for record in trainers),
        "exchanges_failed": sum(record.exchanges_failed for record in trainers),
        # The traffic is not added up, because all these peers report the same counters.
        "sent_bytes": max(seen.record.sent_bytes for seen in group),
        "received_bytes": max(seen.record.received_bytes for seen in group),
    }
    row = TrainerRecord.model_construct(**{**dict(first), **fields})
    return SeenMachine(record=row, seen_at_s=newest.seen_at_s, stage_peers=stage_peers, offer=offer, links=links)
