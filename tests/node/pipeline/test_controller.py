"""The controllers of several machines never drop the newest weights of a stage, and the run always goes on. No torch is needed."""

import random
from dataclasses import replace
from typing import Literal

import pytest

from node.pipeline.controller import ControllerState, MachineFacts, MachineView, StageAction, StagePhase, reconcile
from protocol.deadlines import MARGIN_S
from protocol.run.records import MAX_MACHINES, MAX_STAGES, Placement, StageMemory
from tests.node.pipeline.controlled_swarm import MAX_DELAY, STAGES, ControlledMachine, ControlledSwarm

SLOW_S = 100.0


def trained(*, room: int = 2, transfer_s: float = SLOW_S, backup_interval_s: float = 1e3) -> ControlledSwarm:
    """Three machines have trained one stage each for about 200 steps."""
    swarm = ControlledSwarm(dict.fromkeys("abc", room), transfer_s=transfer_s, backup_interval_s=backup_interval_s)
    swarm.run(210)
    assert swarm.num_steps >= 195
    return swarm


def trains(swarm: ControlledSwarm, *, after_s: int) -> bool:
    swarm.run(after_s)
    before = swarm.num_steps
    swarm.run(1)
    return swarm.num_steps > before


def stop(swarm: ControlledSwarm, names: str, *, skips_hand_over: bool = False) -> None:
    for name in names:
        swarm.machines[name].skips_hand_over = skips_hand_over
        swarm.machines[name].wish = "stop"
    swarm.run(12)
    assert all(swarm.machines[name].mode == "off" for name in names)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("busy_s", "moves"), [(100, False), (200, True)])
def test_stages_move_for_speed_only_if_the_gain_lasts(busy_s: int, moves: bool) -> None:
    swarm = trained(transfer_s=1.0)
    before = swarm.machines["a"].state.placement
    for seed in range(3):
        swarm.shuffling = random.Random(seed)
        swarm.run(busy_s)
        swarm.shuffling = None
        swarm.run(70)
    assert (swarm.machines["a"].state.placement != before) == moves


@pytest.mark.slow_after(4)
@pytest.mark.parametrize("seed", range(60))
def test_after_random_faults_each_stage_trains_with_its_newest_weights(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.pipeline.controller.MIN_LOST_S", 0.0)  # for more moves
    has_replicas = seed % 3 == 0
    draw = random.Random(seed)
    swarm = ControlledSwarm(
        {name: draw.randint(1, 3) for name in ("bdfgh" if has_replicas else "bdf")},
        transfer_s=draw.choice([1.0, 8.0, 30.0]),
        backup_interval_s=draw.choice([20.0, 1e3]),
    )
    swarm.has_replicas = has_replicas
    swarm.shuffling = draw.choice([draw, None])
    for _ in range(14):
        swarm.run(draw.choice([1, 2, 5, 15, 70]))
        machine = draw.choice(list(swarm.machines.values()))
        machine.delay = draw.randint(1, MAX_DELAY)
        match draw.choice(["stop", "pause", "kill", "night", "newcomer", "partition"]):
            case _ if machine.mode != "on":
                machine.room = draw.randint(1, 3)
                machine.switch("on")
            case "stop":
                machine.wish = "stop"
            case "pause":
                machine.wish = "pause"
            case "kill":
                machine.switch("off")
            case "night":
                for member in swarm.machines.values():
                    member.wish = "stop"
            case "newcomer":
                name = draw.choice("ae")
                swarm.machines.setdefault(name, ControlledMachine(name, draw.randint(1, 3)))
            case "partition":
                machine.side = 1 - machine.side
    swarm.shuffling = None
    for machine in swarm.machines.values():
        machine.side = 0
        machine.wish = None
        if machine.mode != "on":
            machine.switch("on")
    assert trains(swarm, after_s=90)
    for stage in STAGES:
        versions = [holder.running[stage] for holder in swarm.machines.values() if stage in holder.running]
        assert max(versions) == swarm.newest(stage)
        assert has_replicas or len(versions) == 1


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("late", "abc")
def test_after_a_night_the_run_waits_for_a_late_machine_even_if_a_newcomer_leads(late: str) -> None:
    swarm = trained()
    stop(swarm, "abc")
    swarm.now_s += 36_000.0
    for name in set("abc") - {late}:
        swarm.machines[name].switch("on")
    swarm.machines["A"] = ControlledMachine("A", 3)
    assert not trains(swarm, after_s=180)
    assert {name for machine in swarm.machines.values() for _, name in machine.state.awaited.values()} == {8 * late}
    swarm.machines[late].switch("on")
    assert trains(swarm, after_s=10)
    assert swarm.lost_steps == 0


def test_a_takeover_waits_as_long_as_the_lost_training_took_and_gives_way_to_a_better_checkpoint() -> None:
    swarm = trained()
    stop(swarm, "c", skips_hand_over=True)
    assert not trains(swarm, after_s=180)
    assert trains(swarm, after_s=30)
    assert swarm.lost_steps >= 195
    swarm.machines["c"].switch("on")
    assert trains(swarm, after_s=10)
    assert swarm.lost_steps < 30


def test_sleep_and_time_without_enough_machines_do_not_count_as_waiting() -> None:
    swarm = trained()
    stop(swarm, "bc", skips_hand_over=True)
    swarm.run(300)
    swarm.machines["d"] = ControlledMachine("d", 2)
    swarm.run(10)
    swarm.now_s += 36_000.0
    assert not trains(swarm, after_s=150)


def test_a_takeover_from_a_recent_backup_is_quick() -> None:
    swarm = trained(transfer_s=1.0, backup_interval_s=5.0)
    swarm.machines["a"].switch("off")
    assert trains(swarm, after_s=20)
    assert swarm.lost_steps <= 10


@pytest.mark.parametrize("name", "abc")
def test_ctrl_c_hands_over_if_that_is_quick(name: str) -> None:
    swarm = trained(transfer_s=2.0)
    stop(swarm, name)
    assert trains(swarm, after_s=2)
    assert swarm.lost_steps == 0


@pytest.mark.parametrize("wish", ["stop", "pause"])
def test_a_machine_hands_over_even_if_that_is_slow(wish: Literal["stop", "pause"]) -> None:
    swarm = trained()
    swarm.machines["a"].wish = wish
    assert trains(swarm, after_s=int(SLOW_S) + 15)
    assert swarm.lost_steps == 0


@pytest.mark.parametrize(("transfer_s", "moves"), [(2.0, True), (50_000.0, False)])
def test_full_machines_swap_stages_without_a_loss_but_only_if_that_pays(transfer_s: float, moves: bool) -> None:
    swarm = trained(room=1, transfer_s=transfer_s)
    before = swarm.machines["a"].state.placement
    swarm.shuffling = random.Random(0)
    swarm.run(200)
    swarm.shuffling = None
    assert trains(swarm, after_s=15)
    assert swarm.lost_steps == 0
    assert (swarm.machines["a"].state.placement != before) == moves


@pytest.mark.slow
@pytest.mark.parametrize(
    "claim",
    [
        MachineView(status="gone", saved={0: 10**9}),
        MachineView(status="passive", copies={0: 10**9}),
        MachineView(status="ready", running={0: 10**9}),
        MachineView(status="ready", awaited=frozenset({0})),
    ],
)
def test_a_false_claim_delays_the_run_for_a_limited_time(claim: MachineView) -> None:
    swarm = ControlledSwarm({"a": 3}, backup_interval_s=240.0)
    swarm.false_records[8 * "z"] = claim
    assert trains(swarm, after_s=3600 + int(MARGIN_S) + 20)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("name", "abc")
@pytest.mark.parametrize("failing", [StageAction.STOP, StageAction.EXPORT, StageAction.FETCH])
def test_a_swap_that_fails_is_undone(name: str, failing: StageAction) -> None:
    swarm = trained(room=1, transfer_s=2.0)
    swarm.machines[name].failing = failing
    swarm.shuffling = random.Random(0)
    swarm.run(300)
    swarm.shuffling = None
    assert swarm.machines[name].cannot_move
    assert trains(swarm, after_s=15)
    assert swarm.lost_steps == 0


@pytest.mark.parametrize("joins", [False, True])
def test_a_swap_that_fails_is_undone_even_if_a_machine_has_joined_or_left(joins: bool) -> None:
    swarm = trained(room=1, transfer_s=2.0)
    for machine in swarm.machines.values():
        machine.failing = StageAction.EXPORT
    spare = swarm.machines["d"] = ControlledMachine("d", 0, mode="off" if joins else "on")
    swarm.shuffling = random.Random(0)
    while swarm.machines["a"].state.before_move is None:
        swarm.run(1)
    swarm.shuffling = None
    spare.switch("on" if joins else "off")
    assert trains(swarm, after_s=15)
    assert swarm.lost_steps == 0


@pytest.mark.slow
@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_slow_move_does_not_fall_back_to_an_older_backup(is_interrupted: bool) -> None:
    swarm = trained(room=1, transfer_s=600.0)
    keeper = swarm.machines["d"] = ControlledMachine("d", 0, mode="paused")
    keeper.copies = dict.fromkeys(STAGES, 150)
    swarm.shuffling = random.Random(0)
    while trains(swarm, after_s=0):
        pass
    swarm.shuffling = None
    if is_interrupted:
        swarm.run(590)
        for machine in swarm.machines.values():
            machine.fetches.clear()
    assert trains(swarm, after_s=1215)
    assert swarm.lost_steps == 0


def test_replicas_give_way_to_better_weights_on_a_machine_without_room() -> None:
    swarm = ControlledSwarm(dict.fromkeys("abcd", 1))
    swarm.has_replicas = True
    swarm.run(30)
    swarm.machines["e"] = ControlledMachine("e", 0, saved={0: 500})
    swarm.has_replicas = False
    assert trains(swarm, after_s=20)
    assert all(swarm.machines[name].running[0] > 500 for name in "ad")


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("delay", [1, MAX_DELAY])
@pytest.mark.parametrize("transfer_s", [2.0, SLOW_S])
def test_a_new_replica_lacks_only_the_steps_during_its_download(transfer_s: float, delay: int) -> None:
    swarm = trained(room=1, transfer_s=transfer_s)
    swarm.has_replicas = True
    replica = swarm.machines["d"] = ControlledMachine("d", 1, copies={0: 120}, delay=delay)
    before = swarm.num_steps
    while not replica.running:
        assert trains(swarm, after_s=0)
    assert before <= replica.copies[0] <= swarm.num_steps <= before + transfer_s + 15


def test_after_the_end_a_machine_with_a_checkpoint_waits_until_it_can_submit_its_stage() -> None:
    memory = StageMemory(stage_bytes=[1], room_bytes=1, overhead_bytes=0)
    first, late = "a" * 8, "b" * 8
    placement = Placement(number=1, stages={first: [0], late: []})
    holder = MachineView(status="ready", memory=memory, running={0: 9}, saved={0: 9}, placement=placement)
    own = replace(holder, running={})
    facts = MachineFacts(
        now_s=0.0,
        name=late,
        machines={first: holder, late: own},
        has_room=True,
        transfer_s={0: 1.0},
        microbatch_s=1.0,
        backup_interval_s=60.0,
        is_run_over=True,
    )
    state, actions = reconcile(ControllerState(placement=placement), facts)
    assert not actions.leave
    alone = replace(facts, machines={late: own})
    state, _ = reconcile(state, alone)
    assert reconcile(state, alone)[1].stages == ((StageAction.START, 0),)


def test_ctrl_c_hands_over_to_a_replica_that_has_not_averaged_yet() -> None:
    swarm = trained(room=1, transfer_s=2.0)
    swarm.has_replicas = True
    replica = swarm.machines["d"] = ControlledMachine("d", 1)
    while not replica.running:
        swarm.run(1)
    replica.running[0] = replica.copies[0] = 120
    stop(swarm, "a")
    assert trains(swarm, after_s=5)
    assert swarm.lost_steps < 10


@pytest.mark.parametrize("num_machines", [5, MAX_MACHINES + 1])
def test_the_leader_makes_a_valid_placement_from_the_largest_false_one(num_machines: int) -> None:
    names = [4 * (first + second) for first in "abcdefghi" for second in "abcdefgh"][:num_machines]
    view = MachineView(
        status="ready",
        memory=StageMemory(stage_bytes=[0] * MAX_STAGES, room_bytes=0, overhead_bytes=0),
        saved={40: 1},
        placement=Placement(number=1, stages={name: [*range(32)] for name in names[:4]}),
    )
    facts = MachineFacts(
        now_s=0.0,
        name=names[0],
        machines=dict.fromkeys(names, view),
        has_room=True,
        transfer_s=dict.fromkeys(range(MAX_STAGES), 1.0),
        microbatch_s=1.0,
        backup_interval_s=1.0,
    )
    assert reconcile(ControllerState(), facts)[0].holders(40) == {names[4]}


def finishing_machine() -> MachineFacts:
    view = MachineView(
        status="ready",
        memory=StageMemory(stage_bytes=[1, 1], room_bytes=2, overhead_bytes=0),
        saved={0: 9, 1: 9},
        placement=Placement(number=1, stages={"aaaaaaaa": [0, 1]}),
    )
    return MachineFacts(
        now_s=0.0,
        name="aaaaaaaa",
        machines={"aaaaaaaa": view},
        has_room=True,
        transfer_s={0: 1.0, 1: 1.0},
        microbatch_s=1.0,
        backup_interval_s=100.0,
        phases={0: StagePhase.FINISHING, 1: StagePhase.FINISHING},
    )


@pytest.mark.parametrize("was_online", [False, True])
def test_a_finished_stage_starts_again_only_if_the_bootstrap_node_has_missed_its_end(was_online: bool) -> None:
    facts = finishing_machine()
    state, _ = reconcile(ControllerState(), replace(facts, has_bootstrap_node=was_online))
    _, actions = reconcile(state, replace(facts, phases={0: StagePhase.DONE, 1: StagePhase.FINISHING}))
    assert actions.stages == (() if was_online else ((StageAction.FREE, 0),))


def test_a_machine_stays_if_a_stage_has_finished_without_knowing_the_new_length() -> None:
    state, _ = reconcile(ControllerState(), finishing_machine())
    done = replace(finishing_machine(), phases={0: StagePhase.DONE, 1: StagePhase.DONE})
    assert reconcile(state, done)[1].leave
    _, actions = reconcile(state, replace(done, with_old_length=frozenset([1])))
    assert not actions.leave
    assert actions.stages == ((StageAction.FREE, 1),)
    assert reconcile(state, replace(done, with_old_length=frozenset([1]), has_done_rounds=True))[1].leave


def test_the_first_placement_waits_for_the_links_of_a_machine_that_joins_an_hour_late() -> None:
    view = MachineView(status="ready", memory=StageMemory(stage_bytes=[1, 1], room_bytes=1, overhead_bytes=0))
    alone = MachineFacts(
        now_s=0.0,
        name="aaaaaaaa",
        machines={"aaaaaaaa": view},
        has_room=False,
        transfer_s={0: 1.0, 1: 1.0},
        microbatch_s=1.0,
        backup_interval_s=100.0,
    )
    state, _ = reconcile(ControllerState(), alone)
    both = replace(alone, now_s=3600.0, machines={"aaaaaaaa": view, "bbbbbbbb": view}, has_room=True)
    assert reconcile(state, replace(both, are_links_known=False))[1].plan is None
    assert reconcile(state, both)[1].plan is not None
