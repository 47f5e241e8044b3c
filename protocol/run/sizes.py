"""How much peers send each other: slices, snapshots and initial weights.

All sizes follow from the manifest, so a peer need not trust those that other peers claim.
"""

import math
from dataclasses import dataclass

from protocol.deadlines import Deadlines
from protocol.run.manifest import MAX_PARTNERS, Manifest
from protocol.run.stages import trained_per_stage

FILE_HEADER_BYTES = 1 << 16
"""Room for the header in a file with one layer of a pretrained model."""
UPLINK_FRACTION = 0.5
"""Slices are so small that sending one to the partners takes at most this fraction of a round."""
MAX_SLICES = 4096
MAX_EXCHANGE_ROUNDS = 4
"""On a slow uplink, an exchange may last this many rounds, but it ends before its slice is due again."""
MIN_AUTO_PARTNERS, MAX_AUTO_PARTNERS = 2, 4
"""Range of `sync.partners = "auto"`. With one partner, a peer in a swarm of three is left out. More than four gain little."""
OPTIONAL_PARTNERS_FRACTION = 0.25
"""With "auto", a peer takes more than two partners only if all transfers fit into this fraction of a round. Otherwise the delay of
the average raises the loss more than the further partners lower it: 2.622 with four partners, and 2.604 with two."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangePlan:
    """The slices and partners that fit into a planned round on a typical uplink."""

    num_slices: int
    """The slices are exchanged one after another (averaging/rule/replica.py)."""
    planned_period_s: float
    """The time in which every slice is exchanged once, if rounds last `sync.planned_round_s`."""
    exchange_rounds: int
    """The number of rounds after which an exchange is given up."""
    payload_bytes: float
    """About how many bytes a peer sends to one partner in a round."""
    num_partners: int
    """The largest number of partners that a peer has in a round: `sync.partners` as a number."""
    num_needed_partners: int
    """The number of partners for which a round must be long enough."""


def exchange_plan(manifest: Manifest) -> ExchangePlan:
    """Take as few slices as the needed partners allow, and then any optional partners that fit."""
    sync = manifest.sync
    requested = sync.requested_partners
    num_needed = MIN_AUTO_PARTNERS if requested == "auto" else MAX_PARTNERS if requested == "all" else requested
    model_bytes = sync.bytes_per_weight * num_trained_per_peer(manifest)
    round_bytes = sync.planned_round_s * sync.uplink_bytes_per_s
    num_slices = min(max(math.ceil(num_needed * model_bytes / (UPLINK_FRACTION * round_bytes)), 1), MAX_SLICES)
    payload_bytes = model_bytes / num_slices
    num_fitting = min(int(OPTIONAL_PARTNERS_FRACTION * round_bytes / payload_bytes), MAX_AUTO_PARTNERS)
    return ExchangePlan(
        num_slices=num_slices,
        planned_period_s=num_slices * sync.planned_round_s,
        exchange_rounds=min(num_slices, MAX_EXCHANGE_ROUNDS),
        payload_bytes=payload_bytes,
        num_partners=max(num_needed, num_fitting) if requested == "auto" else num_needed,
        num_needed_partners=num_needed,
    )


def deadlines_of(manifest: Manifest) -> Deadlines:
    """The deadlines that follow from these sizes."""
    plan = exchange_plan(manifest)
    return Deadlines(
        round_s=manifest.sync.planned_round_s,
        transfer_s=4 * num_trained_per_peer(manifest) / manifest.sync.uplink_bytes_per_s,
        num_slices=plan.num_slices,
        exchange_rounds=plan.exchange_rounds,
        num_parts=len(manifest.parts),
        num_parameters=manifest.num_parameters,
    )


def num_trained_per_peer(manifest: Manifest) -> int:
    """The trained parameters that one peer has. If the model is split, those of the largest stage."""
    return max(trained_per_stage(manifest)) if manifest.stages else manifest.num_trained


def max_snapshot_bytes(manifest: Manifest) -> int:
    """Size limit of a snapshot: 4 bytes per trained parameter, and 1 MiB for the header."""
    return 4 * manifest.num_trained + (1 << 20)


def may_quantize_snapshots(manifest: Manifest) -> bool:
    """Whether a snapshot may have a quantized copy, which other peers then store instead of it."""
    return not manifest.stages  # the backup of a stage needs exact weights, also after their publisher has left


def initial_files_bytes(manifest: Manifest) -> int:
    """The size limit of all `initial_state.files` together."""
    state = manifest.initial_state
    in_fp32 = 4 * manifest.num_parameters + len(state.files) * FILE_HEADER_BYTES
    return (state.stored_bytes or in_fp32) if state.files else 0
