"""Gives starting peers a checkpoint or the current weights, and all peers the same weights at the end of a run.

The weights of the replicas always differ a little. So every few rounds one random peer publishes its weights (in runs
without end, their mean over the last rounds) as a *snapshot*: a blob that is listed in the peer's record. A few other
peers download the snapshot, compare its loss with their own, and also list it if it is as good. Each peer that lists a
snapshot counts as a vote for it.

A peer starts from the first of these that is available:

1. its own checkpoint, if the other peers are at most MAX_RESUME_LAG rounds ahead
2. the newest snapshot with enough votes, if this peer measures a good loss as well; if no peer trains now, the copy of
   the organiser's bootstrap node (node/state/archive.py)
3. the initial weights, which every peer computes from the seed in the manifest

A peer also adopts a snapshot if its weights have diverged from those of the others, or if its machine slept for many
rounds.

At the end of a run the replicas average without training until they are close. Then the peer with the lowest held-out
loss publishes its weights, and all others check and adopt them, so that all peers hold exactly the same model.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import math
import statistics
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from torch import Tensor

from model.data.shards import RoundBatches
from model.formats.checkpoint import LoadedCheckpoint, load_newest, save_checkpoint
from node.events.log import EventLog
from node.machine.compute import Compute
from node.swarm.session import Session
from node.training.initial_model import max_weights_bytes
from node.training.trainer import TrainingState
from protocol.blob_transfer import BlobUnavailableError, Donors, fetch_blob
from protocol.blobs import BlobDamagedError, BlobStore, parse_blob_id
from protocol.directory import PeerRecord, SnapshotRef, SwarmView
from protocol.errors import CheckpointError, LlmNodeError, TransportError, UserError
from protocol.identity import BlobId, PeerId, RunId

NUM_VOTES = 3
"""Votes that a snapshot needs before a new peer uses it. With up to three trainers, more than half of them suffice."""
NUM_KEEPERS = 4
"""Number of peers that store each snapshot, including its publisher."""
NUM_KEPT = 2
"""Number of snapshots that a peer stores. The older one is kept, because others may still be downloading it."""
MAX_RESUME_LAG = 8
"""A peer continues from its own checkpoint if that is at most this many rounds behind, or as many as lie between two
snapshots."""
WAIT_FOR_STATE_S = 1200.0
"""A new peer tries for at least this long to get the current weights."""
LOOK_AGAIN_S = 0.5
NUM_LOOKS = 3
"""A new peer reads the directory this many times before it concludes that no other peer trains."""
JOINER_MARGIN, KEEPER_MARGIN, FINAL_MARGIN = 0.5, 0.3, 0.15
"""How much worse the loss of a snapshot may be (nats per token): for a new peer, compared with the losses that trainers
report; for a peer that stores a copy, or adopts the final model, compared with its own loss. Some peers publish mean
weights and some do not, which makes a difference of up to 0.2."""
MAX_DISTANCE = 0.5
"""Largest relative distance between a snapshot of a pipeline stage and this peer's weights. A stage alone has no
loss."""
_FILE = "snapshots.json"
SAVING_SHARE = 0.03
"""Saving may take this share of the time."""
BYTES_PER_S = 3e6
"""Long-term limit, because writing wears out SSDs: 5 TB in three weeks are about 1 % of the life of a common one."""


class Checkpoints:
    """Loads a peer's checkpoint at the start, and saves one after a round.

    Training pauses while a checkpoint is written, because writing in the background would need a copy of the whole
    state in memory. So large models are not saved after every round. A full disk only causes a warning. A checkpoint of
    another run is refused.

    Args:
        folder: where they are stored; None in simulations, which save none.
    """

    def __init__(self, folder: Path | None, *, compute: Compute, events: EventLog) -> None:
        self._folder, self._compute, self._events = folder, compute, events
        self._generation = 0
        self._next_at_s = float("-inf")
        """Loop time before which nothing is saved."""

    async def load(self) -> LoadedCheckpoint | None:
        """The newest checkpoint that is not damaged; None if none was ever saved.

        Raises:
            UserError: all checkpoints are damaged.
        """
        if self._folder is None:
            return None
        loaded = await self._compute.run(load_newest, self._folder)
        if loaded is not None:
            self._generation = loaded.generation
        return loaded

    async def restore(self, trainer: TrainingState, saved: LoadedCheckpoint) -> None:
        """Load a checkpoint into the trainer.

        Raises:
            UserError: the checkpoint belongs to another model.
        """
        try:
            await self._compute.run(trainer.restore, saved.tensors, saved.meta)
        except UserError:  # memory ran out
            raise
        except (KeyError, ValueError, RuntimeError) as error:
            raise UserError(
                f"the checkpoint in {self._folder} does not fit this run ({error}); move it away to start afresh"
            ) from None

    async def save(self, trainer: TrainingState, batches: RoundBatches | None, *, final: bool = False) -> bool:
        """Save the trainer's state, unless the last save was too short a time ago. A `final` save is never skipped.

        Returns:
            False if saving failed.
        """
        loop, folder = asyncio.get_running_loop(), self._folder
        if folder is None or (loop.time() < self._next_at_s and not final):
            return True
        generation = self._generation = self._generation + 1

        def write() -> tuple[float, float]:
            started_s = time.perf_counter()
            tensors, meta = trainer.checkpoint(batches)
            save_checkpoint(folder, tensors, meta, generation=generation)
            num_bytes = sum(tensor.nbytes for tensor in tensors.values())
            return time.perf_counter() - started_s, num_bytes / BYTES_PER_S

        try:
            seconds, pause_s = await self._compute.run(write)
        except CheckpointError as error:
            self._events.emit("checkpoint_failed", reason=str(error))
            return False
        self._next_at_s = loop.time() + max(seconds / SAVING_SHARE, pause_s)
        self._events.emit("checkpoint_saved", seconds=round(seconds, 3))
        return True


@dataclass(frozen=True, slots=True)
class Candidate:
    """A snapshot and the peers that list it."""

    ref: SnapshotRef
    voters: tuple[PeerId, ...]


def drawn_order(run: RunId, round: int, peers: Iterable[PeerId]) -> list[PeerId]:
    """The peers in a random order for `round`, which is the same on every peer. The first one publishes a snapshot, and
    the next ones store copies."""
    return sorted(peers, key=lambda peer: hashlib.sha256(f"{run}/snapshot/{round}/{peer}".encode()).digest())


def choose_snapshots(trainers: Mapping[PeerId, PeerRecord]) -> list[Candidate]:
    """Snapshots that a new peer may use, newest first. If there are exactly three trainers, two votes are enough, but
    snapshots with three votes come first. Snapshots with too few votes, or of a future round, may be fakes and are ignored."""
    votes: dict[SnapshotRef, list[PeerId]] = {}
    for peer, record in trainers.items():
        for ref in set(record.snapshots):
            votes.setdefault(ref, []).append(peer)
    rounds = sorted(record.round for record in trainers.values())
    newest = rounds[len(rounds) // 2] if rounds else 0
    quorum, majority = min(NUM_VOTES, len(trainers)), len(trainers) // 2 + 1
    candidates = [Candidate(ref, tuple(sorted(voters))) for ref, voters in votes.items() if ref.round <= newest + 1]
    credible = [each for each in candidates if len(each.voters) >= min(quorum, majority)]
    return sorted(credible, key=lambda each: (len(each.voters) < quorum, -each.ref.round, each.ref.root))


class SnapshotStore:
    """The snapshots in a blob store, with a list of them in a file, so that the next session can remove old ones.

    The store contains the blobs of all runs, and a snapshot looks like any other blob. So a snapshot is listed before
    its download begins. A blob that already exists is never listed: a peer could name any blob as a snapshot, which
    would then be deleted.

    Args:
        folder: the run's folder; None writes no list.
    """

    def __init__(self, store: BlobStore, folder: Path | None) -> None:
        self.blobs = store
        self._file = None if folder is None else folder / _FILE
        self._roots: set[str] = set()
        if self._file is not None:
            with contextlib.suppress(OSError, ValueError, TypeError):
                self._roots = {parse_blob_id(root) for root in json.loads(self._file.read_text())}

    def add(self, root: str) -> None:
        """Add a snapshot to the list."""
        self._roots.add(root)
        self._write()

    def remove(self, root: str) -> None:
        """Delete a listed snapshot, even if it is only partly downloaded."""
        if root not in self._roots:
            return
        with contextlib.suppress(UserError):  # if the disk cannot be written, the next session deletes the snapshot
            self.blobs.remove(BlobId(root))
            self._roots.discard(root)
            self._write()

    def remove_others(self, held: Iterable[str]) -> None:
        """Delete all listed snapshots except these."""
        for root in self._roots - set(held):
            self.remove(root)

    def _write(self) -> None:
        if self._file is not None:
            with contextlib.suppress(OSError):  # without the list, old snapshots stay on the disk
                self._file.with_suffix(".tmp").write_text(json.dumps(sorted(self._roots)))
                self._file.with_suffix(".tmp").replace(self._file)


class Rebuilder(Protocol):
    """Restores a pipeline stage that has lost all its peers (see node/state/archive.py)."""

    def swarm_round(self) -> int: ...

    async def rebuild(self, *, newer_than: int | None, has_checkpoint: bool) -> bool: ...


class StateSync:
    """Exchanges snapshots with the other peers for one trainer.

    Args:
        view: the peers that train the same part of the model.
    """

    def __init__(self, session: Session, *, trainer: TrainingState, view: SwarmView) -> None:
        self._session, self._trainer, self._view = session, trainer, view
        self._peer, self._run = session.identity.peer_id, session.manifest.run_id
        self._interval = session.manifest.sync.snapshot_rounds
        self._snapshots = SnapshotStore(session.service.store, session.folder)
        self._waiting_since_s = 0.0
        self._loss: float | None = None
        """Held-out loss of the last snapshot that was checked."""
        self._refused: set[str] = set()
        """Roots of snapshots that were invalid or too bad."""
        self._last_round = math.inf
        """The last round that this peer has finished; infinite if there is none yet."""
        self._slept_after, self._looks_until = 0.0, -1
        """After this machine has slept: the round before that, and the round until which newer weights are looked for."""

    @property
    def held(self) -> list[SnapshotRef]:
        """Snapshots that this peer stores and lists in its record, newest last."""
        return self._session.progress.snapshots

    # ---- starting

    async def start(self, checkpoints: Checkpoints, *, rebuilder: Rebuilder | None = None) -> int | None:
        """Load the weights from which this peer starts into the trainer.

        Args:
            checkpoints: this peer's own checkpoints.
            rebuilder: only for a pipeline stage, which may have lost all its peers.

        Returns:
            The position in the round's data if a checkpoint was saved within a round, else None.

        Raises:
            UserError: the checkpoints are damaged or belong to another run, or the run has ended without this peer.
            TransportError: the other peers have trained, but no usable snapshot is available.
        """
        saved = await checkpoints.load()
        if saved is not None:
            self._trainer.count_earlier(saved.meta)  # even if it then starts from other peers' weights
        swarm_round = await self._look_for_swarm()
        if swarm_round is None:
            self._check_not_over(None if saved is None else saved.meta["round"])
        others_round = swarm_round or max((record.round for record in self._organiser().values()), default=0)
        if swarm_round is None and rebuilder is not None:
            others_round = rebuilder.swarm_round()
        cursor: int | None = None
        is_recent = saved is not None and others_round - saved.meta["round"] <= max(MAX_RESUME_LAG, self._interval)
        if swarm_round is None and rebuilder is not None:
            newer_than = saved.meta["round"] if saved is not None and is_recent else None
            if await rebuilder.rebuild(newer_than=newer_than, has_checkpoint=saved is not None):
                await self._publish(self._trainer.round)  # new peers of this stage need the weights at once
                return None
        if saved is not None and is_recent:
            cursor = await self._resume(saved, checkpoints)
        else:
            try:
                adopted = await self._fetch_state()
            except (TransportError, UserError):
                if saved is None:
                    raise
                adopted = False
            if not adopted and saved is not None:  # an old checkpoint is better than none
                cursor = await self._resume(saved, checkpoints)
                if self._trainer.round < others_round:
                    self._trainer.round, cursor = others_round, None
            elif not adopted and swarm_round:
                self._trainer.round = swarm_round
        self._snapshots.remove_others(ref.root for ref in self.held)  # last, so that downloads can be continued
        return cursor

    def _check_not_over(self, own_round: int | None) -> None:
        """Refuse to start if the run has ended, because this peer would train it again, alone. A peer that has nearly
        finished may finish it."""
        total = self._session.manifest.sync.total_rounds
        if not any(0 < total <= organiser.round for organiser in self._organiser().values()):
            return
        if own_round is None or total - own_round > max(MAX_RESUME_LAG, self._interval):
            raise UserError(
                f"this run ended after {total} rounds; join another run, or ask its organiser for the model"
            )

    def _organiser(self) -> dict[PeerId, PeerRecord]:
        """The record of the organiser's bootstrap node, if it is online."""
        organiser = self._session.manifest.organiser
        records = self._session.service.directory.peers.items()
        return {peer: record for peer, record in records if peer == organiser and record.role == "bootstrap"}

    async def _resume(self, saved: LoadedCheckpoint, checkpoints: Checkpoints) -> int | None:
        trainer = self._trainer
        await checkpoints.restore(trainer, saved)
        self._session.events.emit("resumed", round=trainer.round, step=trainer.steps_in_round, tokens=trainer.tokens)
        self._last_round = trainer.round  # if the next round is much later, `after_round` looks for newer weights
        cursor: int | None = saved.meta["cursor"]
        return cursor

    async def _look_for_swarm(self) -> int | None:
        """The median round of the live trainers; None if several looks at the directory find none."""
        for look in range(NUM_LOOKS):
            if look:
                await asyncio.sleep(LOOK_AGAIN_S)
            await self._view.refresh()
            if (swarm_round := self._swarm_round()) is not None:
                return swarm_round
        return None

    async def _fetch_state(self) -> bool:
        """Adopt a snapshot; returns False if no peer has completed more than one round, so that this peer can start
        from the initial weights."""
        self._waiting_since_s = asyncio.get_running_loop().time()
        looks = swarm_round = 0
        progress, events = self._session.progress, self._session.events
        try:
            while True:
                if await self._adopt_best():
                    return True
                looks += 1
                seen_round = self._swarm_round()
                swarm_round = swarm_round if seen_round is None else seen_round  # a single look may miss the peers
                # If no peer trains now, the weights may still come from the organiser's node.
                is_offered = not self._view.trainers and any(ref.root not in self._refused for ref in self._offers())
                if swarm_round <= 1 and not is_offered and looks >= NUM_LOOKS:
                    return False
                patience_s = max(WAIT_FOR_STATE_S, (self._interval + 1) * self._session.manifest.sync.round_s)
                if asyncio.get_running_loop().time() >= self._waiting_since_s + patience_s:
                    raise TransportError("no usable weights of this run could be downloaded; try again in a minute")
                if looks == NUM_LOOKS:
                    progress.wants_state = True
                    events.emit("waiting_for_state")
                await asyncio.sleep(LOOK_AGAIN_S)
        finally:
            progress.wants_state = False

    async def _adopt_best(self, *, newer_than: float = -1, limit: float = math.inf) -> bool:
        """Try to adopt a snapshot, beginning with the best one; returns whether one was adopted.

        The directory is read again before each attempt, because the peers may have replaced their snapshots during a
        long download.

        Args:
            newer_than: only snapshots of later rounds are tried.
            limit: only those with a lower held-out loss are adopted.
        """
        tried = set(self._refused)
        while True:
            await self._view.refresh()
            found = choose_snapshots(self._donors())
            untried = [each for each in found if each.ref.root not in tried and each.ref.round > newer_than]
            if not untried:
                return False
            self._remove_replaced()
            ref = untried[0].ref
            tried.add(ref.root)
            weights = await self._fetch(ref, untried[0].voters)
            if weights is None or not await self._passes(ref, weights, limit=self._reported_loss() + JOINER_MARGIN):
                continue
            if self._loss is not None and self._loss >= limit:
                continue
            round = self._trainer.round
            if self._last_round == math.inf:  # this peer has not trained yet
                round = self._swarm_round() or ref.round
            await self._adopt(ref, weights, round=round)
            self._hold(ref)
            return True

    async def _adopt(self, ref: SnapshotRef, weights: dict[str, Tensor], *, round: int) -> None:
        await self._session.compute.run(self._trainer.adopt, weights, round)
        self._trainer.is_shared = True
        self._session.events.emit("state_adopted", round=ref.round, loss=self._loss, donors=len(self._holders(ref)))

    # ---- helping others

    async def after_round(self, round: int) -> None:
        """Adopt a snapshot if our weights have diverged from the others, or if this machine slept for many rounds. Publish a
        snapshot if it is our turn."""
        if round - self._last_round > max(MAX_RESUME_LAG, self._interval):
            self._slept_after, self._looks_until = self._last_round, round + self._interval
        self._last_round = round
        with contextlib.suppress(UserError):  # if there is no memory or disk space now, try again after the next round
            if self._trainer.replica.admission.has_diverged:
                self._session.events.emit("diverged_from_swarm", round=round)
                # A peer that is much faster than the others is far away, too, but its weights are better than theirs.
                own = self._trainer.flat.views(self._trainer.result)
                own_loss = await self._session.compute.run(self._trainer.evaluate, own)
                self._loss = None
                is_replaced = await self._adopt_best(limit=math.inf if own_loss is None else own_loss)
                if not is_replaced and None not in (own_loss, self._loss):  # theirs are worse
                    self._trainer.replica.admission.trust_ourselves()
            elif round <= self._looks_until:
                # Hostile peers can pretend that many rounds have passed. So only weights with a lower loss are adopted.
                own_loss = self._session.progress.val_loss
                limit = math.inf if own_loss is None else own_loss
                if await self._adopt_best(newer_than=self._slept_after, limit=limit):
                    self._looks_until = -1
        # Drop snapshots of later rounds, which remain if this peer has gone back to the swarm's round.
        self._session.progress.snapshots = [ref for ref in self.held if ref.round <= round + 1]
        if self._is_due(round) and self._order(round)[0] == self._peer:
            await self._publish(round)

    def _is_due(self, round: int) -> bool:
        """Whether a snapshot may be published after `round`. New peers can request additional snapshots. Requests can
        be faked, so they increase the rate at most fourfold."""
        if 0 < self._session.manifest.sync.total_rounds <= round:  # now all peers adopt the final model instead
            return False
        is_wanted = any(record.wants_state for record in self._view.peers.values())
        newest = max((ref.round for ref in {*self.held, *self._offers()} if ref.round < round), default=-self._interval)
        return (round + 1) % self._interval == 0 or (is_wanted and round - newest >= max(1, self._interval // 4))

    def _order(self, round: int) -> list[PeerId]:
        return drawn_order(self._run, round, [self._peer, *self._view.trainers])

    async def _publish(self, round: int) -> None:
        try:
            data = await self._session.compute.run(self._trainer.snapshot)
            root = await asyncio.to_thread(self._snapshots.blobs.put, data)
        except UserError as error:  # too little memory or disk space, but training can go on
            self._session.events.emit("snapshot_failed", round=round, reason=str(error))
            return
        self._snapshots.add(root)
        self._hold(SnapshotRef(round=round, root=root))
        self._session.events.emit("snapshot_published", round=round, root=root[:12])

    async def keep_copies(self) -> None:
        """Download and check the newest snapshot of another peer, if it is this peer's turn to store a copy."""
        newest_held = max((ref.round for ref in self.held), default=-1)
        self._remove_replaced()
        for ref in sorted(self._offers(), key=lambda ref: -ref.round):
            keepers = self._order(ref.round)[:NUM_KEEPERS]
            is_possible = newest_held < ref.round <= (self._swarm_round() or 0) + 1 and ref.root not in self._refused
            if not is_possible or self._peer not in keepers or not self._is_due(ref.round):
                continue
            donors = [peer for peer in self._holders(ref) if peer in keepers]
            weights = await self._fetch(ref, donors) if donors else None
            if weights is None:
                continue
            own = self._session.progress.val_loss_after(ref.round)
            if await self._passes(ref, weights, limit=math.inf if own is None else own + KEEPER_MARGIN):
                self._hold(ref)
                self._session.events.emit("snapshot_kept", round=ref.round, root=ref.root[:12])
                return

    def _donors(self) -> Mapping[PeerId, PeerRecord]:
        """The peers whose snapshots may be used: the trainers, or the organiser's node if there are none."""
        return self._view.trainers or self._organiser()

    def _offers(self) -> set[SnapshotRef]:
        return {ref for record in self._donors().values() for ref in record.snapshots}

    def _remove_replaced(self) -> None:
        """Delete partly downloaded snapshots that no peer offers any more, because they would fill the disk."""
        self._snapshots.remove_others(ref.root for ref in [*self.held, *self._offers()])

    def delete_snapshots(self) -> None:
        """Delete all snapshots, because this peer leaves or moves to another stage. Its last record still lists them, so that
        others know which copies to trust."""
        self._snapshots.remove_others([])

    def _hold(self, ref: SnapshotRef) -> None:
        held = sorted([*(each for each in self.held if each.root != ref.root), ref], key=lambda each: each.round)
        for old in held[:-NUM_KEPT]:
            self._snapshots.remove(old.root)
        self._session.progress.snapshots = held[-NUM_KEPT:]

    # ---- the end of a run

    async def agree_on_one_model(self, *, until_s: float, patience_s: float) -> bool:
        """Give all peers the same final weights, after they have averaged without training.

        The peer that reports the lowest held-out loss publishes its weights. If it does not, the next one does. If two
        peers have published, all adopt the weights that more peers list.

        Args:
            until_s: event loop time until which this peer waits for the first publisher, and then for slower peers to
                adopt the weights.
            patience_s: additional seconds to wait for each further publisher.

        Returns:
            Whether at least one other peer holds the same model.
        """
        final, loop = self._session.manifest.sync.total_rounds, asyncio.get_running_loop()
        deadline_s, skipped, is_shared = until_s, set[PeerId](), False
        while True:
            await self._view.refresh()
            own = next((ref for ref in self.held if ref.round == final), None)
            listed = [own] if own is not None else []
            for record in (self._view.trainers | self._organiser()).values():
                listed += [ref for ref in record.snapshots if ref.round == final and ref.root not in self._refused]
            best = max(listed, key=lambda ref: (listed.count(ref), ref.root), default=None)
            is_shared |= own is not None and listed.count(own) > 1
            is_late = loop.time() >= deadline_s
            have_all = all(own in record.snapshots for record in self._view.trainers.values())
            if best is not None and best == own and (is_late or have_all):
                return is_shared
            leader = next((peer for peer in self._by_loss(final) if peer not in skipped), None)
            if best is not None and best != own:
                is_shared = await self._take_over(best)
                if not is_shared and is_late:
                    return False
            elif best is None and leader == self._peer:
                await self._publish(final)
                skipped.add(self._peer)  # if the disk is full, the next peer publishes
                await self._session.service.beat()
            elif leader is None:
                return False
            elif is_late:
                skipped.add(leader)
                deadline_s = loop.time() + patience_s
            await asyncio.sleep(LOOK_AGAIN_S)

    def _by_loss(self, round: int) -> list[PeerId]:
        """All live trainers, the one with the lowest held-out loss first, and those without a loss last, in random
        order."""
        reported = {peer: record.val_loss for peer, record in self._view.trainers.items()}
        reported[self._peer] = self._session.progress.val_loss
        losses = {peer: math.inf if loss is None else loss for peer, loss in reported.items()}
        return sorted(self._order(round), key=lambda peer: losses[peer])

    async def _take_over(self, ref: SnapshotRef) -> bool:
        """Replace our final weights by another peer's, if they are available and as good; returns whether they were."""
        # The holders may leave during the download. By then the organiser's node has a copy.
        weights, own = await self._fetch(ref, lambda: self._holders(ref)), self._session.progress.val_loss
        limit = math.inf if own is None else own + FINAL_MARGIN
        if weights is None or not await self._passes(ref, weights, limit=limit):
            return False
        await self._adopt(ref, weights, round=ref.round)
        self._session.progress.snapshots = [each for each in self.held if each.round != ref.round]
        self._hold(ref)
        await self._session.service.beat()
        return True

    # ---- shared

    async def _fetch(self, ref: SnapshotRef, donors: Donors) -> dict[str, Tensor] | None:
        """Download and read a snapshot; None if it is not available now or not valid."""
        service, limit = self._session.service, max_weights_bytes(self._session.manifest)
        if not service.store.has(BlobId(ref.root)):
            self._snapshots.add(ref.root)
        try:
            await fetch_blob(
                BlobId(ref.root), transport=service.transport, store=service.store, donors=donors, max_bytes=limit
            )
            data = await asyncio.to_thread(service.store.read, BlobId(ref.root))
        except LlmNodeError as error:
            is_own_fault = isinstance(error, UserError) and not isinstance(error, BlobDamagedError)
            if is_own_fault and self._session.progress.state == "joining":
                raise  # the disk is full, so it is useless to try again
            if isinstance(error, BlobUnavailableError) and error.has_progress:
                # The peers replaced the snapshot during a long download. The next one gets the full time again.
                self._waiting_since_s = asyncio.get_running_loop().time()
            self._session.events.emit("state_unavailable", round=ref.round, root=ref.root[:12], reason=str(error))
            return None
        try:
            return await self._session.compute.run(self._trainer.read_snapshot, data)
        except CheckpointError as error:
            self._refuse(ref, str(error))
            return None

    async def _passes(self, ref: SnapshotRef, weights: dict[str, Tensor], *, limit: float) -> bool:
        """Check the held-out loss of a snapshot or, for a pipeline stage, its distance from our weights; returns
        whether it is good enough."""
        loss = self._loss = await self._session.compute.run(self._trainer.evaluate, weights)
        if loss is not None:
            problem = "" if loss < limit else f"their held-out loss of {loss:.2f} is too high"
        else:
            distance = await self._session.compute.run(self._trainer.distance, weights)
            can_compare = self._trainer.is_shared and not self._trainer.replica.admission.has_diverged
            is_near = distance <= MAX_DISTANCE or not can_compare
            problem = "" if is_near else "they are too far from the weights of this peer"
        if problem:
            self._refuse(ref, problem)
        return not problem

    def _refuse(self, ref: SnapshotRef, reason: str) -> None:
        self._refused.add(ref.root)
        self._snapshots.remove(ref.root)
        self._session.events.emit("state_refused", round=ref.round, root=ref.root[:12], reason=reason)

    def _reported_loss(self) -> float:
        """The median of the held-out losses that the trainers report, or the loss of random guessing if there is none.
        False reports of a minority hardly change a median."""
        losses = [record.val_loss for record in self._view.trainers.values() if record.val_loss is not None]
        return statistics.median_low(losses) if losses else math.log(self._session.manifest.model.vocab_size)

    def _swarm_round(self) -> int | None:
        rounds = [record.round for record in self._view.trainers.values()]
        return statistics.median_low(rounds) if rounds else None

    def _holders(self, ref: SnapshotRef) -> list[PeerId]:
        records = self._view.trainers | self._organiser()
        return [peer for peer, record in records.items() if ref in record.snapshots]
