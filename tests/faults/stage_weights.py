"""The invariant `newest`: the newest weights of a stage are never dropped.

    newest/takeover   A stage trains on from older weights before waiting has cost as much as the training that they lack.
    newest/ignored    A stage trains on from older weights, although the machine with better ones has been back for a while.
    newest/deleted    A machine's best checkpoint of a stage is gone, and no node has weights that are as good.

Weights are compared by the steps that really went into them (facts.py). Only weights that have reached a disk are protected.
Waiting costs nothing while all machines are off. No placement, ledger or event is read.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from model.formats.checkpoint import save_checkpoint
from model.formats.weights import decode_tensors
from node.peer.lifecycle import PeerState
from node.rounds.training_state import TrainingState
from protocol.errors import CheckpointError
from tests.faults.facts import Steps, stage_of
from tests.faults.machines import PROCESS, patch, replace_everywhere
from tests.faults.runs import ROUND_S
from tests.faults.world import StoryWorld

MARGIN_S = ROUND_S
"""Smaller differences of training do not count, because replicas differ by a round."""
CONTACT_S = 6.0
"""Two heartbeats."""
RETURN_S = 30.0
"""A machine has this long to start, to find the others, and to bring its weights into the run.
Weights also get this long after their last step, since a replica may just have given up its stage."""


@dataclass(frozen=True, kw_only=True)
class _SavedStage:
    """A checkpoint, and the `StoryWorld.num_lost_homes` of its machine when it was written."""

    name: str
    stage: int | None
    path: Path
    steps: Steps
    num_rollbacks: int
    num_lost_homes: int


class StageReferee:
    """Judges at each step of a stage. It patches this process for good, so create it after `watch_weights`."""

    def __init__(self, world: StoryWorld, *, report: Callable[[str, str], None]) -> None:
        self._world = world
        self._history = world.history
        self._report = report
        self._saved: list[_SavedStage] = []
        self._witnesses: list[set[tuple[str, int]]] = []
        """For each step, the result of `_in_contact`."""
        patch(TrainingState, "count_step", self._count_step)
        replace_everywhere(save_checkpoint, functools.partial(self._save, save_checkpoint))

    def _save(self, original: Callable[..., None], folder: Path, *args: Any, **kwargs: Any) -> None:
        before = set(folder.glob("*.checkpoint"))
        original(folder, *args, **kwargs)
        state = self._history.last_saved
        for path in set(folder.glob("*.checkpoint")) - before:
            saved = _SavedStage(
                name=_own_name(),
                stage=stage_of(state),
                path=path,
                steps=self._history.steps_of(state),
                num_rollbacks=state.num_rollbacks,
                num_lost_homes=self._world.num_lost_homes[_own_name()],
            )
            self._saved = [old for old in self._saved if old.path.parent != folder or not old.steps <= saved.steps] + [
                saved
            ]

    def _count_step(self, original: Callable[..., None], state: TrainingState, tokens: int) -> None:
        original(state, tokens)
        self._witnesses.append(self._in_contact())
        stage = stage_of(state)
        loaded = [self._history.steps_of(state), *self._loaded(stage)]
        for saved in self._saved:
            if saved.stage != stage or saved.num_rollbacks != state.num_rollbacks:
                continue
            lost_s = min(self._lead_s(saved.steps, steps) for steps in loaded)
            if lost_s > MARGIN_S and self._is_protected(saved):
                known = Steps(number for number in saved.steps if self._witnesses[number] & self._witnesses[-1])
                self._judge(saved, lost_s=lost_s, known_s=min(self._lead_s(known, steps) for steps in loaded))

    def _in_contact(self) -> set[tuple[str, int]]:
        """The calling machine and those that it can reach, each with the number of its home."""
        world = self._world
        healthy = {name for name in world.peers_running if world.healthy_s(name) > CONTACT_S}
        return {(name, world.num_lost_homes[name]) for name in (healthy if _own_name() in healthy else {_own_name()})}

    def _judge(self, saved: _SavedStage, *, lost_s: float, known_s: float) -> None:
        """A step was taken, and all weights in training have `lost_s` less training than this checkpoint.

        The present machines have seen `known_s` of that training. They cannot wait for the rest.
        """
        world = self._world
        text = f"stage {saved.stage} trains with {lost_s:.0f} s less training than {saved.name} has saved"
        last_step = self._history.steps[max(saved.steps)]
        waited_s = sum(at_s > last_step.at_s for at_s in self._history.online_at_s)
        if not saved.path.exists() and all(
            self._lead_s(saved.steps, steps) > MARGIN_S for steps in self._on_disks(saved)
        ):
            self._report("newest/deleted", f"{text}, and those weights are deleted")
        if known_s > waited_s + MARGIN_S:
            self._report("newest/takeover", f"{text}, after waiting for {waited_s:.0f} s")
        age_s = world.loop.true_s - last_step.at_s
        if (present_s := min(age_s, *map(world.healthy_s, (saved.name, _own_name())))) > RETURN_S:
            self._report("newest/ignored", f"{text}, which has been there for {present_s:.0f} s")

    def _is_protected(self, saved: _SavedStage) -> bool:
        control = self._world.control
        has_home = saved.num_lost_homes == self._world.num_lost_homes[saved.name]
        return has_home and saved.num_rollbacks == control.num_rollbacks and not control.has_ended

    def _loaded(self, stage: int | None) -> Iterator[Steps]:
        """The weights of the replicas that have taken a step within the last round, or are in this iteration.

        Replicas take the step of an iteration in any order, and the one before it may be more than a round ago.
        """
        for name, _ in self._in_contact():
            for peer in self._world.running[name].trainers:
                if peer.learner and peer.session.run.stage == stage and peer.lifecycle.state is PeerState.TRAINING:
                    yield self._history.steps_of(peer.learner.state)
        for state, step in self._history.last_steps.items():
            if step.stage == stage and step.at_s > self._world.loop.true_s - ROUND_S:
                yield self._history.steps_of(state)

    def _on_disks(self, like: _SavedStage) -> Iterator[Steps]:
        """All checkpoints, snapshots and backups of a stage."""
        yield from (saved.steps for saved in self._saved if saved.stage == like.stage and saved.path.exists())
        for machine in self._world.machines.values():
            for path in machine.home.glob("**/blobs/**/*"):
                with contextlib.suppress(CheckpointError, OSError):
                    for steps in self._history.steps_in(decode_tensors(path.read_bytes())):
                        if steps and self._history.steps[min(steps)].stage == like.stage:
                            yield steps

    def _lead_s(self, better: Steps, other: Steps) -> float:
        """The time that went into the tokens by which `better` is ahead; 0 if it is not. Replicas train at the same time."""
        extra = [self._history.steps[number] for number in sorted(better - other)]
        num_tokens = sum(step.tokens for step in extra)
        ahead_tokens = num_tokens - self._history.tokens_of(other - better)
        if ahead_tokens <= 0:
            return 0.0
        seconds = sum(min(step.seconds, step.at_s - before.at_s) for before, step in pairwise(extra))
        return seconds * ahead_tokens / num_tokens


def _own_name() -> str:
    process = PROCESS.get()
    assert process is not None
    return process.machine.name
