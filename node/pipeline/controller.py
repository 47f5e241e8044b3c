"""Decides what a machine does with its stages. `reconcile` is a pure function, and machine.py carries out its actions.

The *version* of a stage's weights counts their tokens, in micro-batches; the initial weights have 0. One rule protects them:
a stage starts only from its newest known version, unless waiting for that has cost more time than the missing training.

    remember        notes the versions of absent machines, and how long the run has waited for them
    _lead           the machine with the lowest id changes the placement, and all follow the one with the highest number
    _peer_action    the table for the stage peer of one stage on this machine
    _disk_action    the table for the copy and the checkpoint of that stage
    _may_leave      ends the training phase

A stage moves in one way, whatever the reason: STOP, FREE and EXPORT on the old machine, then FETCH and START on the new one.
If one of these fails in a move that is only for speed, the leader restores the earlier placement.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import cached_property
from typing import Literal

from protocol.deadlines import (
    DAY_S,
    HEARTBEAT_S,
    MARGIN_S,
    MAX_LOST_TRAINING_S,
    PATIENCE_S,
    RETRY_LATER_S,
    RETRY_SOON_S,
)
from protocol.run.records import MAX_MACHINES, Placement, StageMemory

GATHER_S = HEARTBEAT_S + 1.0
"""A new run waits this long for further machines."""
MIN_SPEEDUP = 1.15
MIN_LOST_S = 60.0
"""Stages move for speed only after the present placement has lost this much time, because a machine may be busy for a moment."""
OVERDUE_FACTOR = 1.25
MAX_REPLICA_LAG = 8
"""Replicas that average with each other may differ by this many steps."""
MAX_TICK_S = 5.0
"""A longer time between two calls does not count as waiting, because this machine was asleep."""

StageVersions = Mapping[int, int]
HeldStages = Mapping[str, frozenset[int]]


class StagePhase(Enum):
    """What a stage peer of this machine does."""

    LOADING = auto()
    WAITING = auto()
    TRAINING = auto()
    FINISHING = auto()
    DONE = auto()
    """It has submitted its finished weights, or done the owner's number of rounds."""
    STOPPED = auto()


class StageAction(Enum):
    """Only FETCH runs at the same time as another action on the same stage."""

    START = "start a stage peer from the checkpoint or the copy, whichever is newer"
    REJOIN = "let the stage peer save its weights and load them again"
    STOP = "let it finish its iteration, and save a checkpoint"
    FREE = "free its memory"
    EXPORT = "make a copy of the weights, which other machines can download"
    FETCH = "download the newest copy"
    DELETE_CHECKPOINT = "delete the stage peer's folder"
    DELETE_COPY = "delete the copy"


@dataclass(frozen=True, kw_only=True)
class MachineView:
    """What the records say about a machine or the bootstrap node. `MachineNote` explains most fields."""

    status: Literal["ready", "changing", "passive", "gone"]
    """ready: takes stages; changing: starts or leaves; passive: only serves its copies."""
    memory: StageMemory | None = None
    running: StageVersions = field(default_factory=dict)
    saved: StageVersions = field(default_factory=dict)
    copies: StageVersions = field(default_factory=dict)
    awaited: frozenset[int] = frozenset()
    cannot_move: bool = False
    is_handing_over: bool = False
    placement: Placement = field(default_factory=Placement)

    def version(self, stage: int) -> int:
        """The newest version that it has."""
        return max(self.running.get(stage, self.saved.get(stage, 0)), self.copies.get(stage, 0))

    def available(self, stage: int) -> int:
        """The newest version that it can provide."""
        if self.status == "gone":
            return 0
        return self.version(stage) if self.status == "ready" else self.copies.get(stage, 0)


@dataclass(frozen=True)
class PlanResult:
    """The planner's answer to `Actions.plan`, which was `held`."""

    held: HeldStages
    stages: HeldStages
    speedup: float


@dataclass(frozen=True, kw_only=True)
class MachineFacts:
    """What one machine knows at one moment. Machines are named by their `IdTail`."""

    now_s: float
    name: str
    machines: Mapping[str, MachineView]
    """Including this one."""
    starting: frozenset[str] = frozenset()
    """Machines that are online, but have not said yet what they have."""
    unnoticed_s: float = 0.0
    """If a machine has just been lost, for how long the run had already waited for it."""
    has_room: bool
    """Whether the ready machines can hold all stages."""
    transfer_s: Mapping[int, float]
    """For every stage of the run, the time to send its weights."""
    microbatch_s: float
    origin_microbatches: int = 1
    """The most micro-batches that one peer of stage 0 adds to a step."""
    backup_interval_s: float
    time_left_s: float = math.inf
    """0 once the run is about to end."""
    is_run_over: bool = False
    has_bootstrap_node: bool = True
    are_links_known: bool = True
    """Also true if measuring them takes too long."""
    planned: PlanResult | None = None
    backups: frozenset[int] = frozenset()
    """The stages of which this machine should keep a copy."""
    phases: Mapping[int, StagePhase] = field(default_factory=dict)
    out_of_step: frozenset[int] = frozenset()
    """Stages that have missed too many iterations, or are finishing although another stage lacks training."""
    with_old_length: frozenset[int] = frozenset()
    """Stages whose peers do not know that the run's length has changed. One that is done will never learn it."""
    busy: frozenset[int] = frozenset()
    fetching: frozenset[int] = frozenset()
    """The stages with a FETCH in progress. `busy` has those with another action."""
    has_just_started: bool = False
    """Then a machine that is gone may still seem ready, because its last record is still in the directory."""
    has_wrong_recipe: bool = False
    """Whether the stage peers' recipe does not suit the placement."""
    wish: Literal["stop", "pause"] | None = None
    has_done_rounds: bool = False
    """What the owner asks for, and whether the owner's number of rounds is reached."""

    @property
    def own(self) -> MachineView:
        return self.machines[self.name]

    @property
    def stages(self) -> range:
        return range(len(self.transfer_s))

    @cached_property
    def ready(self) -> dict[str, MachineView]:
        names = sorted(name for name, view in self.machines.items() if view.status == "ready")
        return {name: self.machines[name] for name in names[:MAX_MACHINES]}

    @property
    def max_wait_s(self) -> float:
        """A true claim is seldom further ahead of the backups, and a false one must not block the run."""
        return max(MAX_LOST_TRAINING_S, 4 * self.backup_interval_s)

    def newest(self, stage: int) -> int:
        """The newest available version."""
        return max(view.available(stage) for view in self.machines.values())

    def newest_copy(self, stage: int) -> int:
        """The newest version that can be downloaded now."""
        return max(view.copies.get(stage, 0) for view in self.machines.values() if view.status != "gone")

    def runners(self, stage: int) -> set[str]:
        return {name for name, view in self.ready.items() if stage in view.running}

    @cached_property
    def step_microbatches(self) -> int:
        """The most micro-batches that one step adds to a version."""
        return self.origin_microbatches * max(len(self.runners(0)), 1)

    def is_in_training(self, stage: int, version: int) -> bool:
        """Whether some machine runs the stage with about this version, or a newer one."""
        oldest = version - MAX_REPLICA_LAG * self.step_microbatches
        return any(self.ready[name].running[stage] >= oldest for name in self.runners(stage))

    def training_s(self, num_microbatches: int) -> float:
        """How long it is worth waiting for this training. One more step may have followed the last record."""
        return min((num_microbatches + self.step_microbatches) * self.microbatch_s, self.max_wait_s)


@dataclass(frozen=True, kw_only=True)
class ControllerState:
    """`heard` and `waited_s` are kept on the disk until a rollback."""

    heard: Mapping[str, StageVersions] = field(default_factory=dict)
    """The versions that the other machines had when they were last seen."""
    waited_s: Mapping[int, float] = field(default_factory=dict)
    """For how long each stage has not run, although the machines had room for all stages."""
    awaited: Mapping[int, tuple[float, str]] = field(default_factory=dict)
    """By stage, the limit of `waited_s` and the absent machine for which this one waits."""
    placement: Placement = field(default_factory=Placement)
    before_move: HeldStages | None = None
    """On the leader, the earlier placement, while stages move to a faster one."""
    due_since_s: Mapping[int, float] = field(default_factory=dict)
    """Since when each of this machine's stages should have started."""
    joined_at: Mapping[tuple[str, int], int] = field(default_factory=dict)
    """By machine and stage, the newest version when a new replica was first seen to follow its placement."""
    unattended: frozenset[int] = frozenset()
    """Stages that were finishing without the bootstrap node. If that node returns, they offer their finished weights again."""
    incomplete_since_s: float = math.inf
    slow_since_s: float = math.inf
    """Since when all plans have been at least MIN_SPEEDUP times as fast as the present placement."""
    leaving_since_s: float = math.inf
    planned_at_s: float = -math.inf
    now_s: float = math.inf

    def holders(self, stage: int) -> set[str]:
        return {name for name, stages in self.placement.stages.items() if stage in stages}


@dataclass(frozen=True, kw_only=True)
class Actions:
    """What the machine does next."""

    stages: tuple[tuple[StageAction, int], ...] = ()
    plan: HeldStages | None = None
    """Ask the planner to complete this placement, or to improve it if it is complete."""
    leave: bool = False


def reconcile(state: ControllerState, facts: MachineFacts) -> tuple[ControllerState, Actions]:
    """The next state and actions. Call this about once a second."""
    before = state.placement
    state, plan = _lead(remember(state, facts), facts)
    due = [s for s in facts.stages if _is_due(state, facts, s) and not _is_awaited(state, facts, s)]
    state = replace(state, due_since_s={stage: state.due_since_s.get(stage, facts.now_s) for stage in due})
    state = replace(state, joined_at=_joined_at(state, facts))
    if state.placement != before:  # the facts about recipes and backups are for the old one
        return state, Actions(plan=plan)
    free = [stage for stage in facts.stages if stage not in facts.busy]
    actions = [(action, s) for s in free if (action := _peer_action(state, facts, s) or _disk_action(state, facts, s))]
    return state, Actions(stages=tuple(actions), plan=plan, leave=_may_leave(state, facts))


def _first(*rows: tuple[bool, StageAction]) -> StageAction | None:
    """The action of the first row whose condition holds."""
    return next((action for holds, action in rows if holds), None)


def _peer_action(state: ControllerState, facts: MachineFacts, stage: int) -> StageAction | None:
    own = facts.own
    is_running = stage in own.running
    if facts.wish:
        return _first((is_running, StageAction.STOP))
    phase = facts.phases.get(stage)
    holders = state.holders(stage)
    needed = _needed(state, facts, stage)
    is_displaced = facts.name not in holders and (bool(holders) or facts.name in state.placement.stages)
    must_go = is_displaced or facts.has_wrong_recipe
    is_loaded = phase in (StagePhase.WAITING, StagePhase.TRAINING)
    is_outdated = is_loaded and own.running[stage] < min(own.copies.get(stage, 0), needed.get(facts.name, 0))
    lacks_approval = stage in state.unattended and facts.has_bootstrap_node and not facts.is_run_over
    run_goes_on = stage in facts.with_old_length or StagePhase.WAITING in facts.phases.values()
    is_needed_again = (lacks_approval or run_goes_on) and not facts.has_done_rounds
    return _first(
        (is_running and (must_go or is_outdated), StageAction.STOP),
        (is_running and stage in facts.out_of_step, StageAction.REJOIN),
        (phase is StagePhase.STOPPED, StageAction.FREE),
        (phase is StagePhase.DONE and (must_go or is_needed_again), StageAction.FREE),
        (_may_start(state, facts, stage, needed=needed.get(facts.name, 0)), StageAction.START),
    )


def _disk_action(state: ControllerState, facts: MachineFacts, stage: int) -> StageAction | None:
    if facts.wish:
        return _first((stage in _to_export(facts), StageAction.EXPORT))
    phase = facts.phases.get(stage)
    has_newest_copy = facts.own.version(stage) >= facts.newest_copy(stage)
    can_fetch = not (has_newest_copy or stage in facts.fetching or facts.is_run_over)
    is_backup = stage in facts.backups and facts.name not in state.holders(stage)
    is_complete = not state.waited_s  # otherwise backups would follow a temporary placement
    return _first(
        (phase is not StagePhase.LOADING and _is_export_needed(state, facts, stage), StageAction.EXPORT),
        (phase is StagePhase.TRAINING and _is_backup_overdue(facts, stage), StageAction.EXPORT),
        (can_fetch and _needs_copy_to_train(state, facts, stage), StageAction.FETCH),
        (can_fetch and is_backup and is_complete, StageAction.FETCH),
        (can_fetch and _must_store_hand_over(state, facts, stage), StageAction.FETCH),
        (phase is None and _is_checkpoint_superseded(state, facts, stage), StageAction.DELETE_CHECKPOINT),
        (not is_backup and is_complete and _is_copy_superseded(state, facts, stage), StageAction.DELETE_COPY),
    )


def _is_export_needed(state: ControllerState, facts: MachineFacts, stage: int) -> bool:
    """Whether a holder needs a version that this machine has, and that no copy provides."""
    for name, needed in _needed(state, facts, stage).items():
        obtainable = max(facts.ready[name].version(stage), facts.newest_copy(stage))
        if obtainable < needed <= facts.own.version(stage):
            return True
    return False


def _is_backup_overdue(facts: MachineFacts, stage: int) -> bool:
    """A snapshot is deleted when its peer stops, even if its backup is not complete."""
    at_risk_s = (facts.own.version(stage) - facts.newest_copy(stage)) * facts.microbatch_s
    return len(facts.ready) > 1 and at_risk_s > OVERDUE_FACTOR * facts.backup_interval_s


def _needs_copy_to_train(state: ControllerState, facts: MachineFacts, stage: int) -> bool:
    """A new holder first waits for the export, because the download of an old backup would delay that of the export."""
    needed = _needed(state, facts, stage).get(facts.name, 0)
    is_recently_due = facts.now_s < state.due_since_s.get(stage, -math.inf) + MARGIN_S / 2
    awaits_export = is_recently_due and facts.newest_copy(stage) < needed
    return facts.own.version(stage) < needed and not awaits_export


def _must_store_hand_over(state: ControllerState, facts: MachineFacts, stage: int) -> bool:
    """Without room for a stage that is handed over, the leader stores it for the next machine."""
    if facts.has_room or state.holders(stage) or facts.name != min(facts.ready, default=None):
        return False
    newest_copy = facts.newest_copy(stage)
    is_offered = any(view.is_handing_over and view.copies.get(stage) == newest_copy for view in facts.machines.values())
    return is_offered and all(view.version(stage) < newest_copy for view in facts.ready.values())


def _is_checkpoint_superseded(state: ControllerState, facts: MachineFacts, stage: int) -> bool:
    """Whether the stage has moved to a machine that runs it, and has saved a newer version."""
    holders = state.holders(stage)
    if facts.name in holders or stage not in facts.own.saved or facts.has_just_started:
        return False
    successors = [facts.ready[name] for name in holders & facts.runners(stage)]
    return any(view.saved.get(stage, 0) > facts.own.saved[stage] for view in successors)


def _is_copy_superseded(state: ControllerState, facts: MachineFacts, stage: int) -> bool:
    """Whether there is a newer backup. A copy on a holder is no backup, because it would be lost with the stage."""
    holders = state.holders(stage)
    backups = [view.copies.get(stage, 0) for name, view in facts.ready.items() if name not in holders]
    return 0 < facts.own.copies.get(stage, 0) < max(backups, default=0)


def _needed(state: ControllerState, facts: MachineFacts, stage: int) -> dict[str, int]:
    """For each holder of a stage, the oldest version that it may train.

    If a replica trains the newest version, the others get it by averaging. A new replica needs the version at which it
    joined, because averaging with older weights would undo training. Its download could never catch up with later versions.
    """
    holders = state.holders(stage).intersection(facts.ready)
    running = holders & facts.runners(stage)
    newest = facts.newest(stage)
    if len(holders) == 1 or not running or not facts.is_in_training(stage, newest):
        return dict.fromkeys(holders, newest)
    return {name: min(state.joined_at.get((name, stage), 0), newest) for name in holders}


def _joined_at(state: ControllerState, facts: MachineFacts) -> dict[tuple[str, int], int]:
    """The exporter waits for the new replica's record, so its version is at least the one that the replica has noted."""
    return {
        (name, stage): state.joined_at.get((name, stage), facts.newest(stage))
        for name, view in facts.ready.items()
        for stage in (state if name == facts.name else view).placement.stages.get(name, ())
        if stage not in view.running and facts.is_in_training(stage, facts.newest(stage))
    }


def _is_due(state: ControllerState, facts: MachineFacts, stage: int) -> bool:
    """After the end of the run, a stage starts only to replace its checkpoint by the final weights."""
    may_start = not facts.is_run_over or stage in facts.own.saved
    return may_start and facts.name in state.holders(stage) and stage not in facts.phases


def _may_start(state: ControllerState, facts: MachineFacts, stage: int, *, needed: int) -> bool:
    memory = facts.own.memory
    if stage not in state.due_since_s or facts.has_wrong_recipe or memory is None:
        return False
    num_missing = needed - facts.own.version(stage)
    has_newest = num_missing <= 0 and facts.runners(stage) <= state.holders(stage)
    downloads_s = min(2 * sum(facts.transfer_s[due] for due in state.due_since_s), facts.max_wait_s)  # with one retry
    limit_s = state.due_since_s[stage] + MARGIN_S + downloads_s + facts.training_s(max(num_missing, 0))
    gives_up = facts.now_s >= limit_s and stage not in facts.fetching
    return (has_newest or gives_up or facts.is_run_over) and memory.fits({*facts.phases, *state.due_since_s})


# ---- waiting for absent machines


def remember(state: ControllerState, facts: MachineFacts) -> ControllerState:
    """The part of `reconcile` that only observes."""
    idle = [stage for stage in facts.stages if not facts.runners(stage) and not facts.is_run_over]
    heard = {name: {s: versions[s] for s in idle if s in versions} for name, versions in state.heard.items()}
    for name, view in facts.machines.items():
        heard[name] = {stage: view.version(stage) for stage in {*view.running, *view.saved, *view.copies}}
    heard = {name: versions for name, versions in heard.items() if versions and name != facts.name}
    tick_s = min(max(facts.now_s - state.now_s, 0.0), MAX_TICK_S) if facts.has_room else 0.0
    waited_s = {stage: state.waited_s.get(stage, facts.unnoticed_s) + tick_s for stage in idle}
    coming = facts.starting | {name for name, view in facts.machines.items() if view.status == "changing"}
    awaited = {}
    for stage in idle:
        newest = facts.newest(stage)
        waits = [
            (facts.training_s(versions[stage] - newest) + MARGIN_S * (name in coming), name)
            for name, versions in heard.items()
            if versions.get(stage, 0) > newest
        ]
        if waits and max(waits)[0] > waited_s[stage]:
            awaited[stage] = max(waits)
    finishing = {stage for stage, phase in facts.phases.items() if phase is StagePhase.FINISHING}
    placements = [state.placement, *(view.placement for view in facts.machines.values() if view.status != "gone")]
    return replace(
        state,
        heard=heard,
        waited_s=waited_s,
        awaited=awaited,
        unattended=state.unattended.intersection(facts.phases).union(() if facts.has_bootstrap_node else finishing),
        placement=max(placements, key=lambda known: (known.number, len(known.stages), sorted(known.stages.items()))),
        leaving_since_s=min(state.leaving_since_s, facts.now_s) if facts.wish and not facts.own.running else math.inf,
        now_s=facts.now_s,
    )


def _is_awaited(state: ControllerState, facts: MachineFacts, stage: int) -> bool:
    """Whether this machine or another one waits for newer weights. A newcomer has not seen the absent machine itself."""
    others_wait = any(stage in view.awaited for name, view in facts.ready.items() if name != facts.name)
    return stage in state.awaited or (others_wait and state.waited_s.get(stage, math.inf) < facts.max_wait_s)


# ---- the placement


def _lead(state: ControllerState, facts: MachineFacts) -> tuple[ControllerState, HeldStages | None]:
    """The state with the next placement, and the request for the planner."""
    if min(facts.ready, default=None) != facts.name:
        return replace(state, incomplete_since_s=math.inf, slow_since_s=math.inf, before_move=None), None
    held = _held(state, facts)
    before = {name: (state.before_move or held).get(name, frozenset()) for name in held}
    if _is_settled(facts, held):
        state = replace(state, before_move=None)
    elif _is_blocked(facts, before=before, after=held):
        state = replace(state, before_move=None)
        held = before
    missing = set(facts.stages).difference(*held.values())
    state = replace(
        state,
        incomplete_since_s=min(state.incomplete_since_s, facts.now_s) if missing else math.inf,
        planned_at_s=state.planned_at_s if held.keys() == state.placement.stages.keys() else -math.inf,
    )
    plan = None
    if not facts.is_run_over and (_may_complete(state, facts, held) if missing else _may_move(facts, held)):
        if facts.planned is not None and facts.planned.held == held:
            is_slow = facts.planned.speedup >= MIN_SPEEDUP
            state = replace(state, slow_since_s=min(state.slow_since_s, facts.now_s) if is_slow else math.inf)
            if missing or _is_worth_moving(facts.planned, facts, slow_s=max(facts.now_s - state.slow_since_s, 0.0)):
                state = replace(state, before_move=state.before_move if missing else held)
                held = dict(facts.planned.stages)
        elif facts.now_s >= state.planned_at_s + (RETRY_SOON_S if missing else RETRY_LATER_S):
            state = replace(state, planned_at_s=facts.now_s)
            plan = held
    stages = {name: sorted(stages) for name, stages in held.items()}
    # A machine that has lost its network must not overrule the others when it is back.
    is_alone = sum(view.status != "gone" for view in facts.machines.values()) == 1
    is_only_isolated = is_alone and stages == {facts.name: state.placement.stages.get(facts.name)}
    if stages != state.placement.stages and not is_only_isolated:
        placement = Placement(number=state.placement.number + 1, stages=stages)
        state = replace(state, placement=placement, slow_since_s=math.inf)
    return state, plan


def _held(state: ControllerState, facts: MachineFacts) -> dict[str, frozenset[int]]:
    """The placement without the absent machines. A returning machine takes back the stages of which it has newer weights."""
    ready = facts.ready
    placed = state.placement.stages
    held = dict.fromkeys(ready, frozenset[int]())

    def fits(name: str, stage: int) -> bool:
        memory = ready[name].memory
        return stage in facts.stages and memory is not None and memory.fits(held[name] | {stage})

    def rank(name: str, stage: int) -> tuple[int, bool, int]:
        return ready[name].version(stage), stage in ready[name].running, ready[name].saved.get(stage, 0)

    for name in ready:
        for stage in placed.get(name, ()):
            # Only machines with one stage are replicas. A false placement could otherwise outgrow a record.
            if fits(name, stage) and (len(placed[name]) == 1 or not any(stage in own for own in held.values())):
                held[name] |= {stage}
    claims = [
        (stage in state.awaited, facts.newest(stage) - view.version(stage), stage, name)
        for name, view in ready.items()
        for stage in {*view.saved, *view.running}
        if name not in placed or (facts.is_run_over and not placed[name])
    ]
    for *_, stage, name in sorted(claims):
        holders = [holder for holder in held if stage in held[holder]]
        wins = all(rank(name, stage) > rank(holder, stage) and not facts.is_run_over for holder in holders)
        if wins and fits(name, stage):
            held = {holder: stages | {stage} if holder == name else stages - {stage} for holder, stages in held.items()}
    return held


def _may_complete(state: ControllerState, facts: MachineFacts, held: HeldStages) -> bool:
    """Stages wait for a machine that is starting, and while the others finish the run."""
    if any(held.values()):
        is_finishing = not facts.time_left_s and StagePhase.WAITING not in facts.phases.values()
        delay_s = PATIENCE_S if facts.starting or is_finishing else 0.0
    elif not facts.are_links_known:
        return False
    else:
        delay_s = PATIENCE_S if facts.starting else GATHER_S
    is_awaited = any(_is_awaited(state, facts, stage) for stage in facts.stages)
    return facts.has_room and facts.now_s >= state.incomplete_since_s + delay_s and not is_awaited


def _is_settled(facts: MachineFacts, held: HeldStages) -> bool:
    return all(facts.machines[name].running.keys() == stages for name, stages in held.items())


def _is_blocked(facts: MachineFacts, *, before: HeldStages, after: HeldStages) -> bool:
    return any(facts.machines[name].cannot_move for name in before if before[name] != after.get(name))


def _may_move(facts: MachineFacts, held: HeldStages) -> bool:
    return _is_settled(facts, held) and facts.time_left_s > 0.0 and facts.are_links_known


def _is_worth_moving(planned: PlanResult, facts: MachineFacts, *, slow_s: float) -> bool:
    """Whether a placement saves more time than the pipeline waits for its transfers. A new replica causes no wait."""
    held = planned.held
    if _is_blocked(facts, before=held, after=planned.stages):
        return False
    staying = {stage for name in held for stage in held[name] & planned.stages.get(name, frozenset())}
    wait_s = max(sum(facts.transfer_s[s] for s in stages - staying if facts.newest(s)) for stages in held.values())
    employs_spare = sum(map(bool, planned.stages.values())) > sum(map(bool, held.values()))
    saved_fraction = max(1.0 - 1.0 / planned.speedup, 0.0)
    has_benefit = employs_spare or saved_fraction * slow_s >= MIN_LOST_S
    # The gain must make up for the wait within a day.
    return has_benefit and saved_fraction * min(facts.time_left_s, DAY_S) >= wait_s


# ---- leaving


def unshared_stages(facts: MachineFacts) -> list[int]:
    """The stages whose newest training only this machine has. It hands them over (newest_stages.py)."""
    return [
        stage
        for stage in facts.stages
        if facts.own.version(stage) > max((view.version(stage) for view in facts.ready.values()), default=0)
        and not (facts.is_in_training(stage, facts.own.version(stage)) or facts.is_run_over)
    ]


def _to_export(facts: MachineFacts) -> list[int]:
    return [stage for stage in unshared_stages(facts) if facts.own.version(stage) > facts.own.copies.get(stage, 0)]


def _may_leave(state: ControllerState, facts: MachineFacts) -> bool:
    phases = set(facts.phases.values())
    if facts.wish is not None:
        has_failed = facts.now_s >= state.leaving_since_s + PATIENCE_S  # an export in progress counts as busy
        return not facts.own.running and not facts.busy and (has_failed or not _to_export(facts))
    if facts.has_done_rounds and phases >= {StagePhase.DONE, StagePhase.WAITING}:
        return True
    if facts.name not in state.placement.stages or any(_is_due(state, facts, stage) for stage in facts.stages):
        return False
    if phases:
        return phases == {StagePhase.DONE} and (facts.has_done_rounds or not facts.with_old_length)
    # Its checkpoint may be better than the final stage, so it waits until the stage's holder has left.
    awaits_turn = any(state.holders(stage) for stage in facts.own.saved)
    return not awaits_turn if facts.is_run_over else facts.has_done_rounds
