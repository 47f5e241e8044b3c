"""Decides which part of the model a peer trains.

The manifest says whether the model is split into stages. If so, each peer chooses a stage: that of its own checkpoint,
or else the one whose peers are slowest in total. Peers that join at the same time would all choose the same stage. So
each peer announces its choice and reads the directory again. If its stage then has too many peers, one of the new
peers, determined by a hash, chooses again.

Later a peer moves to another stage if that has lost all its peers, or if it is the slowest one and would become at
least 25 % faster. All peers compute the same order of candidates, and the first candidate moves. If it cannot, because
its memory is too small, the next candidate moves a little later. A move costs the rest of the round, so it must be
found useful at several looks at the directory in a row.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from statistics import median

from node.swarm.session import Session
from node.training.memory_estimate import Forecast
from protocol.directory import Directory, PeerRecord, SwarmView
from protocol.identity import PeerId
from protocol.manifest import Manifest

Records = Mapping[PeerId, PeerRecord]


class StageView(SwarmView):
    """The part of the directory that lists the peers of one stage.

    Averaging, snapshots and joining use this view, so they need no special code for models that are split into stages.

    Args:
        directory: the directory of all peers.
        stage: the stage whose peers to list; None lists all peers.
    """

    def __init__(self, directory: Directory, stage: int | None) -> None:
        self._directory, self._stage = directory, stage

    @property
    def peers(self) -> Records:
        """The other live peers of the stage."""
        records = self._directory.peers
        return {peer: record for peer, record in records.items() if self._stage in (None, record.stage)}

    async def refresh(self, *, extra: bytes | None = None) -> Records:
        """Read the directory again; returns the new `peers`."""
        await self._directory.refresh(extra=extra)
        return self.peers


class Assignment:
    """The part of the model that this peer trains."""

    def __init__(self, session: Session, forecast: Forecast) -> None:
        self._session = session
        self._checkpoints = None if session.folder is None else session.folder / "checkpoints"
        self.stage: int | None = None
        """The peer's stage; None if it trains the whole model."""
        num_stages = session.manifest.pipeline.stages
        self.fitting = [stage for stage in range(num_stages) if num_stages > 1 and forecast.shortage(stage) is None]
        """Stages that fit into this machine's memory."""

    async def choose(self) -> None:
        """Choose and announce a stage, if the model is split into stages."""
        if self.fitting:
            folders = {s: self._checkpoints / f"stage-{s}" for s in self.fitting} if self._checkpoints else {}
            saved_at_s = {stage: folder.stat().st_mtime for stage, folder in folders.items() if folder.is_dir()}
            if saved_at_s:
                await self.take(max(saved_at_s, key=saved_at_s.__getitem__))
            else:
                peer, directory = self._session.identity.peer_id, self._session.service.directory
                self.stage = await choose_stage(directory, stages=self.fitting, peer=peer, announce=self.take)

    async def take(self, stage: int) -> None:
        """Switch to this stage and announce it."""
        self.stage = stage
        progress = self._session.progress
        progress.stage, progress.next_stage, progress.snapshots = stage, None, []
        await self._session.service.beat()

    @property
    def view(self) -> StageView:
        """The peers that train the same part."""
        return StageView(self._session.service.directory, self.stage)

    @property
    def checkpoints(self) -> Path | None:
        """The folder for checkpoints of this part; None in simulations, which save none."""
        if self._checkpoints is None or self.stage is None:
            return self._checkpoints
        return self._checkpoints / f"stage-{self.stage}"


# ---- choosing a stage

MAX_SPEEDUP = 4.0
"""A peer counts as at most this many times as fast as the median, so that a false claim has little effect."""
MAX_LOOKS, CALM_LOOKS = 12, 2
"""Limit for looks at the directory, and number of looks in a row after which an unchanged choice is final."""
LOOK_AGAIN_S = 1.5
"""Seconds between two looks. Records reach the other peers in about one second."""


def speeds(records: Records, stages: Sequence[int]) -> dict[int, dict[PeerId, float]]:
    """For each stage, the forward passes per second of the peers that train it or are moving to it."""
    usual_s = median([record.forward_s for record in records.values() if record.forward_s > 0.0] or [1.0])
    found: dict[int, dict[PeerId, float]] = {stage: {} for stage in stages}
    for peer, record in records.items():
        stage = record.stage if record.next_stage is None else record.next_stage
        if stage in found and record.state in ("joining", "training"):
            found[stage][peer] = 1.0 / (max(record.forward_s, usual_s / MAX_SPEEDUP) if record.forward_s else usual_s)
    return found


async def choose_stage(
    directory: Directory, *, stages: Sequence[int], peer: PeerId, announce: Callable[[int], Awaitable[None]]
) -> int:
    """Choose a stage for a new peer.

    Args:
        directory: the directory of all peers.
        stages: the stages to choose from.
        peer: id of this peer.
        announce: publishes this peer's record with the given stage.
    """
    await directory.refresh()
    stage = lacking_stage(directory.neighbours, stages=stages, peer=peer)
    await announce(stage)
    num_calm = 0
    for _ in range(MAX_LOOKS):
        await asyncio.sleep(LOOK_AGAIN_S)
        await directory.refresh()
        num_calm += 1
        if should_choose_again(directory.neighbours, stage=stage, stages=stages, peer=peer):
            stage, num_calm = lacking_stage(directory.neighbours, stages=stages, peer=peer), 0
            await announce(stage)
        if num_calm == CALM_LOOKS:
            break
    return stage


def lacking_stage(records: Records, *, stages: Sequence[int], peer: PeerId) -> int:
    """The slowest stage. Among equally slow stages, each peer has its own order.

    Args:
        records: the records of the other peers.
    """
    total = {stage: sum(held.values()) for stage, held in speeds(records, stages).items()}
    return min(total, key=lambda stage: (total[stage], _hash(f"{peer}/{stage}")))


def should_choose_again(records: Records, *, stage: int, stages: Sequence[int], peer: PeerId) -> bool:
    """Whether this peer must give up its choice `stage`: another stage would have at least two peers fewer, and of the
    peers that are joining this stage, this one has the highest hash."""
    held = {each: len(peers) for each, peers in speeds(records, stages).items()}
    rivals = [other for other, r in records.items() if r.stage == stage and r.state == "joining" and other != peer]
    return held[stage] + 1 - min(held.values()) >= 2 and all(_hash(peer) > _hash(other) for other in rivals)


def _hash(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()


# ---- moving to another stage

MIN_GAIN = 1.25
"""After a move, the slower one of the two stages must be this many times as fast as the slowest stage was before."""
LOOKS, LOOKS_IF_LOST = 5, 2
"""A move must be useful at this many looks in a row; the second number is for a stage without a peer."""
LOOKS_PER_PLACE = 4
"""Additional looks for every candidate that comes before this peer."""
SETTLING_LOOKS = 20
"""During this many looks after joining, a peer moves only to a stage without a peer."""


def possible_moves(records: Records, *, num_stages: int, path_length: int) -> tuple[int, list[PeerId], bool]:
    """Find the stage that needs another peer most.

    Args:
        records: the records of all peers.

    Returns:
        The stage, the peers that could move to it with the best one first, and whether the stage has no peer.
    """
    # The share of the microbatches that visit each stage. All visit stage 0; `pace` is in microbatches per second.
    share = [1.0] + [(path_length - 1) / max(num_stages - 1, 1)] * (num_stages - 1)
    held = speeds(records, range(num_stages))
    pace = {stage: sum(peers.values()) / share[stage] for stage, peers in held.items()}
    target = min(pace, key=lambda stage: (pace[stage], stage))
    is_lost = not held[target]
    pace_after: dict[PeerId, float] = {}
    for stage, peers in held.items():
        # No stage may lose its last peer. Unless a stage is lost, stage 0 keeps two peers, so that no single peer
        # decides the iteration number.
        if stage == target or len(peers) < (2 if stage or is_lost else 3):
            continue
        for peer, speed in peers.items():
            left = pace[stage] - speed / share[stage]
            after = left if is_lost else min(left, pace[target] + speed / share[target])
            is_free = records[peer].state == "training" and records[peer].next_stage is None
            if is_free and after >= MIN_GAIN * pace[target]:
                pace_after[peer] = after
    order = sorted(pace_after, key=lambda peer: (-pace_after[peer], _hash(f"llm-node:move\0{target}\0{peer}")))
    return target, order, is_lost


class Balance:
    """Decides when this peer moves to another stage.

    Args:
        peer: id of this peer.
        stage: its current stage.
        fitting: the stages that fit into its memory.
    """

    def __init__(self, manifest: Manifest, *, peer: PeerId, stage: int, fitting: Sequence[int]) -> None:
        self._spec, self._total_rounds = manifest.pipeline, manifest.sync.total_rounds
        self._peer, self._stage, self._fitting = peer, stage, fitting
        self._num_looks = 0
        self._wanted: tuple[int | None, int] = None, 0
        """The stage to which a move is useful, and at how many looks in a row that was found."""

    def look(self, records: Records) -> int | None:
        """The stage to move to now, or None to stay.

        Args:
            records: the records of all peers, including this one.
        """
        self._num_looks += 1
        target, order, is_lost = possible_moves(
            records, num_stages=self._spec.stages, path_length=self._spec.path_length
        )
        own = records.get(self._peer)
        is_ending = own is not None and self._total_rounds and own.round + 1 >= self._total_rounds
        is_wanted = self._peer in order and target in self._fitting and target != self._stage and not is_ending
        if not is_wanted or not (is_lost or self._num_looks > SETTLING_LOOKS):
            self._wanted = None, 0
            return None
        self._wanted = target, 1 + (self._wanted[1] if self._wanted[0] == target else 0)
        needed = (LOOKS_IF_LOST if is_lost else LOOKS) + LOOKS_PER_PLACE * order.index(self._peer)
        return target if self._wanted[1] >= needed else None
