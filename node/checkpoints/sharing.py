"""Keeps recent snapshots available for new peers.

The weights of the replicas always differ a little, so new peers cannot download parts from different replicas. Instead,
every few rounds one random trusted peer publishes its weights. A few other peers download this snapshot, compare its loss
with their own, and also offer it if it is as good. If no trusted peer trains, a verified one publishes, or else
any public one. Its snapshot is copied only after the bootstrap node has approved it.
"""

import functools
import hashlib
import math
from collections.abc import Iterable

from node.checkpoints.snapshots import Snapshots
from node.events import EventLog
from node.rounds.evaluation import MAX_EVALUATION_FRACTION
from node.swarm.announcement import Announcement
from node.swarm.progress import Progress
from protocol.identity import PeerId, RunId
from protocol.run.invitations import is_organisers_peer
from protocol.run.loss_scale import loss_margin
from protocol.run.records import TrainerRecord
from protocol.run.sizes import may_quantize_snapshots

NUM_KEEPERS = 4
"""Number of peers that store each snapshot, including its publisher."""
KEEPER_MARGIN = 0.3
"""A peer stores a snapshot whose loss is at most this much higher than its own, in nats per token. Some peers publish an
EMA of their weights and some do not, which makes a difference of up to 0.2."""


def drawn_order(run: RunId, round: int, peers: Iterable[PeerId]) -> list[PeerId]:
    """The peers in a random order for `round`, which is the same on every peer. The first one publishes a snapshot, and
    the next ones store copies."""
    return sorted(peers, key=lambda peer: hashlib.sha256(f"{run}/snapshot/{round}/{peer}".encode()).digest())


class Sharing:
    """Publishes and stores snapshots when this peer is chosen."""

    def __init__(
        self, snapshots: Snapshots, *, progress: Progress, announcement: Announcement, events: EventLog
    ) -> None:
        self._snapshots = snapshots
        self._run = snapshots.offers.run
        self._progress = progress
        self._announcement = announcement
        self._events = events
        self._offers = snapshots.offers
        self._peer = self._run.peer
        self._computed_s = 0.0
        """The computing time when this peer last stored a copy."""

    async def after_rounds(self, rounds: range) -> None:
        """Publish a snapshot if one is due after one of these rounds, and this peer is chosen."""
        # Snapshots of later rounds remain if this peer has gone back to the swarm's round.
        self._snapshots.withdraw(lambda ref: ref.round > rounds.stop)
        if self._run.is_over(rounds.stop):  # the final model follows, so skipped rounds need no snapshot
            if is_organisers_peer(self._announcement.certificate) and not self._run.replicas:
                return  # the check of a snapshot would only delay that of the final model
            rounds = rounds[-1:]
        round = next(filter(self._is_due, reversed(rounds)), None)
        if round is not None and self._order(round)[0] == self._peer:
            await self._snapshots.publish(round, may_quantize=may_quantize_snapshots(self._run.manifest))

    async def keep_copies(self) -> None:
        """Download and check the newest snapshot of another peer, if this peer is chosen to store a copy."""
        snapshots = self._snapshots
        newest_held = max((ref.round for ref in snapshots.held), default=-1)
        snapshots.delete_replaced()
        if self._has_last_weights() or self._would_delay_sites():
            return
        for ref in self._offers.snapshots:
            if self._run.member.is_trusted and self._is_early(ref.round):
                continue
            # With local data, all peers must measure a snapshot (protocol/run/local_losses.py).
            keepers = self._order(ref.round)[: None if self._run.manifest.has_local_data else NUM_KEEPERS]
            is_approved = ref == self._offers.approved
            is_new = (
                newest_held < ref.round and not self._run.facts.is_finished(ref) and ref.root not in snapshots.refused
            )
            if not is_new or self._peer not in keepers or not (is_approved or self._is_due(ref.round)):
                continue
            donors = [peer for peer in self._offers.holders(ref) if peer in keepers or is_approved]
            max_loss = functools.partial(self._max_loss, ref.round)
            if donors and await snapshots.download(ref, donors, max_loss=max_loss, may_quantize=True):
                self._computed_s = self._progress.evaluation_budget.computed_s
                if self._has_last_weights():  # a copy with the same weights would replace the result in our record
                    return
                snapshots.hold(ref)
                text = f"Stored a copy of the weights of round {ref.round} for new peers"
                self._events.detail("snapshot_kept", text, round=ref.round, root=ref.root[:12])
                return

    def _would_delay_sites(self) -> bool:
        """A site that hardly rests sets the pace of all sites. So it measures only the snapshots that it can afford."""
        sets_pace = self._run.manifest.has_local_data and not self._progress.why_slowed
        return sets_pace and not self._progress.evaluation_budget.allows(
            MAX_EVALUATION_FRACTION, since_s=self._computed_s
        )

    def _has_last_weights(self) -> bool:
        """Whether this peer has finished weights or a result. Other nodes then need no older snapshot from it."""
        return self._run.facts.has_finished_weights or self._announcement.result is not None

    def _is_early(self, round: int) -> bool:
        """Only the bootstrap node needs such a snapshot, since new peers can still start from the initial weights. Sending
        it would block the first exchanges, which matter most."""
        return self._run.facts.times.elapsed_s(round + 1) < self._run.facts.times.planned_s

    def _max_loss(self, round: int) -> float:
        own = self._progress.heldout_loss_after(round)
        return math.inf if own is None else own + loss_margin(self._run.manifest, nats=KEEPER_MARGIN, at=own)

    def _is_due(self, round: int) -> bool:
        """Whether a snapshot may be published after `round`. New peers can request additional snapshots. Requests can
        be faked, so they increase the rate at most fourfold."""
        if self._run.is_over(round):
            return False
        times = self._run.facts.times
        interval_s = self._run.manifest.sync.snapshot_interval_s
        publishers = self._run.trusted_replicas or ({} if self._run.member.is_trusted else self._run.replicas)
        known = {*self._snapshots.held, *(ref for record in publishers.values() for ref in record.snapshots)}
        newest = max((ref.round for ref in known if ref.round < round), default=-math.inf)
        has_waited = round - newest >= times.num_rounds_in(max(times.planned_s, interval_s / 4))
        return times.is_due(round, every_s=interval_s) or (self._offers.is_requested and has_waited)

    def _order(self, round: int) -> list[PeerId]:
        """`drawn_order` of all trainers: first the trusted ones, then the verified ones. Among each, peers with a limited
        rate come last, because a snapshot is as large as two to eight exchanges. An early snapshot comes from the peer
        on the bootstrap node's machine. With several buckets, the surveyors come first, because all peers see them.
        So the whole swarm wants one snapshot, and all its downloaders can help each other."""
        directory = self._run.directory
        seen_by_all = directory.surveyors if directory.level else []
        is_early = self._is_early(round)

        def rank(peer: PeerId, about: TrainerRecord | Announcement, *, is_trusted: bool) -> tuple[int, ...]:
            is_preferred = is_early and is_organisers_peer(about.certificate)
            trust = self._run.reputations.rank(peer, is_trusted=is_trusted)
            return not is_preferred, peer not in seen_by_all, trust, about.is_throttled

        ranks = {peer: rank(peer, record, is_trusted=record.is_trusted) for peer, record in self._run.replicas.items()}
        ranks[self._peer] = rank(self._peer, self._announcement, is_trusted=self._run.member.is_trusted)
        return sorted(drawn_order(self._run.manifest.run_id, round, ranks), key=ranks.__getitem__)
