"""A peer that stops or pauses hands over the training that no other node has.

    save the checkpoint ─► offer the newest weights ─► wait until another node has them

The rule is the same for a full model, a script and the stages of a machine. Only their `NewestWeights` differ.
The upload is skipped only after an acknowledgement: the organiser has approved the weights, or another peer has answered
that it has their training.

The wait has no fixed length, because a large model needs an hour on a home uplink. It ends when the upload stalls,
when no node can take the weights, or when the owner skips it. A paused peer stays online anyway, so it offers its
weights for the whole pause. They are sent from the disk, after the model's memory has been freed.
"""

import asyncio
import contextlib
from abc import ABC, abstractmethod

from node.checkpoints.available_snapshots import AvailableSnapshots
from node.checkpoints.snapshots import Snapshots
from node.peer.lifecycle import Lifecycle, PeerState
from node.swarm.session import Session
from node.units import size
from protocol.blobs.store import LEAF_BYTES
from protocol.blobs.transfer import WINDOW_LEAVES
from protocol.deadlines import LONG_PATIENCE_S, QUICK_REPLY_S, URGENT_BEAT_S
from protocol.discovery.fresh_records import ask_for_record
from protocol.errors import UserError
from protocol.identity import BlobId, PeerId
from protocol.run.choice import choose
from protocol.run.invitations import is_organisers_peer
from protocol.run.records import LedgerState, WeightsRecord, of_role
from protocol.run.rollbacks import same_history
from protocol.run.sizes import deadlines_of
from protocol.wire.messages import MIN_BYTES_PER_S

_MAX_ASKED = 3
"""If so many peers have failed to acknowledge, the upload begins."""
_NO_RECEIVER = "no node that can take the weights is online"
_STALLED = "the upload makes no progress"


class NewestWeights(ABC):
    """The weights with which a peer has stopped training."""

    @abstractmethod
    def are_shared(self) -> bool:
        """Whether the run can continue from their training without this peer."""

    @abstractmethod
    def successors(self) -> list[PeerId]:
        """The peers that must confirm their records before `are_shared` can be relied on."""

    @abstractmethod
    def have_receiver(self) -> bool:
        """Whether a node that would download them is online."""

    @abstractmethod
    def blobs(self) -> list[str]:
        """The ids under which they are offered; empty if they are not stored."""

    @abstractmethod
    def withdraw(self) -> None:
        """Delete what was stored only for the hand-over."""


class NewestSnapshot(NewestWeights):
    """The weights of a full model or of a script. This object has no reference to the learner."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._run = session.run
        self._offers = AvailableSnapshots(session.run)

    def are_shared(self) -> bool:
        run = self._run
        if not run.member.is_trusted:
            return bool(run.replicas or self._session.announcement.result) or not self._session.progress.session_tokens
        return self._is_approved() or bool(self.successors())

    def successors(self) -> list[PeerId]:
        run = self._run
        if not run.member.is_trusted or self._session.announcement.result is not None or self._is_approved():
            return []
        # One is enough, but it must be the same one after its answer has changed the directory's order.
        return sorted(run.successors(run.facts.trained.state) or self._leaving_with_more())[:1]

    def _is_approved(self) -> bool:
        run = self._run
        approved = self._offers.approved
        if approved is not None and run.bootstrap_record is not None and run.bootstrap_record.wants_state:
            approved = None  # the bootstrap node has lost it
        if (result := self._session.announcement.result) is not None:  # all scripts leave with these weights
            candidates = map(run.facts.candidate, filter(None, (result, approved)))
            return approved is not None and choose(candidates, run.facts.policy()).winner.root == approved.root
        than = LedgerState() if approved is None else approved.ledger
        return not run.has_more_training(run.facts.trained.state, than=than)

    def _leaving_with_more(self) -> list[PeerId]:
        """If several peers stop together, only the one with the most training uploads. The organiser's own peer
        stays too, because the bootstrap node may end with it."""
        run = self._run
        if is_organisers_peer(self._session.announcement.certificate):
            return []
        own = run.facts.training_in(run.facts.trained.state), run.peer
        return [
            peer
            for peer, record in run.directory.handing_over.items()
            if record.ledger is not None and (run.facts.training_in(record.ledger), peer) > own
        ]

    def have_receiver(self) -> bool:
        """A peer that stands by comes back when the faster ones stop."""
        records = self._run.directory.peers.values()
        return any(r.is_trusted and (r.state != "paused" or r.pause_reason == "standby") for r in records)

    def blobs(self) -> list[str]:
        return [ref.root for ref in self._session.announcement.snapshots]

    def withdraw(self) -> None:
        self._session.node.pins.replace("snapshots", [])


class HandOver:
    """The hand-overs of one peer. After a training phase, call `offer` or `offer_snapshot`, then `wait`, then `end`."""

    def __init__(self, session: Session, lifecycle: Lifecycle) -> None:
        self.problem = ""
        """A sentence for the owner, if the last hand-over has failed."""
        self._session = session
        self._run = session.run
        self._store = session.node.store
        self._lifecycle = lifecycle
        self._weights: NewestWeights | None = None
        self._sizes: dict[BlobId, int] = {}
        self._is_skipped = False
        self._shown_fraction = 1.0

    def expect(self) -> None:
        """Call this when training begins. Once it stops, new peers wait for these weights."""
        self.problem = ""
        self._session.announcement.may_hand_over = True

    def skip(self) -> bool:
        """Leave as soon as the checkpoint is saved. Returns False if there is nothing to skip."""
        was_skipped = self._is_skipped
        self._is_skipped = True
        self._run.facts.changes.notify()
        return self._session.announcement.may_hand_over and not was_skipped

    def offer(self, weights: NewestWeights) -> None:
        """Hand over weights that are in the blob store."""
        self._weights = weights
        stored = filter(self._store.has, map(BlobId, weights.blobs()))
        self._sizes = {blob: self._store.path(blob).stat().st_size for blob in stored}
        self._store.uploads = {blob: {} for blob in self._sizes}

    async def offer_snapshot(self, snapshots: Snapshots) -> bool:
        """Publish the learner's newest weights if another node needs them; returns whether they are offered."""
        state = snapshots.state
        if self._lifecycle.state not in (PeerState.PAUSED, PeerState.LEAVING) or self._run.is_over(state.round):
            return False
        result = self._session.announcement.result
        weights = NewestSnapshot(self._session)
        obstacle = self._obstacle(unsent_bytes=state.result.nbytes)
        if not obstacle:  # otherwise no peer must rely on this one
            await self.announce()
        if self._is_obsolete() or await self.is_acknowledged(weights):
            return False
        if obstacle or not (self._is_paused or weights.have_receiver()):
            self._report_problem(obstacle or _NO_RECEIVER)
            return False
        snapshots.withdraw(lambda ref: ref != result)
        snapshots.delete_unheld()
        if result is None:
            with contextlib.suppress(UserError):  # a script has been killed, or memory ran out
                await self._session.compute.run(state.take_newest_result)
                await snapshots.publish(state.round)
        self.offer(weights)
        return True

    async def wait(self) -> None:
        """Wait until another node has the offered weights, or until that has failed. Then `end` is called."""
        if self._weights is not None:
            await self.announce()
            if not await self.is_acknowledged(self._weights):
                await self._upload(self._weights)
        self.end()

    def end(self) -> None:
        """Stop offering the weights."""
        self._session.announcement.may_hand_over = False
        self._store.uploads = {}
        self._show_progress(1.0)
        if self._weights is not None:
            self._weights.withdraw()
            self._weights = None

    async def is_acknowledged(self, weights: NewestWeights) -> bool:
        """Whether `are_shared` still holds after its successors have been asked for their present records."""
        node = self._session.node
        asked: set[PeerId] = set()
        while weights.are_shared():
            if not (unasked := set(weights.successors()) - asked):
                return True
            if len(asked) >= _MAX_ASKED:
                break
            asked |= unasked
            await asyncio.gather(
                *(ask_for_record(peer, transport=node.transport, directory=node.directory) for peer in sorted(unasked))
            )
        return False

    async def _upload(self, weights: NewestWeights) -> None:
        events = self._session.events
        loop = asyncio.get_running_loop()
        total_bytes = sum(self._sizes.values())
        if total_bytes and weights.have_receiver():
            text = f"No other node has this peer's newest training; handing over {size(total_bytes)}"
            events.info("hand_over_started", text + ". Ctrl-C skips this" * (not self._is_paused), bytes=total_bytes)
        progress_at_s = loop.time()
        served_bytes = 0
        while not await self.is_acknowledged(weights):
            if self._is_obsolete():
                return
            uploads = [by_peer.values() for by_peer in self._store.uploads.values()]
            if (to_all_bytes := sum(map(sum, uploads))) > served_bytes:
                served_bytes = to_all_bytes
                progress_at_s = loop.time()
            sent_bytes = sum(max(upload, default=0) for upload in uploads)
            if obstacle := self._obstacle(unsent_bytes=total_bytes - sent_bytes) or self._defect():
                self._report_problem(obstacle)
                return
            if weights.have_receiver() and loop.time() < progress_at_s + self._patience_s(total_bytes):
                self._show_progress(min(sent_bytes / total_bytes, 0.99))  # the receiver's check is the rest
            else:
                self._report_problem(_STALLED if weights.have_receiver() else _NO_RECEIVER)
                if not self._is_paused:
                    return
            if not weights.have_receiver():
                progress_at_s = loop.time()
            await self._run.facts.changes.wait(URGENT_BEAT_S)
        self.problem = ""
        events.info("handed_over", "Another node has the newest weights now")

    @property
    def _is_paused(self) -> bool:
        return self._lifecycle.state is PeerState.PAUSED

    def _is_obsolete(self) -> bool:
        """Whether the run has no use for this peer's weights any more."""
        node = self._session.node
        is_excluded = bool(node.membership.problem(self._run.peer, node.resources.certificate))
        is_rolled_back = not same_history(node.facts.control, self._session.announcement)
        return is_excluded or is_rolled_back or node.facts.has_ended or self._lifecycle.state is PeerState.FOLLOWING

    def _obstacle(self, *, unsent_bytes: int) -> str:
        """Why this peer may not send its weights; empty if it may. The transport enforces the owner's rates."""
        if not self._run.member.is_trusted:
            return "the organiser takes only the regular snapshots of a public peer"
        if self._is_skipped:
            return "you skipped the hand-over"
        if unsent_bytes > self._session.node.transport.traffic.quota_left_bytes:
            return "the upload would exceed your monthly quota"
        return ""

    def _defect(self) -> str:
        if not self._sizes:
            return "the weights could not be stored for the upload"
        bootstrap = self._run.bootstrap_record
        is_rejected = bootstrap is not None and any(blob in bootstrap.rejected for blob in self._sizes)
        return "the weights have failed the bootstrap node's check" if is_rejected else ""

    def _patience_s(self, total_bytes: int) -> float:
        """The longest time without a new request. The receiver may first end its round, or measure a loss."""
        records = of_role(WeightsRecord, self._run.directory.peers).values()
        reported_s = max((record.evaluation_s for record in records if record.is_trusted), default=0.0)
        in_flight_s = min(total_bytes, WINDOW_LEAVES * LEAF_BYTES) / MIN_BYTES_PER_S
        deadlines = deadlines_of(self._run.manifest)
        return LONG_PATIENCE_S + in_flight_s + deadlines.round_s + deadlines.evaluation_s(reported_s)

    async def announce(self) -> None:
        """Publish this peer's record, and then read the directory. So of two peers that stop together, one sees that it is last."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(QUICK_REPLY_S):
                await self._session.node.beat()

    def _show_progress(self, fraction: float) -> None:
        if (fraction := round(fraction, 3)) != self._shown_fraction:
            self._shown_fraction = fraction
            self._session.events.detail("weights_progress", doing="Handing over the weights", fraction=fraction)

    def _report_problem(self, reason: str) -> None:
        self._show_progress(1.0)
        text = (
            f"The newest training is only on this machine, because {reason}. "
            "If other peers train before this one returns, they may start from older weights"
        )
        if text != self.problem:
            self.problem = text
            self._session.events.info("not_handed_over", text, reason=reason)
