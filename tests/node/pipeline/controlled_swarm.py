"""Machines that consist only of a controller. Weights are numbers of steps, and a tick is one second and one step."""

import random
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Literal

from node.pipeline.controller import (
    ControllerState,
    HeldStages,
    MachineFacts,
    MachineView,
    PlanResult,
    StageAction,
    StagePhase,
    reconcile,
    unshared_stages,
)
from protocol.run.records import StageMemory

STAGES = range(3)
MAX_DELAY = 3
"""Records are up to this many ticks old."""
CHECKPOINT_STEPS = 10
AVERAGING_STEPS = 15


@dataclass
class ControlledMachine:
    letter: str
    room: int
    saved: dict[int, int] = field(default_factory=dict)
    copies: dict[int, int] = field(default_factory=dict)
    running: dict[int, int] = field(default_factory=dict)
    stopped: set[int] = field(default_factory=set)
    fetches: dict[int, tuple[float, int]] = field(default_factory=dict)
    """When each download ends, and its version."""
    state: ControllerState = field(default_factory=ControllerState)
    planned: PlanResult | None = None
    wish: Literal["stop", "pause"] | None = None
    mode: Literal["on", "paused", "off"] = "on"
    failing: StageAction | None = None
    cannot_move: bool = False
    is_handing_over: bool = False
    skips_hand_over: bool = False
    side: int = 0
    """The machine's side of a network partition."""
    delay: int = 1
    records: deque[MachineView | None] = field(default_factory=lambda: deque([None] * MAX_DELAY, MAX_DELAY))
    knows: dict[tuple[str, int], int] = field(default_factory=dict)
    when_placed: dict[int, int] = field(default_factory=dict)
    idle_s: dict[int, int] = field(default_factory=dict)
    """The test's own account of the versions that this machine has seen, and of its waiting."""

    @property
    def name(self) -> str:
        return 8 * self.letter

    def view(self) -> MachineView:
        return MachineView(
            status="passive" if self.mode == "paused" else "changing" if self.wish else "ready",
            memory=StageMemory(stage_bytes=[1] * len(STAGES), room_bytes=self.room, overhead_bytes=0),
            running=dict(self.running),
            saved=dict(self.saved),
            copies=dict(self.copies),
            awaited=frozenset(self.state.awaited),
            cannot_move=self.cannot_move,
            is_handing_over=self.is_handing_over,
            placement=self.state.placement,
        )

    def switch(self, mode: Literal["on", "paused", "off"]) -> None:
        """Lose everything that is not on the disk."""
        self.mode = mode
        self.is_handing_over = False
        self.wish = self.planned = None
        self.running.clear()
        self.stopped.clear()
        self.fetches.clear()
        self.state = ControllerState(heard=self.state.heard, waited_s=self.state.waited_s)


class ControlledSwarm:
    """`run` asserts that no action drops the newest weights."""

    def __init__(self, rooms: Mapping[str, int], *, transfer_s: float = 2.0, backup_interval_s: float = 1e3) -> None:
        self.machines = {name: ControlledMachine(name, room) for name, room in rooms.items()}
        self.false_records: dict[str, MachineView] = {}
        self.shuffling: random.Random | None = None
        """Lets the planner propose random placements, twice as fast as the present one."""
        self.has_replicas = False
        """Lets the planner make spare machines replicas."""
        self.now_s = 0.0
        self.num_steps = 0
        self._transfer_s = transfer_s
        self._backup_interval_s = backup_interval_s

    @property
    def lost_steps(self) -> int:
        """The most steps that a stage lacks; all if it does not run."""
        versions = (max(machine.running.get(stage, 0) for machine in self.machines.values()) for stage in STAGES)
        return self.num_steps - min(versions)

    def newest(self, stage: int) -> int:
        return max(machine.view().version(stage) for machine in self.machines.values())

    def run(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now_s += 1.0
            for machine in self.machines.values():
                if machine.mode == "on":
                    self._control(machine)
                elif machine.is_handing_over and not ((facts := self._facts(machine)).ready and unshared_stages(facts)):
                    machine.switch("off")
            for side in (0, 1):
                self._train([other for other in self.machines.values() if other.side == side])
            for machine in self.machines.values():
                machine.records.append(None if machine.mode == "off" else machine.view())

    def _train(self, machines: list[ControlledMachine]) -> None:
        if {stage for machine in machines for stage in machine.running} == set(STAGES):
            self.num_steps += 1
            for machine in machines:
                machine.running = {stage: version + 1 for stage, version in machine.running.items()}
                if self.num_steps % CHECKPOINT_STEPS == 0:
                    machine.saved |= machine.running
            if self.num_steps % AVERAGING_STEPS == 0:
                for machine in machines:
                    machine.running = {s: max(other.running.get(s, 0) for other in machines) for s in machine.running}

    def _facts(self, machine: ControlledMachine) -> MachineFacts:
        near = [other for other in self.machines.values() if other.side == machine.side]
        views = {other.name: record for other in near if (record := other.records[-machine.delay])}
        views |= self.false_records | {machine.name: machine.view()}
        rooms = [view.memory.room_bytes for view in views.values() if view.memory and view.status == "ready"]
        return MachineFacts(
            now_s=self.now_s,
            name=machine.name,
            machines=views,
            starting=frozenset(other.name for other in near if other.mode == "on") - views.keys(),
            has_room=sum(rooms) >= len(STAGES),
            transfer_s=dict.fromkeys(STAGES, self._transfer_s),
            microbatch_s=1.0,
            backup_interval_s=self._backup_interval_s,
            planned=machine.planned,
            backups=frozenset({ord(machine.letter) % len(STAGES)}),
            phases=dict.fromkeys(machine.running, StagePhase.TRAINING)
            | dict.fromkeys(machine.stopped, StagePhase.STOPPED),
            fetching=frozenset(machine.fetches),
            wish=machine.wish,
        )

    def _newest_copy(self, machine: ControlledMachine, stage: int) -> int:
        donors = [other for other in self.machines.values() if other.side == machine.side and other.mode != "off"]
        return max(donor.copies.get(stage, 0) for donor in donors)

    def _control(self, machine: ControlledMachine) -> None:
        for stage in [stage for stage, (end_s, _) in machine.fetches.items() if end_s <= self.now_s]:
            _, version = machine.fetches.pop(stage)
            if machine.copies.get(stage, 0) < version <= self._newest_copy(machine, stage):
                machine.copies[stage] = version
        facts = self._facts(machine)
        for stage in STAGES:
            if facts.runners(stage):
                machine.knows = {key: version for key, version in machine.knows.items() if key[1] != stage}
            machine.knows |= {(name, stage): view.version(stage) for name, view in facts.machines.items()}
            machine.idle_s[stage] = 0 if facts.runners(stage) else machine.idle_s.get(stage, 0) + 1
        machine.state, actions = reconcile(machine.state, facts)
        due = set(machine.state.placement.stages.get(machine.name, ())) - machine.running.keys()
        machine.when_placed = {stage: machine.when_placed.get(stage, facts.newest(stage)) for stage in due}
        machine.planned = None if actions.plan is None else self._plan(actions.plan)
        for action, stage in actions.stages:
            newest = self.newest(stage)
            self._act(machine, action, stage)
            assert self.newest(stage) == newest, f"{action} has dropped the newest weights"
        if actions.leave:
            assert not machine.running
            is_stopped = machine.wish == "stop"
            machine.switch("paused" if machine.wish else "off")
            machine.is_handing_over = is_stopped
            if is_stopped and machine.skips_hand_over:
                machine.switch("off")

    def _act(self, machine: ControlledMachine, action: StageAction, stage: int) -> None:
        version = machine.view().version(stage)
        match action:
            case machine.failing:
                machine.cannot_move = True
            case StageAction.START:
                known = max(view for key, view in machine.knows.items() if key[1] == stage)
                is_replica = len(machine.state.holders(stage)) > 1 and not machine.idle_s[stage]
                needed = min(known, machine.when_placed[stage]) if is_replica else known - machine.idle_s[stage]
                assert version >= needed or self.false_records, "it has not waited long enough"
                machine.running[stage] = version
                assert len(machine.running) + len(machine.stopped) <= machine.room
            case StageAction.STOP:
                machine.saved[stage] = machine.running.pop(stage)
                machine.stopped.add(stage)
            case StageAction.FREE:
                machine.stopped.remove(stage)
            case StageAction.EXPORT:
                machine.copies[stage] = version
            case StageAction.FETCH:
                machine.fetches[stage] = self.now_s + self._transfer_s, self._newest_copy(machine, stage)
            case StageAction.DELETE_CHECKPOINT | StageAction.DELETE_COPY:
                deleted = (machine.copies if action is StageAction.DELETE_COPY else machine.saved).pop(stage)
                disks = [replace(other.view(), running={}) for other in self.machines.values() if other is not machine]
                assert any(disk.version(stage) >= deleted for disk in disks) or version > deleted

    def _plan(self, held: HeldStages) -> PlanResult | None:
        stages = {name: frozenset() if self.shuffling else its_stages for name, its_stages in sorted(held.items())}
        for stage in sorted(set(STAGES).difference(*stages.values())):
            free = [m.name for m in self.machines.values() if m.name in stages and len(stages[m.name]) < m.room]
            if not free:
                return None
            name = self.shuffling.choice(free) if self.shuffling else min(free, key=lambda name: len(stages[name]))
            stages[name] |= {stage}
        if self.has_replicas and (single := [own for own in stages.values() if len(own) == 1]):
            stages = {name: own or single[0] for name, own in stages.items()}
        return PlanResult(held, stages, speedup=2.0 if self.shuffling else 1.0)
