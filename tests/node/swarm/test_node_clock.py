"""Complete nodes whose system clocks jump or stand still."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from node.swarm.node_clock import TIME_PROTOCOL, TimeReply, TimeRequest
from protocol.simulated.virtual_time import VirtualTimeLoop
from protocol.wire.messages import read_message, write_message
from protocol.wire.transport import Stream
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ticket, virtual

pytestmark = pytest.mark.slow
ROUND_S = 20.0
HOUR_S = 3600.0


@contextlib.asynccontextmanager
async def training(
    run: Run, folder: Path, *, with_organiser: bool = True, shares_invitation: bool = True
) -> AsyncIterator[VirtualSwarm]:
    """The peers a and b, in a run of half an hour. A clock that is an hour ahead would end it."""
    swarm = VirtualSwarm(changed(run, sync__round_s=ROUND_S, sync__total_rounds=90), folder)
    async with swarm.organiser() if with_organiser else contextlib.nullcontext(), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", step_s=10.0)
        await asyncio.sleep(5.0)
        swarm.start(tasks, "b", step_s=10.0, invited=ticket() if shares_invitation else ticket("other"))
        await asyncio.sleep(1.5 * ROUND_S)
        yield swarm
        swarm.stop()


def averaged_rounds(swarm: VirtualSwarm, name: str) -> list[int]:
    return [event["round"] for event in swarm.events(name, "exchange") if event["outcome"] in ("averaged", "clipped")]


def present_round() -> int:
    return int(asyncio.get_running_loop().time() / ROUND_S)


def assert_all_work_together(swarm: VirtualSwarm) -> None:
    for name in "ab":
        assert averaged_rounds(swarm, name)[-1] in (present_round() - 1, present_round() - 2)
        assert len(swarm.peers[name].session.node.directory.peers) == len(swarm.recorded) - 1


@pytest.mark.parametrize(
    ("names", "jump_s"),
    [
        (["a"], -600.0),
        (["a"], 8 * HOUR_S),
        (["b"], 45.0),
        (["organiser"], -8 * HOUR_S),
        (["organiser"], 600.0),
        (["a", "b", "organiser"], -600.0),
    ],
)
@virtual
async def test_a_jump_is_named_and_costs_no_round(run: Run, tmp_path: Path, names: list[str], jump_s: float) -> None:
    async with training(run, tmp_path) as swarm:
        swarm.clock_errors_s = dict.fromkeys(names, jump_s)
        await asyncio.sleep(6 * ROUND_S)
        assert_all_work_together(swarm)
        assert averaged_rounds(swarm, "a") == list(range(present_round()))
        for name in swarm.recorded:
            warnings = [{"behind_s": -jump_s, "is_corrected": True}] if name in names else []
            assert swarm.events(name, "clock_wrong") == warnings
        swarm.clock_errors_s = {}
        await asyncio.sleep(ROUND_S)
        assert_all_work_together(swarm)
        for name in names:
            assert [event["seconds"] for event in swarm.events(name, "clock_jumped")] == [jump_s, -jump_s]
            assert swarm.events(name, "clock_right")


@pytest.mark.parametrize(
    ("name", "slept_s", "with_organiser"),
    [("a", 8 * HOUR_S, True), ("a", 300.0, False), ("a", 40.0, False), ("organiser", HOUR_S, True)],
)
@virtual
async def test_a_node_whose_clocks_stood_still_takes_the_time_of_the_others(
    run: Run, tmp_path: Path, name: str, slept_s: float, with_organiser: bool
) -> None:
    async with training(run, tmp_path, with_organiser=with_organiser) as swarm:
        swarm.stood_still_s[name] = slept_s
        await asyncio.sleep(6 * ROUND_S)
        assert_all_work_together(swarm)
        assert swarm.events(name, "clock_wrong") == [{"behind_s": slept_s, "is_corrected": True}]
        assert max(event["round"] for event in swarm.events("a", "step")) == present_round()


@virtual
async def test_a_jump_ahead_after_sleep_is_followed_without_a_warning(run: Run, tmp_path: Path) -> None:
    async with training(run, tmp_path) as swarm:
        swarm.stood_still_s["a"] = swarm.clock_errors_s["a"] = 8 * HOUR_S
        await asyncio.sleep(2 * ROUND_S)
        assert_all_work_together(swarm)
        assert not swarm.events("a", "clock_wrong")


@virtual
async def test_if_all_clocks_jump_ahead_the_run_goes_on_where_it_was(run: Run, tmp_path: Path) -> None:
    async with training(run, tmp_path) as swarm:
        swarm.clock_errors_s = dict.fromkeys(swarm.recorded, 8 * HOUR_S)
        await asyncio.sleep(10 * ROUND_S)
        for name in "ab":
            assert 6 <= averaged_rounds(swarm, name)[-1] < present_round()
            assert swarm.peers[name].session.node.resources.clock.offset_s == 0.0


@pytest.mark.parametrize("monotonic_clock_runs", [True, False])
@virtual
async def test_two_minutes_in_which_all_nodes_sleep_do_not_count(
    run: Run, tmp_path: Path, monotonic_clock_runs: bool
) -> None:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualTimeLoop)
    async with training(run, tmp_path) as swarm:
        before = swarm.peers["a"].session.run.clock.position
        if monotonic_clock_runs:
            loop.suspend(120.0)
        else:
            swarm.clock_errors_s = dict.fromkeys(swarm.recorded, 120.0)
        await asyncio.sleep(6 * ROUND_S)
        for name in "ab":
            node = swarm.peers[name].session.node
            assert node.run_time().position == pytest.approx(before + 6, abs=0.2)
            assert {event["round"] for event in swarm.events(name, "step")} == set(range(node.run_time().round + 1))
        signed_s = swarm.controls().file.read().started_at_s
        assert signed_s == pytest.approx(swarm.peers["a"].session.run.clock.started_at_s, abs=1.0)


@pytest.mark.parametrize(("error_s", "slept_s"), [(50.0, 0.0), (-50.0, 0.0), (0.0, 50.0)])
@virtual
async def test_one_other_invitation_corrects_a_joiner_but_not_a_peer_that_trains(
    run: Run, tmp_path: Path, error_s: float, slept_s: float
) -> None:
    async with asyncio.TaskGroup() as tasks, training(run, tmp_path, with_organiser=False) as swarm:
        swarm.clock_errors_s["c"] = error_s
        swarm.start(tasks, "c", step_s=10.0, invited=ticket("other"))
        await asyncio.sleep(ROUND_S)
        swarm.stood_still_s["c"] = slept_s
        await asyncio.sleep(ROUND_S)
        offsets_s = [swarm.peers[name].session.node.resources.clock.offset_s for name in "abc"]
        assert offsets_s == pytest.approx([0.0, 0.0, -error_s], abs=0.1)


@pytest.mark.parametrize(("slept_s", "shares_invitation"), [(8 * HOUR_S, True), (HOUR_S, False)])
@virtual
async def test_without_the_bootstrap_node_a_peer_is_not_moved_far_or_by_one_other_invitation(
    run: Run, tmp_path: Path, slept_s: float, shares_invitation: bool
) -> None:
    async with training(run, tmp_path, with_organiser=False, shares_invitation=shares_invitation) as swarm:
        swarm.stood_still_s["a"] = slept_s
        await asyncio.sleep(4 * ROUND_S)
        assert swarm.events("a", "clock_wrong") == [{"behind_s": slept_s, "is_corrected": False}]
        assert swarm.peers["a"].session.node.resources.clock.offset_s == 0.0
        swarm.clock_errors_s["a"] = slept_s  # the owner sets the clock
        await asyncio.sleep(3 * ROUND_S)
        assert_all_work_together(swarm)


@virtual
async def test_two_peers_that_stood_still_together_follow_the_bootstrap_node(run: Run, tmp_path: Path) -> None:
    async with training(run, tmp_path) as swarm:
        swarm.stood_still_s |= dict.fromkeys("ab", 8 * HOUR_S)
        await asyncio.sleep(6 * ROUND_S)
        assert_all_work_together(swarm)


@pytest.mark.parametrize("has_checkpoint", [False, True])
@virtual
async def test_a_peer_that_started_an_hour_ahead_joins_once_its_clock_is_set_and_can_restart(
    run: Run, tmp_path: Path, has_checkpoint: bool
) -> None:
    swarm = VirtualSwarm(changed(run, sync__round_s=ROUND_S, sync__total_rounds=90), tmp_path)
    async with swarm.organiser(), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", step_s=10.0)
        if has_checkpoint:
            await swarm.live("b", step_s=10.0, max_rounds=1)
        await asyncio.sleep(2 * ROUND_S)
        swarm.clock_errors_s["b"] = HOUR_S
        first_session = tasks.create_task(swarm.live("b", step_s=10.0))
        await asyncio.sleep(ROUND_S)
        assert swarm.events("b", "clock_wrong") == [{"behind_s": -HOUR_S, "is_corrected": False}]
        swarm.clock_errors_s = {}
        await asyncio.sleep(4 * ROUND_S)
        assert_all_work_together(swarm)
        swarm.stop("b")
        await first_session
        swarm.start(tasks, "b", step_s=10.0)
        await asyncio.sleep(5 * ROUND_S)
        assert_all_work_together(swarm)
        swarm.stop()


@virtual
async def test_a_lone_peer_keeps_its_round_when_its_time_moves_back(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__round_s=ROUND_S, sync__total_rounds=90), tmp_path)
    swarm.clock_errors_s["a"] = HOUR_S
    async with swarm.organiser(), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", step_s=10.0)
        await asyncio.sleep(1.5 * ROUND_S)
        swarm.clock_errors_s = {}
        await asyncio.sleep(2 * ROUND_S)
        session = swarm.peers["a"].session
        assert session.node.resources.clock.offset_s == 0.0
        assert int(session.run.clock.position) == present_round()
        swarm.stop()


@virtual
async def test_a_corrected_clock_may_be_set_right_gradually(run: Run, tmp_path: Path) -> None:
    async with training(run, tmp_path) as swarm:
        for error_s in range(-200, 1, 5):
            swarm.clock_errors_s["a"] = error_s
            await asyncio.sleep(ROUND_S / 2)
        assert all(event["is_corrected"] for event in swarm.events("a", "clock_wrong"))
        assert_all_work_together(swarm)


@virtual
async def test_a_revoked_peer_cannot_move_the_clock_of_the_bootstrap_node(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = VirtualSwarm(changed(run, sync__round_s=ROUND_S, sync__total_rounds=90), tmp_path)
    async with swarm.organiser(), asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "a", step_s=10.0)
        await asyncio.sleep(1.5 * ROUND_S)
        attacker, lie_s = swarm.peers["a"].session.node, 0.0

        async def answer(stream: Stream) -> None:
            await read_message(stream, TimeRequest)
            await write_message(stream, TimeReply(base_s=attacker.resources.unix_time() + lie_s, refinement_s=0.0))

        monkeypatch.setattr(attacker.membership, "_lapse", lambda *_: "")  # it ignores its revocation
        attacker.transport.handle(TIME_PROTOCOL, answer)
        swarm.controls().revoke(attacker.transport.peer_id)
        await asyncio.sleep(3 * ROUND_S)
        lie_s = HOUR_S
        await asyncio.sleep(10 * ROUND_S)
        swarm.stop()
    assert not swarm.events("organiser", "clock_wrong")


@virtual
async def test_a_peer_that_is_ahead_of_all_other_nodes_moves_back(run: Run, tmp_path: Path) -> None:
    async with training(run, tmp_path) as swarm:
        swarm.stood_still_s["a"] = -40.0
        await asyncio.sleep(6 * ROUND_S)
        assert_all_work_together(swarm)
        offsets_s = [swarm.peers[name].node.resources.clock.offset_s for name in "ab"]
        assert offsets_s == pytest.approx([-40.0, 0.0], abs=1.0)
