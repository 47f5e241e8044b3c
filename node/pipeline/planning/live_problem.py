"""Builds the planning problem of a live swarm from the peers' records.

Records may lack measurements or contain false ones. Missing values are replaced by medians, and the
influence of a single record is limited.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median, median_low

import numpy as np

from node.pipeline.planning.plan_document import MAX_MEMBERS, MAX_MICROBATCHES
from node.pipeline.planning.problem import Case
from node.pipeline.planning.simulate import Numbers
from node.pipeline.stage_records import BACKWARD_MULTIPLIER, Records, has_shared_machine
from protocol.identity import PeerId
from protocol.run.manifest import PipelineSpec
from protocol.run.records import PeerRecord, tail_of

USUAL_LATENCY_S = 0.05
MIN_PASS_S, MIN_BYTES_PER_S = 1e-6, 1.0
"""Lower limits for the values in records, which may be false."""
SPREAD = 0.25
"""See `Case.spread`; measured between real processes."""
MAX_LATENCY_RATIO = 4.0
"""`closing_s` counts no latency above this many times the median. Otherwise one false record could make all
plans seem equally slow, and `is_slow` would accept any plan."""
MAX_UPLINK_RATIO = 4.0
"""An uplink counts as at most this many times as fast as in the second fastest report about it."""
MAX_VISITS_RATIO = 3.0
"""A plan visits no peer more often than about this many times the mean of its stage."""


def live_case(records: Records, *, spec: PipelineSpec, payload_bytes: float) -> tuple[Case, list[PeerId]] | None:
    """Build the planning problem, and list the peer of each node. Values that no record has are medians of the others.

    Args:
        records: the records of all peers, including this one.
        payload_bytes: mean size of a micro-batch's activations and their gradient.

    Returns:
        None while a stage has no peer, a machine has several stages, or there are too many peers or
        micro-batches for a plan.
    """
    members = sorted(p for p, r in records.items() if r.state == "training" and r.stage in range(spec.stages))
    rows = [records[peer] for peer in members]
    partition = [[node for node, row in enumerate(rows) if row.stage == stage] for stage in range(spec.stages)]
    total = spec.microbatches * len(partition[0])
    if not all(partition) or has_shared_machine(records) or len(members) > MAX_MEMBERS or total > MAX_MICROBATCHES:
        return None
    latency_s, transmit_s = _links(rows, members, payload_bytes)
    means = [total * spec.visit_fraction(stage) / len(nodes) for stage, nodes in enumerate(partition)]
    visits = [min(total, math.ceil(MAX_VISITS_RATIO * mean) + 1) for mean in means]
    visits[0] = spec.microbatches
    forward_s = np.maximum(_filled(np.array([row.forward_s for row in rows]), 1.0), MIN_PASS_S)
    # A slow peer of stage 0 starts fewer micro-batches, so it needs no longer than the others.
    forward_s[partition[0]] = np.minimum(forward_s[partition[0]], median_low(forward_s[partition[0]]))
    case = {
        "name": "swarm",
        "num_nodes": len(members),
        "stage_sizes": [len(nodes) for nodes in partition],
        "path_length": spec.path_length,
        "fixed_stages": spec.fixed_stages,
        "slots_per_node": spec.slots,
        "microbatches_per_node": spec.microbatches,
        "max_visits": [visits[row.stage or 0] for row in rows],
        "forward_s": forward_s.tolist(),
        "backward_multiplier": _ratio([(row.backward_s, row.forward_s) for row in rows], BACKWARD_MULTIPLIER),
        "loss_multiplier": _ratio([(row.loss_s, row.forward_s) for row in rows if row.stage == 0], 1.0),
        "link_s": (latency_s + transmit_s).tolist(),
        "uplink_s": [_fastest(transmit_s[node]) for node in range(len(members))],
        "downlink_s": [min(column[column > 0.0], default=0.0) for column in transmit_s.T],
        "closing_s": closing_s(latency_s),
        "spread": SPREAD,
        "partition": partition,
    }
    return Case.model_validate(case), members


def closing_s(latency_s: Numbers) -> float:
    """Seconds that the end of an iteration takes with these one-way latencies. A peer of stage 0 waits for the
    confirmation of its last backward pass, and then tells all peers that it has finished."""
    known = latency_s[~np.eye(len(latency_s), dtype=bool)]
    usual_s = float(np.median(known)) if known.size else 0.0
    return 2.0 * usual_s + min(float(known.max(initial=0.0)), MAX_LATENCY_RATIO * usual_s)


def _links(rows: Sequence[PeerRecord], members: Sequence[PeerId], payload_bytes: float) -> tuple[Numbers, Numbers]:
    """For a payload from peer [row] to peer [column]: latency, and seconds for which it occupies the connection."""
    number = {tail_of(peer): index for index, peer in enumerate(members)}
    latency_s, transmit_s = np.zeros((2, len(rows), len(rows)))
    for receiver, row in enumerate(rows):
        for note in row.links:
            sender = number.get(note.peer, receiver)  # links of other peers go to the diagonal, which is not read
            latency_s[sender, receiver] = note.latency_s
            if note.bytes_per_s > 0.0:
                transmit_s[sender, receiver] = payload_bytes / max(note.bytes_per_s, MIN_BYTES_PER_S)
    away = ~np.eye(len(rows), dtype=bool)
    one_way = np.where(latency_s > 0.0, latency_s, np.inf)
    one_way = np.minimum(one_way, one_way.T)
    latency_s = _filled(np.where(np.isfinite(one_way) & away, one_way, 0.0), USUAL_LATENCY_S) * away
    up_s = _filled(np.array([_fastest(row) for row in transmit_s * away]), 0.0)
    down_s = _filled(np.array([min(column[column > 0.0], default=0.0) for column in (transmit_s * away).T]), 0.0)
    return latency_s, np.where(transmit_s > 0.0, transmit_s, np.maximum.outer(up_s, down_s)) * away


def _fastest(transmit_s: Numbers) -> float:
    """A payload's shortest time on an uplink, as the receivers report it. The shortest report may be false, so the result
    is at least the second shortest divided by MAX_UPLINK_RATIO."""
    known = np.sort(transmit_s[transmit_s > 0.0])
    return max(float(known[0]), float(known[1]) / MAX_UPLINK_RATIO) if len(known) > 1 else float(known.sum())


def _filled(values: Numbers, otherwise: float) -> Numbers:
    """Replace zeros by the median of the other values, or by `otherwise` if there are none."""
    known = values[values > 0.0]
    return np.where(values > 0.0, values, np.median(known) if known.size else otherwise)


def _ratio(pairs: Sequence[tuple[float, float]], otherwise: float) -> float:
    ratio = median([a / b for a, b in pairs if a > 0.0 and b > 0.0] or [otherwise])
    return min(max(ratio, 0.01), 100.0)
