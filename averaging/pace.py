"""Chooses the length of a round. Peers add up better the more often they average, so rounds are as short as is useful.

A round must be long enough for

- the uplinks of the peers that do most of the training to serve their partners,
- nearly all others to finish one exchange, since they would otherwise drop out of the average,
- the search for the partners, which are found one after another, and so depends on the latency,
- a step between two exchanges of the same slice, and for averaging to take little of a peer's time,
- the run not to have more periods than help. Two peers need far fewer than a larger swarm.

Only the first can make a round longer than `sync.planned_round_s`. `init` assumes `sync.uplink_mbit` and 200 ms. Later the
bootstrap node uses what trusted peers have measured (bootstrap/amendments/pace_setter.py). A peer that trains alone
gets the planned length, because packing more often would only cost it time.
"""

import itertools
import math
from collections.abc import Callable, Iterable, Sequence

from averaging.config import DEFAULT_CONFIG, PaceConfig
from averaging.scaling_law import averages_for, effective_size
from protocol.run.manifest import Manifest
from protocol.run.records import TrainerRecord
from protocol.run.sizes import MIN_AUTO_PARTNERS, exchange_plan


def useful_round_s(
    *, step_s: float, averaging_s: float, num_slices: int, config: PaceConfig = DEFAULT_CONFIG.pace
) -> float:
    """The shortest round with acceptable overhead, if averaging takes `averaging_s` per round."""
    return max(step_s / num_slices, averaging_s / config.max_averaging_fraction)


def shortest_round_s(manifest: Manifest, config: PaceConfig = DEFAULT_CONFIG.pace) -> float:
    """The limit for a new run. With it, a peer with `sync.uplink_mbit` can still finish one exchange in time."""
    plan = exchange_plan(manifest)
    num_payloads = max(plan.num_needed_partners / config.fast_uplink_factor, 1 / plan.exchange_rounds)
    round_s = max(num_payloads * _assumed_payload_s(manifest) / config.busy_fraction, config.shortest_s)
    return min(_round_up(round_s), manifest.sync.planned_round_s)


def initial_round_s(
    manifest: Manifest, *, uplink_bytes_per_s: float, run_s: float, config: PaceConfig = DEFAULT_CONFIG.pace
) -> float:
    """The length of a round before anything is measured. `run_s` is the run's duration, or 0 if that is unknown."""
    plan = exchange_plan(manifest)
    serving_s = plan.num_needed_partners * plan.payload_bytes / uplink_bytes_per_s / config.busy_fraction
    efficient_s = run_s / (config.max_periods * plan.num_slices)
    searching_s = config.num_round_trips * config.assumed_round_trip_s
    round_s = max(serving_s, efficient_s, searching_s, manifest.sync.shortest_round_s)
    return min(_round_up(round_s), manifest.sync.planned_round_s)


def swarm_round_trip_s(
    trusted: Sequence[TrainerRecord], *, has_public_peers: bool, config: PaceConfig = DEFAULT_CONFIG.pace
) -> float:
    """The latency that rounds must allow for. A few distant peers do not raise it above the assumed one."""
    assumed_s = config.assumed_round_trip_s
    if not (measured := [record for record in trusted if record.round_trip_s]):
        return assumed_s
    usual_s = _enough_for(measured, lambda record: record.round_trip_s, fraction=config.served_fraction)
    far_s = math.inf if has_public_peers else max(record.round_trip_s for record in measured)
    return max(usual_s, min(far_s, assumed_s))


def search_round_s(
    manifest: Manifest, *, num_peers: int, round_trip_s: float, config: PaceConfig = DEFAULT_CONFIG.pace
) -> float:
    """The shortest round in which each of this many peers finds its partners."""
    usual_s = max(config.num_round_trips * round_trip_s, min(manifest.sync.shortest_round_s, config.shortest_s))
    factor = max(_num_partners_among(manifest, num_peers) / MIN_AUTO_PARTNERS, 1.0)
    return min(_round_up(factor * usual_s), manifest.sync.planned_round_s)


def target_round_s(
    manifest: Manifest,
    trainers: Iterable[TrainerRecord],
    *,
    run_s: float,
    has_public_peers: bool = False,
    num_on_standby: int = 0,
    config: PaceConfig = DEFAULT_CONFIG.pace,
) -> float | None:
    """The length of a round that suits these trainers; None until a trusted one has trained. Public ones are ignored.

    Args:
        run_s: the expected duration of the whole run.
        has_public_peers: whether a public peer has ever joined. So it cannot move the pace by coming and going.
        num_on_standby: the trusted peers that stand by. With the long rounds of a pair, they could never return.
    """
    sync = manifest.sync
    trusted = [record for record in trainers if record.is_trusted]
    peers = [record for record in trusted if record.tokens_per_s]
    if not peers:  # those that have trained before are waiting, as for an absent site
        return sync.planned_round_s if trusted and all(record.tokens for record in trusted) else None
    if len(trusted) == 1 and not has_public_peers:
        return sync.planned_round_s
    measured = [record for record in peers if record.payload_s]
    usual_s = slow_s = _assumed_payload_s(manifest)
    if measured:
        usual_s = _enough_for(measured, lambda record: record.payload_s, fraction=config.served_fraction)
        slow_s = _enough_for(measured, lambda record: record.payload_s, fraction=config.included_fraction)
    plan = exchange_plan(manifest)
    speeds = [record.tokens_per_s for record in peers]
    num_partners = _num_served_partners(manifest, speeds, has_public_peers=has_public_peers, config=config)
    round_trip_s = swarm_round_trip_s(trusted, has_public_peers=has_public_peers, config=config)
    searching_s = search_round_s(manifest, num_peers=len(trusted), round_trip_s=round_trip_s, config=config)
    serving_s = num_partners * usual_s / config.busy_fraction
    including_s = slow_s / (config.busy_fraction * plan.exchange_rounds)
    useful_s = _enough_for(peers, lambda record: record.useful_round_s, fraction=0.5)
    num_peers = math.inf if has_public_peers else len(trusted) + num_on_standby
    efficient_s = run_s / (_useful_periods(manifest, num_peers, config=config) * plan.num_slices)
    round_s = _round_up(max(serving_s, min(max(including_s, searching_s, useful_s, efficient_s), sync.planned_round_s)))
    return min(max(round_s, sync.shortest_round_s), config.longest_factor * sync.planned_round_s, 86_400.0)


def _useful_periods(manifest: Manifest, num_peers: float, *, config: PaceConfig) -> float:
    """The scaling law holds only for shared data and the default outer optimizer."""
    if not (manifest.shard_index and manifest.sync.outer_method.is_adaptive):
        return config.max_periods
    return min(averages_for(config.ample_efficiency, num_peers=num_peers), config.max_periods)


def _num_served_partners(
    manifest: Manifest, speeds: Sequence[float], *, has_public_peers: bool, config: PaceConfig
) -> int:
    """The partners for which a round has room, if the trusted peers have these speeds.

    A large swarm learns more from one partner twice as often. But such rounds leave no room for an unverified peer.
    """
    is_large = effective_size(speeds) >= config.min_peers_for_pairs
    if is_large and manifest.sync.requested_partners == "auto" and not has_public_peers:
        return 1
    return _num_partners_among(manifest, len(speeds))


def _num_partners_among(manifest: Manifest, num_peers: int) -> int:
    """The needed partners of each peer. Even two peers get room for two, so that a third peer can join."""
    return min(exchange_plan(manifest).num_needed_partners, max(num_peers - 1, MIN_AUTO_PARTNERS))


def _enough_for(peers: Sequence[TrainerRecord], need: Callable[[TrainerRecord], float], *, fraction: float) -> float:
    """The smallest value that covers the need of the peers that do this fraction of the training: a weighted quantile."""
    ordered = sorted(peers, key=need)
    sums = list(itertools.accumulate(record.tokens_per_s for record in ordered))
    return next(need(record) for record, speed in zip(ordered, sums, strict=True) if speed >= fraction * sums[-1])


def _assumed_payload_s(manifest: Manifest) -> float:
    return exchange_plan(manifest).payload_bytes / manifest.sync.uplink_bytes_per_s


def _round_up(seconds: float) -> float:
    return float(math.ceil(seconds)) if seconds >= 10.0 else math.ceil(10.0 * seconds) / 10.0
