"""Many peers in one process, on a simulated network in virtual time.

Rounds, averaging, exchanges and the directory are the real code. Data, checkpoints, snapshots and the final averaging
are left out; tests/node/virtual_swarm.py has whole peers. Each peer starts with the right estimate of the swarm's size.

A toy problem replaces the model. Peer i minimises ½‖θ − c_i‖² with noisy gradients. Its optimum c_i lies near the common
optimum c, and the difference stands for its data. The loss is ½·mean((θ − c)²).
"""

import asyncio
import hashlib
import math
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from model.architectures.presets import PRESETS
from model.training.flat_parameters import FlatWeights
from model.training.trainer import StepStats
from node.computing.compute import Compute
from node.events import EventLog, NodeEvent
from node.rounds.learner import Learner
from node.rounds.loop import RoundLoop
from node.swarm.session import Session
from node.swarm.swarm_node import LocalResources
from protocol.blobs.store import BlobStore
from protocol.identity import Identity
from protocol.run.invitations import Ticket
from protocol.run.kinds import FullModelManifest
from protocol.run.manifest import DataSpec, InitialStateSpec, InnerSpec, Manifest, SyncSpec, TokenizerSpec
from protocol.run.signed_manifest import SignedManifest
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.simulated.virtual_time import run_virtual
from tests.node.virtual_swarm import VirtualCompute

STEP_TOKENS = 1000
_NUM_PARAMETERS = 64
_LEARNING_RATE = 0.02
_DATA_SPREAD = 0.3
"""Standard deviation of c_i − c. The coordinates of c and of the gradient noise have 1."""
_START_S = 5.0
"""When training begins. Until then, the peers publish their records."""
_HEARTBEAT_S = 5.0
"""Longer than in real nodes, to save time. With more, peers would conclude from old records that clocks are wrong."""


def _draw(random: np.random.Generator) -> Tensor:
    return torch.from_numpy(random.standard_normal(_NUM_PARAMETERS, dtype=np.float32))


_COMMON_OPTIMUM = _draw(np.random.default_rng((0, 0)))


def toy_loss(weights: Tensor) -> float:
    """The loss of one replica, or the mean loss of several."""
    return 0.5 * float((weights - _COMMON_OPTIMUM).square().mean())


class ToyLearner(Learner):
    """Trains on the toy problem of peer `number`. Each step takes `step_s` of virtual time."""

    def __init__(self, manifest: Manifest, number: int, *, compute: Compute, step_s: float) -> None:
        self._random = np.random.default_rng((0, 1, number))
        self._optimum = _COMMON_OPTIMUM + _DATA_SPREAD * _draw(self._random)
        self._step_s = step_s
        self.lr_scales: list[float] = []
        """One for each step that has begun."""
        theta = torch.zeros(_NUM_PARAMETERS)
        super().__init__(manifest, FlatWeights({"theta": theta.shape}, theta), compute=compute)

    async def step(self, lr_scale: float) -> tuple[StepStats, float]:
        self.lr_scales.append(lr_scale)
        await asyncio.sleep(self._step_s)
        rate = _LEARNING_RATE * lr_scale
        self.flat.theta.lerp_(self._optimum, rate).sub_(_draw(self._random), alpha=rate)
        self.state.count_step(STEP_TOKENS)
        return StepStats(loss=0.0, tokens=STEP_TOKENS), self._step_s

    def evaluate(self, weights: Mapping[str, Tensor] | None = None) -> float:
        return toy_loss(self.flat.theta if weights is None else weights["theta"])


class ToySwarm:
    """Peers that train from the first round of a run to its last. `run` fills the attributes.

    Args:
        steps_s: for each peer, the time of a step.
        sync: must have `total_s`.
        link: the network link between any two peers.

    Attributes:
        exchanges: the fields of all peers' `exchange` events.
    """

    def __init__(self, steps_s: Sequence[float], *, sync: SyncSpec, link: LinkSpec) -> None:
        self.exchanges: list[Mapping[str, Any]] = []
        self._steps_s = steps_s
        self._replicas: dict[int, list[Tensor]] = defaultdict(list)
        self._network = MemoryNetwork(link=link)
        organiser = _identity(-1)  # it is offline
        self._signed = SignedManifest.sign(_manifest(sync, organiser), organiser)
        run = self._signed.manifest.run_id
        self._ticket = Ticket.issue(organiser, run=run, kind="trusted", secret=bytes.fromhex(run))

    def run(self) -> None:
        """Train until the last round is done."""
        torch.set_num_threads(1)  # the vectors are too small for several threads
        with tempfile.TemporaryDirectory() as folder:
            run_virtual(self._run_peers(Path(folder)))

    def replicas(self, round: int) -> Tensor:
        """The weights of all peers after the averaging of a round, [peers, parameters]."""
        return torch.stack(self._replicas[round])

    def spread(self, round: int) -> float:
        """The root mean square distance of the replicas from their mean."""
        return math.sqrt(self.replicas(round).var(dim=0, correction=0).mean())

    async def _run_peers(self, folder: Path) -> None:
        store = BlobStore(folder / "blobs")
        async with asyncio.TaskGroup() as tasks:
            for number in range(len(self._steps_s)):
                (run_folder := folder / str(number)).mkdir()
                tasks.create_task(self._run_peer(number, store, run_folder))

    async def _run_peer(self, number: int, store: BlobStore, folder: Path) -> None:
        identity = _identity(number)
        events = EventLog()
        events.listen(self._note)
        transport = MemoryTransport(self._network, identity.peer_id)  # all are honest, so no record is checked
        resources = LocalResources(
            identity=identity,
            certificate=self._ticket.certify(identity.peer_id),
            transport=transport,
            store=store,
            folder=folder,
            events=events,
            clock=self._network.new_clock(),
        )
        session = Session.create(self._signed, resources, compute=VirtualCompute(seconds_per_call=0.0))
        node = session.node
        node.heartbeat_s = _HEARTBEAT_S
        async with transport, node.running():
            session.announcement.state = "training"
            await asyncio.sleep(_START_S - asyncio.get_running_loop().time())
            await self._train(session, number)
            session.announcement.state = "leaving"

    async def _train(self, session: Session, number: int) -> None:
        learner = ToyLearner(session.manifest, number, compute=session.compute, step_s=self._steps_s[number])

        async def after_round(rounds: range) -> None:
            self._replicas[rounds[-1]].append(learner.state.replica.base.clone())

        loop = RoundLoop(session, learner=learner, after_round=after_round)
        async with learner.running(None), loop.partners.averager:
            await loop.run()

    def _note(self, event: NodeEvent) -> None:
        if event.name == "exchange":
            self.exchanges.append(event.fields)


def _identity(number: int) -> Identity:
    return Identity.generate(hashlib.sha256(f"0/peer {number}".encode()).digest())


def _manifest(sync: SyncSpec, organiser: Identity) -> Manifest:
    """The run has no data and no initial weights, so their hashes are zero."""
    no_hash = "0" * 64
    tokens = 1024
    return FullModelManifest(
        name="simulated",
        organiser=organiser.peer_id,
        model=PRESETS["1b"],
        tokenizer=TokenizerSpec(blob=no_hash),
        data=DataSpec(kind="files", index=no_hash, heldout=no_hash, heldout_tokens=tokens + 1, train_tokens=0),
        inner=InnerSpec(optimizer="adamw", lr=_LEARNING_RATE, warmup_steps=0, sequence_tokens=tokens, step_sequences=1),
        sync=sync,
        initial_state=InitialStateSpec(seed=0, sha256=no_hash),
    )
