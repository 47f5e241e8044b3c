"""What has really happened in a story. None of it comes from a ledger or a record.

Every optimizer step gets a number, and each peer's weights have the set of the steps that went into them. Averaging unites two
sets. Weights that are written to a snapshot or a checkpoint are remembered by their values, so their set is found again
wherever they turn up.
"""

import asyncio
import itertools
from collections import ChainMap, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

import torch
from torch import Tensor

from averaging.rule.slice import Outcome, RemoteUpdate, Slice, Update
from node.checkpoints.snapshots import Snapshots
from node.checkpoints.spare_weights import SpareWeights
from node.events import NodeEvent
from node.peer.peer import Participant
from node.peer.summary import Summary
from node.pipeline.machine import StageMachine
from node.pipeline.stage_peer import StagePeer
from node.rounds.training_state import TrainingState
from protocol.identity import PeerId
from tests.faults.machines import PROCESS, MachineLoop, SimulatedProcess, patch
from tests.faults.runs import ROUND_S
from tests.faults.script import ToyScript

Weights = Mapping[str, Tensor]
Steps = frozenset[int]

_QUANTIZATION_ERROR = 0.02
"""Weights that are nearer than this fraction of their norm to remembered ones may be a copy of those."""


@dataclass(frozen=True, kw_only=True)
class HeldLoss:
    """The held-out loss of weights that a trusted peer has held."""

    name: str
    at_s: float
    loss: float
    num_rollbacks: int
    steps: Steps


@dataclass(frozen=True, kw_only=True)
class TakenStep:
    """One optimizer step."""

    stage: int | None
    tokens: int
    at_s: float
    seconds: float
    """Since the learner's step before it; 0 if that was more than two rounds ago, since it has then been waiting."""


@dataclass(kw_only=True, eq=False)
class Life:
    """One start of a node, until its end."""

    process: SimulatedProcess
    peer_id: PeerId
    is_trusted: bool
    began_s: float
    ended_s: float | None = None
    peer: Participant | None = None
    script: ToyScript | None = None
    stop: Callable[[], object] = lambda: None
    is_stopped: bool = False
    healthy_at_stop_s: float = 0.0
    """At Ctrl-C, for how long the bootstrap node and all running peers had been without a fault, and no node
    had been killed. The others notice a kill only by its silence."""
    had_full_disk: bool = False
    events: list[NodeEvent] = field(default_factory=list)
    summary: Summary | None = None
    errors: list[BaseException] = field(default_factory=list)
    unsaved: list[HeldLoss] = field(default_factory=list)
    """The losses since its last checkpoint. A kill or a full disk may cost these."""

    @property
    def name(self) -> str:
        return self.process.machine.name

    @property
    def trainers(self) -> list[Participant]:
        """The peer itself, or the stage peers of a machine."""
        if isinstance(self.peer, StageMachine):
            return list(self.peer.stage_peers.values())
        return [] if self.peer is None else [self.peer]


class TrueHistory:
    """The facts of one story."""

    last_saved: TrainingState
    """The learner that has made the newest checkpoint."""

    def __init__(self) -> None:
        self.lives: list[Life] = []
        self.stage_peers: list[StagePeer] = []
        """All stage peers, including those that their machines have stopped."""
        self.saved_losses: list[HeldLoss] = []
        """The losses of weights that have reached a disk which still exists."""
        self.approved: list[Weights] = []
        """All models that the organiser's home has had."""
        self.training_s = 0.0
        """For how long at least one peer has been training."""
        self.online_at_s: list[float] = []
        """Each second in which at least one peer has been running."""
        self.unwatched_at_s: defaultdict[str, list[float]] = defaultdict(list)
        """For each machine, the seconds in which it or the bootstrap node has been off or has had a fault."""
        self.num_learners = 0
        self.steps: list[TakenStep] = []
        self.last_steps: dict[TrainingState, TakenStep] = {}
        self._steps: dict[TrainingState, Steps] = {}
        """The steps in the present weights of each learner."""
        self._stored: list[tuple[list[str], Tensor, Steps]] = []
        self._sent: list[tuple[PeerId, int, Steps]] = []
        """All updates in the order of packing. One that found no partner may be exchanged in a later round."""

    def steps_in(self, weights: Weights) -> list[Steps]:
        """For each stage that these weights have, the steps that went into it."""
        found = []
        for names in {tuple(names): names for names, _, _ in self._stored if set(names) <= weights.keys()}.values():
            vector = _vector(weights, names)
            known = [
                (float(torch.dist(vector, stored)), steps) for other, stored, steps in self._stored if other == names
            ]
            nearest = min(distance for distance, _ in known)
            is_copy = nearest <= _QUANTIZATION_ERROR * float(vector.norm())
            found.append(Steps().union(*(steps for distance, steps in known if is_copy and distance == nearest)))
        return found

    def steps_of(self, state: TrainingState) -> Steps:
        """The steps in the present weights of a learner."""
        return self._steps[state]

    def steps_of_stages(self) -> Steps:
        """For each stage, the steps that all its running replicas have."""
        replicas = defaultdict[int | None, list[Steps]](list)
        for life in self.lives:
            for peer in life.trainers:
                if life.ended_s is None and peer.learner is not None:
                    replicas[stage_of(peer.learner.state)].append(self._steps[peer.learner.state])
        return Steps().union(*(Steps.intersection(*each) for each in replicas.values()))

    def last_successors(self, steps: Steps, like: Weights) -> list[Weights]:
        """The models whose stages have gone on from these steps for the longest time. `like` is any full model."""
        choices = []
        for stage in {self.steps[step].stage for step in steps}:
            own = {step for step in steps if self.steps[step].stage == stage}
            later = [(names, vector, len(all_steps)) for names, vector, all_steps in self._stored if all_steps > own]
            most = max((num_steps for _, _, num_steps in later), default=0)
            last = {vector.numpy().tobytes(): (vector, names) for names, vector, number in later if number == most}
            choices.append([_unflattened(vector, names, like) for vector, names in last.values()])
        return [dict(ChainMap(*map(dict, stages), dict(like))) for stages in itertools.product(*choices)]

    def tokens_of(self, steps: Steps) -> int:
        return sum(self.steps[step].tokens for step in steps)

    @property
    def max_tokens(self) -> int:
        """The most training that any stored weights have had."""
        return max((self.tokens_of(steps) for _, _, steps in self._stored), default=0)

    def watch_weights(self) -> None:
        """Patch the places in which weights are trained, sent, averaged, stored and replaced."""
        patch(TrainingState, "__init__", self._begin)
        patch(TrainingState, "count_step", self._count_step)
        patch(Slice, "pack", self._pack)
        patch(TrainingState, "apply", self._apply)
        patch(TrainingState, "adopt", self._adopt)
        patch(TrainingState, "restore", self._restore)
        patch(TrainingState, "_drop_worse_result", self._drop_worse_result)
        for name in ("checkpoint", "weights_only_checkpoint"):
            patch(TrainingState, name, self._checkpoint)
        patch(Snapshots, "_write", self._write_snapshot)
        patch(SpareWeights, "_save", self._save_spare)
        patch(StagePeer, "__init__", self._begin_stage_peer)

    @property
    def _life(self) -> Life:
        return next(life for life in reversed(self.lives) if life.process is PROCESS.get())

    def _remember(self, state: TrainingState, *vectors: Tensor) -> None:
        names = sorted(state.flat.shapes)
        self._stored += [(names, _vector(state.flat.views(vector), names), self._steps[state]) for vector in vectors]

    def _begin(self, original: Callable[..., None], state: TrainingState, *args: Any, **kwargs: Any) -> None:
        original(state, *args, **kwargs)
        self._steps[state] = Steps()
        self.num_learners += 1

    def _begin_stage_peer(self, original: Callable[..., None], peer: StagePeer, *args: Any, **kwargs: Any) -> None:
        original(peer, *args, **kwargs)
        self.stage_peers.append(peer)

    def _count_step(self, original: Callable[..., None], state: TrainingState, tokens: int, **counts: int) -> None:
        original(state, tokens, **counts)
        self._steps[state] |= {len(self.steps)}
        now_s = cast(MachineLoop, asyncio.get_running_loop()).true_s
        gap_s = now_s - self.last_steps[state].at_s if state in self.last_steps else 0.0
        step = TakenStep(stage=stage_of(state), tokens=tokens, at_s=now_s, seconds=gap_s * (gap_s <= 2 * ROUND_S))
        self.steps.append(step)
        self.last_steps[state] = step

    def _pack(self, original: Callable[..., Update], packed: Slice, *args: Any, **kwargs: Any) -> Update:
        update = original(packed, *args, **kwargs)
        for peer in self._life.trainers:
            if peer.learner is not None and packed in peer.learner.state.replica.slices:
                self._sent.append((peer.session.run.peer, update.round, self._steps[peer.learner.state]))
        return update

    def _apply(
        self, original: Callable[..., Outcome], state: TrainingState, own: Update, partners: Sequence[RemoteUpdate]
    ) -> Outcome:
        outcome = original(state, own, partners)
        for partner in partners:
            decision = outcome.verdicts.get(partner.peer)
            if decision is not None and decision.kind != "refused" and (partner.tokens or not own.tokens):
                sent = [steps for peer, round, steps in self._sent if peer == partner.peer and round <= partner.round]
                self._steps[state] |= sent[-1]
        return outcome

    def _adopt(self, original: Callable[..., None], state: TrainingState, weights: Weights, round: int) -> None:
        self._steps[state] = Steps().union(*self.steps_in(weights))
        original(state, weights, round)

    def _restore(self, original: Callable[..., None], state: TrainingState, tensors: Weights, meta: Any) -> None:
        original(state, tensors, meta)
        self._steps[state] = Steps().union(*self.steps_in(state.flat.views(tensors["theta"])))

    def _drop_worse_result(self, original: Callable[..., None], state: TrainingState) -> None:
        self._remember(state, state.result)  # it may adopt its own EMA
        original(state)

    def _checkpoint(self, original: Callable[..., tuple[Weights, Any]], state: TrainingState) -> tuple[Weights, Any]:
        tensors, meta = original(state)
        self.last_saved = state
        self._remember(state, tensors["theta"], state.result)
        return tensors, meta

    def _save_spare(self, original: Callable[..., bool], spare: SpareWeights, *args: Any) -> bool:
        self._remember(spare._state, spare._state.result)
        return original(spare, *args)

    def _write_snapshot(self, original: Callable[..., Any], snapshots: Snapshots, *args: Any, **kwargs: Any) -> Any:
        self._remember(snapshots.state, snapshots.state.result)
        return original(snapshots, *args, **kwargs)


def stage_of(state: TrainingState) -> int | None:
    """None for a full model."""
    return getattr(state._learner, "stage", None)


def are_same(part: Weights, whole: Weights) -> bool:
    """Whether a model or a stage has exactly the values of another model."""
    return all(name in whole and torch.equal(tensor, whole[name]) for name, tensor in part.items())


def _vector(weights: Weights, names: list[str]) -> Tensor:
    return torch.cat([weights[name].flatten().float() for name in names])


def _unflattened(vector: Tensor, names: list[str], like: Weights) -> Weights:
    parts = torch.split(vector, [like[name].numel() for name in names])
    return {name: part.view(like[name].shape) for name, part in zip(names, parts, strict=True)}
