"""Builds the status document (bootstrap/document.py) from the signed records of the peers.

Peers may publish false numbers. To limit the effect, the swarm's round is the one that half of the training peers have
reached. The validation curve leaves out rounds far ahead of it, and losses far above that of a uniform guess
(ln vocab_size), which also cause a warning. All other numbers are shown as published, beside the name of the peer.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from statistics import median_low
from typing import Any

from bootstrap.document import (
    MAX_EXCHANGES,
    MAX_PEERS,
    MAX_POINTS,
    MAX_WARNINGS,
    ExchangeStatus,
    PeerState,
    PeerStatus,
    RunStatus,
    StageStatus,
    StatusDocument,
    SwarmStatus,
    display_name,
)
from bootstrap.store import SeenRecord, StatusStore, StoredExchange, ValRound
from protocol.directory import GONE_AFTER_S
from protocol.identity import PeerId
from protocol.manifest import Manifest

_NAMED_STAGES = 10
"""A warning lists at most this many stages."""


FORGET_AFTER_S = 600.0
"""After this time, silent peers and those that have left are removed from the list. The totals still include them."""
CLOCK_SKEW_S = 30.0
"""A larger difference between a peer's clock and ours causes a warning. Records take some seconds to arrive."""
MIN_PASS_S = 1e-6
"""Lower bound for the time of a forward pass. A shorter time must be false, and dividing by it could give infinity."""
_LIVE_STATES = ("joining", "training")


def swarm_status(
    store: StatusStore, manifest: Manifest, *, now_s: float, total_rounds: int = 0, revoked: Collection[str] = ()
) -> dict[str, Any]:
    """Build the status document from the records that the collector has stored. `now_s` is in Unix time.

    Args:
        total_rounds: replaces the number in the manifest, after the organiser has set another end.
        revoked: invitations and peers that are left out of the list of peers. They would otherwise look like broken ones.

    Returns:
        A dictionary with the schema `StatusDocument`, in types that JSON can represent.
    """
    now_s = max(now_s, 0.0)
    gone = set(revoked)
    peers = _peers({p: seen for p, seen in store.latest.items() if not {p, seen.record.invitation} & gone}, now_s)
    live = [peer for peer in peers if peer.role == "trainer" and peer.state in _LIVE_STATES]
    swarm_round = _swarm_round(live, store.latest.values())
    credible = store.val_rounds(max_round=swarm_round + 2, max_loss=_credible_loss(manifest))
    document = StatusDocument(
        generated_at_s=now_s,
        run=_run(manifest, total_rounds or manifest.sync.total_rounds),
        swarm=_swarm(
            store.latest.values(),
            live,
            swarm_round,
            credible,
            round_left_s=_round_left_s(store.latest, live, manifest, now_s),
            path_length=manifest.pipeline.path_length,
        ),
        stages=_stages(manifest, live, store.latest),
        peers=peers[:MAX_PEERS],
        exchanges=_exchanges(store.exchanges(limit=2 * MAX_EXCHANGES), store.latest),
        val_loss=_thinned(credible),
        warnings=_warnings(store, peers, manifest, swarm_round)[:MAX_WARNINGS],
    )
    return document.model_dump(mode="json")


def _run(manifest: Manifest, total_rounds: int) -> RunStatus:
    return RunStatus(
        id=manifest.run_id,
        name=manifest.name,
        organiser=manifest.organiser,
        partners="all" if manifest.sync.partners == "all" else str(manifest.num_partners),
        data=manifest.data.kind,
        parameters=manifest.model.num_parameters,
        total_rounds=total_rounds,
        round_s=manifest.sync.round_s,
    )


def _stages(manifest: Manifest, live: list[PeerStatus], latest: Mapping[PeerId, SeenRecord]) -> list[StageStatus]:
    """The number of peers and the speed of each pipeline stage."""
    if manifest.pipeline.stages == 1:
        return []
    held: dict[int, list[float]] = {stage: [] for stage in range(manifest.pipeline.stages)}
    for peer in live:
        if peer.stage in held and peer.state == "training":
            held[peer.stage].append(latest[PeerId(peer.peer)].record.forward_s)
    return [
        StageStatus(
            stage=stage,
            peers=len(forward_s),
            microbatches_per_s=math.fsum(1.0 / max(each, MIN_PASS_S) for each in forward_s if each),
        )
        for stage, forward_s in held.items()
    ]


def _peers(latest: Mapping[PeerId, SeenRecord], now_s: float) -> list[PeerStatus]:
    """The peers to list, sorted by state: training ones first, silent ones last. Within a state, later rounds first."""
    shown = [_peer(seen, now_s) for seen in latest.values() if now_s - seen.seen_at_s <= FORGET_AFTER_S]
    order = {"training": 0, "joining": 1, "serving": 2, "leaving": 3, "silent": 4}
    shown.sort(key=lambda peer: (order[peer.state], -peer.round, -peer.tokens, peer.peer))
    return shown


def _peer(seen: SeenRecord, now_s: float) -> PeerStatus:
    record = seen.record
    age_s = max(now_s - seen.seen_at_s, 0.0)
    state: PeerState = "silent" if age_s > GONE_AFTER_S and record.state != "leaving" else record.state
    published = {name: getattr(record, name) for name in PeerStatus.model_fields if name != "age_s"}
    speed = record.tokens_per_s if state in _LIVE_STATES else 0.0
    return PeerStatus(**published | {"state": state, "tokens_per_s": speed, "age_s": age_s})


def _swarm(
    seen: Iterable[SeenRecord],
    live: list[PeerStatus],
    swarm_round: int,
    credible: list[ValRound],
    *,
    round_left_s: float | None,
    path_length: int,
) -> SwarmStatus:
    records = [item.record for item in seen]
    num_training = sum(peer.state == "training" for peer in live)
    newest = _newest_common(credible, num_training)
    return SwarmStatus(
        peers=len(live),
        training=num_training,
        round=swarm_round,
        round_left_s=round_left_s,
        # In a pipeline, every peer on the path of a micro-batch counts its tokens.
        tokens_per_s=math.fsum(peer.tokens_per_s for peer in live) / path_length,
        tokens=sum(record.tokens for record in records) // path_length,
        val_loss=newest.mean if newest else None,
        val_round=newest.round if newest else None,
        exchanges_ok=sum(record.exchanges_ok for record in records),
        exchanges_failed=sum(record.exchanges_failed for record in records),
        sent_bytes=sum(record.sent_bytes for record in records),
        received_bytes=sum(record.received_bytes for record in records),
    )


def _round_left_s(
    latest: Mapping[PeerId, SeenRecord], live: list[PeerStatus], manifest: Manifest, now_s: float
) -> float | None:
    """Seconds until the current round ends, by the median of the start times of the run that peers report."""
    training = [latest[PeerId(peer.peer)].record.run_started_at_s for peer in live if peer.state == "training"]
    reported = [started_at_s for started_at_s in training if started_at_s is not None]
    if not reported:
        return None
    round_s = manifest.sync.round_s
    return round_s - (now_s - median_low(reported)) % round_s


def _swarm_round(live: list[PeerStatus], seen: Iterable[SeenRecord]) -> int:
    rounds = [peer.round for peer in live if peer.state == "training"]
    if not rounds:  # the run is over or paused, and the page still shows its last round and its curve
        rounds = [item.record.round for item in seen if item.record.role == "trainer" and item.record.round]
    return sorted(rounds, reverse=True)[(len(rounds) - 1) // 2] if rounds else 0


def _newest_common(points: list[ValRound], num_training: int) -> ValRound | None:
    """The newest round in which at least half of the training peers have measured a loss. The mean over fewer peers
    would change too much while the others finish."""
    for point in reversed(points):
        if 2 * point.num_peers >= num_training:
            return point
    return points[-1] if points else None


def _credible_loss(manifest: Manifest) -> float:
    # An untrained model guesses uniformly, with a loss of ln(vocab_size). A bad start may double it, but not more.
    return 2.0 * math.log(manifest.model.vocab_size)


def _exchanges(stored: list[StoredExchange], latest: Mapping[PeerId, SeenRecord]) -> list[ExchangeStatus]:
    """The exchanges to list. Both partners report each exchange; if they report the same outcome, it is listed once."""
    once: dict[tuple[int, str, frozenset[PeerId | None]], StoredExchange] = {}
    for item in stored:
        once.setdefault((item.round, item.outcome, frozenset((item.peer, item.partner))), item)
    return [_exchange(item, latest) for item in list(once.values())[:MAX_EXCHANGES]]


def _exchange(item: StoredExchange, latest: Mapping[PeerId, SeenRecord]) -> ExchangeStatus:
    def name_of(peer: PeerId | None) -> str:
        if peer is None:
            return ""
        return display_name(latest[peer].record.name if peer in latest else "", peer)

    return ExchangeStatus(**item._asdict(), name=name_of(item.peer), partner_name=name_of(item.partner))


def _thinned(points: list[ValRound]) -> list[ValRound]:
    """At most MAX_POINTS points, evenly chosen, the first and the last among them."""
    if len(points) <= MAX_POINTS:
        return points
    return [points[i * (len(points) - 1) // (MAX_POINTS - 1)] for i in range(MAX_POINTS)]


def _warnings(store: StatusStore, peers: list[PeerStatus], manifest: Manifest, swarm_round: int) -> list[str]:
    found = []
    if store.problem is not None:
        found.append(f"The status history cannot be written ({store.problem}); check the disk. Training continues.")
    if lost := _lost_stages(manifest, peers):
        names = ", ".join(map(str, lost[:_NAMED_STAGES])) + " and others" * (len(lost) > _NAMED_STAGES)
        found.append(f"No peer holds stage {names} of the pipeline. Wait until a peer moves there, or add a peer.")
    for peer in peers:
        found += _peer_warnings(peer, store.latest[PeerId(peer.peer)], manifest, swarm_round)
    return found


def _lost_stages(manifest: Manifest, peers: list[PeerStatus]) -> list[int]:
    """Stages of a pipeline without a live peer. Empty if no peer is training."""
    if manifest.pipeline.stages == 1:
        return []
    held = {peer.stage for peer in peers if peer.state in _LIVE_STATES}
    is_any_training = any(peer.state == "training" for peer in peers)
    return [stage for stage in range(manifest.pipeline.stages) if stage not in held] if is_any_training else []


def _peer_warnings(peer: PeerStatus, seen: SeenRecord, manifest: Manifest, swarm_round: int) -> list[str]:
    name = display_name(peer.name, peer.peer)
    if peer.state == "silent":
        return [f"{name} has been silent for {peer.age_s:.0f} s. It may have lost its network connection or its power."]
    if peer.state == "leaving":
        return []
    found = []
    skew_s = seen.record.sent_at_s - seen.seen_at_s
    if abs(skew_s) > CLOCK_SKEW_S:
        direction = "ahead of" if skew_s > 0 else "behind"
        found.append(f"The clock of {name} is {abs(skew_s):.0f} s {direction} ours; set it by network time.")
    if peer.val_loss is not None and peer.val_loss > _credible_loss(manifest):
        found.append(
            f"{name} reports a held-out loss of {peer.val_loss:.3g}, which is worse than guessing. "
            "It is left out of the curve."
        )
    lag = swarm_round - peer.round
    if peer.state == "training" and lag > 1:
        found.append(f"{name} is {lag} rounds behind the swarm and trains alone until it has caught up.")
    return found
