"""Rebuilds a stage that has lost all its peers. It continues from the first of these that is available:

1. the newest copy that a machine or the bootstrap node has (node/pipeline/stage_backup.py), or this peer's own checkpoint;
2. the weights of the published model, if the run began with one;
3. the mean of the layers of the neighbouring stages. Each layer adds to the residual stream, and neighbouring layers
   learn similar functions, so this is far better than random weights (CheckFree, arXiv 2506.15461);
4. the random initial weights.

Only the first have a ledger. The run repeats the training that the stage lacks (stage_rounds.py).
"""

import asyncio
from collections.abc import Sequence
from typing import Literal

import torch
from torch import Tensor

from node.checkpoints.available_snapshots import vouched_snapshots
from node.checkpoints.snapshots import report_refused_snapshot
from node.pipeline.stage_backup import ask_for_copy, decode_stage
from node.rounds.training_state import TrainingState
from node.runtime.compute import Compute
from node.swarm.run_state import RunState
from node.swarm.swarm_node import LocalResources
from protocol.blobs.store import BlobDamagedError
from protocol.errors import CheckpointError, LlmNodeError, TransportError, UserError
from protocol.identity import PeerId
from protocol.run.invitations import machine_of
from protocol.run.records import MAX_MACHINES, SnapshotRef, without_stage_peers
from protocol.run.stages import holds_stage

NUM_TRIES = 5
RebuiltFrom = Literal["snapshot", "published", "neighbours"]

TRY_AGAIN_S = 3.0
MAX_ASKED = 1 + MAX_MACHINES
"""Number of nodes that are asked for a copy."""


class StageRebuilder:
    """Finds a state for the learner's stage when no live peer holds this stage."""

    def __init__(
        self, state: TrainingState, *, run: RunState, resources: LocalResources, compute: Compute, stage: int
    ) -> None:
        self._state = state
        self._resources = resources
        self._compute = compute
        self._run = run
        self._manifest = run.manifest
        self._directory = run.directory
        self._stage = stage
        self._refused: set[SnapshotRef] = set()
        self._machine = machine_of(run.peer, resources.certificate)

    def swarm_round(self) -> int:
        """The round of all stages' peers; 0 if there are none."""
        waiting = [record.round for record in self._directory.peers.values() if record.state == "waiting"]
        return max([self._run.round_of(self._directory.trainers.values()) or 0, *waiting])

    async def rebuild(self, *, newer_than: int | None) -> bool:
        """Load a state into the learner, with its round and its ledger.

        Args:
            newer_than: the round of this peer's own checkpoint, if it has one. Only a later copy replaces it.

        Returns:
            False if the learner keeps its state, because the swarm is new or nothing suitable was found.

        Raises:
            TransportError: a live node has a copy, but has not delivered it. All other sources would lose the training.
        """
        round, stage = self.swarm_round(), self._stage
        for _ in range(NUM_TRIES):
            copies = await self._find_copies(newer_than=newer_than)
            for ref, donors in copies:
                if (weights := await self._fetch(stage, ref, donors)) is not None:
                    await self._adopt(weights, ref.round, source="snapshot")
                    self._run.replace_ledger(ref.ledger)
                    return True
            if not copies:
                break
            await asyncio.sleep(TRY_AGAIN_S)  # the peers that have the copies may be unreachable only for a moment
        is_listed = any(r.offer is not None and stage in r.offer.copies for r in self._directory.peers.values())
        is_expected = any(ref not in self._refused for ref, _ in copies) if copies else is_listed
        if newer_than is None and is_expected:
            raise TransportError("its backup could not be downloaded")
        if newer_than is not None or round == 0:
            return False
        own = {name: tensor.clone() for name, tensor in self._state.flat.views(self._state.replica.base).items()}
        if self._manifest.initial_state.files:  # published weights are better than those of other layers
            await self._adopt(own, 0, source="published")
            return True
        around = [each for each in (stage - 1, stage + 1) if 0 <= each < self._manifest.pipeline.stages]
        found = [weights for each in around if (weights := await self._fetch_newest(each)) is not None]
        if not found:
            text = f"No peer has the weights of stage {stage}; this stage starts again from its initial weights"
            self._resources.events.warn("stage_lost", text, stage=stage, round=round)
            return False
        layers = self._manifest.decoder.stage_layers(self._manifest.pipeline.stages)[stage]
        await self._adopt(mean_of_neighbours(own, found, layers), 0, source="neighbours")
        return True

    async def _adopt(self, weights: dict[str, Tensor], round: int, *, source: RebuiltFrom) -> None:
        await self._compute.run(self._state.adopt, weights, round)
        sources: dict[RebuiltFrom, str] = {
            "snapshot": f"a copy of round {round}",
            "published": "the published weights",
            "neighbours": "the mean of its neighbour stages",
        }
        text = f"Stage {self._stage} had no peer left; continuing from {sources[source]}"
        self._resources.events.info("stage_rebuilt", text, stage=self._stage, round=round, source=source)

    async def _find_copies(self, *, newer_than: int | None) -> list[tuple[SnapshotRef, list[PeerId]]]:
        """Copies of this stage, and the peers that have them; the newest copy first."""
        records, transport = without_stage_peers(self._directory.peers), self._resources.transport
        asked = sorted(records, key=lambda peer: records[peer].role != "bootstrap")[:MAX_ASKED]
        stage, run = self._stage, self._manifest.run_id
        holders: dict[SnapshotRef, list[PeerId]] = {}
        answers = await asyncio.gather(*(ask_for_copy(peer, stage, run, transport) for peer in asked))
        for peer, answer in zip(asked, answers, strict=True):
            if answer is not None:
                holders.setdefault(answer, []).append(peer)
        oldest = -1 if newer_than is None else newer_than
        copies = [(ref, peers) for ref, peers in holders.items() if oldest < ref.round]
        local = [(ref, [self._machine]) for ref, peers in copies if self._machine in peers]  # these need no network
        return sorted([*local, *copies], key=lambda each: -each[0].round)

    async def _fetch_newest(self, stage: int) -> dict[str, Tensor] | None:
        """The newest weights of a stage that has peers. They may replace their snapshots during a download, so the
        directory is read again before each attempt."""
        tried: set[SnapshotRef] = set()
        for _ in range(NUM_TRIES):
            records = await self._directory.refresh()
            offered = vouched_snapshots({p: r for p, r in records.items() if holds_stage(r) and r.stage == stage})
            for ref, holders in [(ref, holders) for ref, holders in offered.items() if ref not in tried]:
                tried.add(ref)
                if (weights := await self._fetch(stage, ref, holders)) is not None:
                    return weights
        return None

    async def _fetch(self, stage: int, ref: SnapshotRef, donors: Sequence[PeerId]) -> dict[str, Tensor] | None:
        """A stage's weights from a snapshot that these peers offer; None if they are invalid or no peer delivers them.

        A partial or invalid blob stays pinned for the next attempt, until `Snapshots` replaces the pins of this name.
        """
        pins, limit = self._resources.pins, self._manifest.max_snapshot_bytes
        try:
            data = await pins.fetch("snapshots", ref.root, donors=donors, max_bytes=limit)
            found = await asyncio.to_thread(decode_stage, self._manifest, stage, data)
        except CheckpointError as error:
            self._refused.add(ref)
            report_refused_snapshot(self._resources.events, ref, str(error))
            return None
        except LlmNodeError as error:
            if isinstance(error, UserError) and not isinstance(error, BlobDamagedError):
                raise  # the disk is full
            return None
        pins.release("snapshots", [ref.root])
        return found


def mean_of_neighbours(
    own: dict[str, Tensor], neighbours: Sequence[dict[str, Tensor]], layers: range
) -> dict[str, Tensor]:
    """A stage's weights, with each layer replaced by the mean of the layers at the same place in its neighbours."""
    found = dict(own)
    for place, layer in enumerate(layers):
        prefix = f"model.layers.{layer}."
        for name in [each for each in own if each.startswith(prefix)]:
            alike = []
            for weights in neighbours:
                numbers = sorted({int(key.split(".")[2]) for key in weights if key.startswith("model.layers.")})
                other = numbers[min(place, len(numbers) - 1)]
                alike.append(weights[f"model.layers.{other}.{name.removeprefix(prefix)}"].to(own[name]))
            found[name] = torch.stack(alike).mean(0)
    return found
