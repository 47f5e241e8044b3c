"""The controllers of several machines never drop the newest weights of a stage, and the run always goes on. No torch is needed."""

import random

import pytest

from node.pipeline.controller import DELIVERY_S, MachineView
from tests.node.pipeline.controlled_swarm import MAX_DELAY, STAGES, ControlledMachine, ControlledSwarm

SLOW_S = 100.0
"""A transfer that is too slow for a handover."""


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


def stop(swarm: ControlledSwarm, names: str) -> None:
    for name in names:
        swarm.machines[name].wish = "stop"
    swarm.run(12)
    assert all(swarm.machines[name].mode == "off" for name in names)


@pytest.mark.parametrize("seed", range(60))
def test_after_random_faults_each_stage_trains_with_its_newest_weights(seed: int) -> None:
    draw = random.Random(seed)
    swarm = ControlledSwarm(
        {name: draw.randint(1, 3) for name in "bdf"},
        transfer_s=draw.choice([1.0, 8.0, 30.0]),
        backup_interval_s=draw.choice([20.0, 1e3]),
    )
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
                for each in swarm.machines.values():
                    each.wish = "stop"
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
        assert [each.running[stage] for each in swarm.machines.values() if stage in each.running] == [
            swarm.newest(stage)
        ]


@pytest.mark.parametrize("late", "abc")
def test_after_a_night_the_run_waits_for_a_late_machine_even_if_a_newcomer_leads(late: str) -> None:
    swarm = trained()
    stop(swarm, "abc")
    swarm.now_s += 36_000.0
    for name in set("abc") - {late}:
        swarm.machines[name].switch("on")
    swarm.machines["A"] = ControlledMachine("A", 3)
    assert not trains(swarm, after_s=180)
    assert {name for each in swarm.machines.values() for _, name in each.state.awaited.values()} == {8 * late}
    swarm.machines[late].switch("on")
    assert trains(swarm, after_s=10)
    assert swarm.lost_steps == 0


def test_a_takeover_waits_as_long_as_the_lost_training_took_and_gives_way_to_a_better_checkpoint() -> None:
    swarm = trained()
    stop(swarm, "c")
    assert not trains(swarm, after_s=180)
    assert trains(swarm, after_s=30)
    assert swarm.lost_steps >= 195
    swarm.machines["c"].switch("on")
    assert trains(swarm, after_s=10)
    assert swarm.lost_steps < 30


def test_sleep_and_time_without_enough_machines_do_not_count_as_waiting() -> None:
    swarm = trained()
    stop(swarm, "bc")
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


def test_a_paused_machine_hands_over_even_if_that_is_slow() -> None:
    swarm = trained()
    swarm.machines["a"].wish = "pause"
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
    assert trains(swarm, after_s=3600 + int(DELIVERY_S) + 20)
