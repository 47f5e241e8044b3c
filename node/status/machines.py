"""Folds the records of a machine and its stage peers into one, because people count machines.

In a run without stages, each peer is a machine, and its record stays as it is.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from node.status.store import SeenRecord
from protocol.deadlines import GONE_AFTER_S, OVERDUE_S
from protocol.identity import PeerId
from protocol.run.records import PeerRecord, reads_data, tail_of

_OF_FIRST_STAGE = ("stage", "round", "step", "tokens_per_s", "train_loss", "heldout_loss", "heldout_round", "recent")


@dataclass(frozen=True, slots=True, kw_only=True)
class SeenMachine(SeenRecord):
    """A machine, whose `record` describes it as one trainer. A spare has the state "serving"."""

    stage_peers: Mapping[int, PeerRecord]
    """Those that it ran when it was last seen, sorted by stage."""


def fold_machines(seen: Iterable[SeenRecord]) -> dict[PeerId, SeenMachine]:
    """Each machine by its id. Every stage on a path counts its tokens, so they are divided by the mean length of a path."""
    groups: defaultdict[PeerId, list[SeenRecord]] = defaultdict(list)
    for each in seen:
        groups[each.record.machine].append(each)
    records = [each.record for group in groups.values() for each in group]
    num_read = sum(record.tokens for record in records if reads_data(record.stage))
    path_length = sum(record.tokens for record in records) / num_read if num_read else 1.0
    return {machine: _fold(machine, group, path_length) for machine, group in groups.items()}


def lost_machines(machines: Collection[SeenMachine], *, now_s: float) -> set[str]:
    """The silent machines that the newest placement leaves out. The others take over long before GONE_AFTER_S."""
    silent = {each.record.peer for each in machines if each.record.offer and now_s - each.seen_at_s > OVERDUE_S}
    offers = [each.record.offer for each in machines if each.record.offer and each.record.peer not in silent]
    newest = max((offer.placement for offer in offers), key=lambda placement: placement.number, default=None)
    return {peer for peer in silent if newest and newest.stages and tail_of(peer) not in newest.stages}


def _fold(machine: PeerId, group: list[SeenRecord], path_length: float) -> SeenMachine:
    # The record of a stage peer may arrive before that of its machine.
    own = max(group, key=lambda each: (each.record.peer == machine, each.seen_at_s))
    if own.record.peer == machine and own.record.role != "machine" and own.record.stage is None:
        return SeenMachine(record=own.record, seen_at_s=own.seen_at_s, stage_peers={})
    records = [each.record for each in group]
    recent = [each.record for each in group if own.seen_at_s - each.seen_at_s <= GONE_AFTER_S]
    recent.sort(key=lambda record: record.stage or 0)
    has_left = own.record.state == "leaving"  # then it keeps its last round and losses
    stage_peers = {r.stage: r for r in recent if r.stage is not None and (has_left or r.state != "leaving")}
    order = {"training": 0, "waiting": 1}
    first = min(stage_peers.values(), key=lambda record: order.get(record.state, len(order)), default=own.record)
    state = first.state if own.record.state == "serving" else own.record.state
    if state == "serving" and (offer := own.record.offer) is not None:
        if offer.placement.stages.get(tail_of(machine)):
            state = "joining"
        elif not any(offer.placement.stages.values()):
            state = "waiting"
    # The traffic is not added up, because all these peers report the same counters.
    fields = {name: getattr(first, name) for name in _OF_FIRST_STAGE} | {
        "peer": machine,
        "role": "trainer",
        "state": state,
        "pause_reason": own.record.pause_reason or first.pause_reason,
        "has_diverged": any(each.has_diverged for each in stage_peers.values()),
        "tokens": round(sum(each.tokens for each in records) / path_length),
        "exchanges_ok": sum(each.exchanges_ok for each in records),
        "exchanges_failed": sum(each.exchanges_failed for each in records),
    }
    return SeenMachine(record=own.record.model_copy(update=fields), seen_at_s=own.seen_at_s, stage_peers=stage_peers)
