"""What a peer receives in a day, or in a shorter run. It sends about as much. For stages, see node/pipeline/forecast.py."""

import math
from typing import NamedTuple

from model.data.shards import token_dtype
from model.training.speed_trial import FLOPS_PER_WEIGHT
from node.data.shard_supply import MAX_STORED_BYTES, stored_shards_bytes
from protocol.deadlines import DAY_S
from protocol.run.control import Control
from protocol.run.manifest import Manifest
from protocol.run.sizes import exchange_plan

DIRECTORY_BYTES_PER_DAY = 9e9
"""The traffic of a peer that holds a full bucket of 32 records, as the mean of both directions. Any peer may have to, but
most need less than 3 GB. With 3 nodes it is 0.3 GB."""
FAST_GPU_FLOPS = 75e12
"""The speed that is assumed if a peer's own is not known: that of an RTX 4090 with a large model, at 45 % of its peak."""
SMALL_CPU_FLOPS = 0.15e12
"""The speed that is assumed for a CPU with two cores."""


class TrafficEstimate(NamedTuple):
    """Bytes in each direction. The total includes snapshots, the directory and the training text."""

    per_partner_bytes: float
    text_bytes: float
    total_bytes: float


def daily_traffic(
    manifest: Manifest,
    *,
    control: Control | None = None,
    tokens_per_s: float | None = None,
    round_s: float | None = None,
    days: float = 1.0,
) -> TrafficEstimate:
    """The traffic of a peer that has as many partners as the run allows.

    Args:
        control: has the run's amendments.
        tokens_per_s: the speed at which the peer reads text; None for that of a fast GPU.
        round_s: None for the shortest rounds that the run allows.
        days: for how long the peer trains.
    """
    seconds = 86_400 * days
    plan = exchange_plan(manifest)
    per_partner = plan.payload_bytes * seconds / (round_s or manifest.sync.shortest_round_s)
    # A snapshot has 4 bytes per weight. A peer downloads it at most once, and the peers share the work of sending it.
    snapshots = 4 * manifest.num_trained * seconds / manifest.sync.snapshot_interval_s
    if tokens_per_s is None:
        tokens_per_s = FAST_GPU_FLOPS / (FLOPS_PER_WEIGHT * manifest.num_parameters)
    text = _text_bytes(manifest, control, num_tokens=seconds * tokens_per_s)
    total = plan.num_partners * per_partner + snapshots + DIRECTORY_BYTES_PER_DAY * days + text
    return TrafficEstimate(per_partner, text, total)


def max_traffic(manifest: Manifest, control: Control, *, round_s: float | None = None) -> TrafficEstimate:
    """The traffic of a day, or of the whole run if `max_run_s` is less. See `daily_traffic` for `round_s`."""
    if (run_s := max_run_s(manifest, control)) >= DAY_S:
        return daily_traffic(manifest, control=control, round_s=round_s)
    length = control.length(manifest)
    max_tokens = manifest.sync.max_tokens if control.has_automatic_length(manifest) else length.total_tokens
    tokens_per_s = max_tokens / run_s or None
    return daily_traffic(manifest, control=control, tokens_per_s=tokens_per_s, round_s=round_s, days=run_s / DAY_S)


def max_run_s(manifest: Manifest, control: Control) -> float:
    """The run's length, or the time that one small CPU needs for its tokens; infinite if that is not known."""
    length = control.length(manifest)
    if length.total_s or not length.total_tokens or manifest.kind == "custom":
        return length.total_s or math.inf
    seconds = length.total_tokens * FLOPS_PER_WEIGHT * manifest.model.num_active_parameters / SMALL_CPU_FLOPS
    return seconds + manifest.sync.planned_round_s  # a run ends with a round


def directory_bytes_per_s(num_records: int) -> float:
    """The traffic of a holder, interpolated between the figures for 3 and 32 records in DIRECTORY_BYTES_PER_DAY."""
    return DIRECTORY_BYTES_PER_DAY * min(1.0, math.pow(num_records / 32, 1.5)) / 86_400


def _text_bytes(manifest: Manifest, control: Control | None, *, num_tokens: float) -> float:
    """The download for training on this many tokens, or the whole dataset if a peer has room for it. It is never more than
    the whole dataset, if its size is known.

    A peer has little room for added data, and may download it again in each epoch. Then only the run's length is a limit.
    """
    if manifest.shard_index is None:
        return 0.0
    max_tokens = control.length(manifest).total_tokens if control and control.data_notes else manifest.train_tokens
    read_bytes = min(num_tokens, max_tokens or num_tokens) * token_dtype(manifest.model.vocab_size).itemsize
    stored_bytes = stored_shards_bytes(manifest)
    return max(read_bytes, stored_bytes) if stored_bytes < MAX_STORED_BYTES else read_bytes
