"""`amend --epochs`, `--tokens` and `--days`, with complete peers."""

import asyncio
import itertools
from pathlib import Path
from typing import Any

import pytest

from bootstrap.amendments.amending import AmendOptions
from bootstrap.creation.run_length import RunLength
from node.peer.lifecycle import PeerState
from node.rounds.schedule import Schedule
from node.swarm.amendment_list import describe_amendments
from protocol.deadlines import DAY_S
from protocol.errors import UserError
from tests.bootstrap.stories import (
    ROUND_S,
    approved_round,
    error_of,
    exported,
    has_weights,
    kept,
    story,
    swarm_of,
)
from tests.node.peer.outcomes import STEP_TOKENS, common_end, ledger_of, steps_of, swarm_for
from tests.node.runs import Run, tiny_run, write_corpus
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import virtual
from tests.waiting import eventually


def amend(swarm: VirtualSwarm, **length: Any) -> int:
    return swarm.controls().amend(AmendOptions(length=RunLength(**length)))


@pytest.fixture
def rates(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The schedule's factor in each step."""
    found = []
    begin_step = Schedule.begin_step

    def recording(schedule: Schedule) -> float:
        found.append(begin_step(schedule))
        return found[-1]

    monkeypatch.setattr(Schedule, "begin_step", recording)
    return found


@pytest.mark.parametrize(("name", "round_s"), [("a", 600.0), pytest.param("newcomer", ROUND_S, marks=pytest.mark.slow)])
@virtual
async def test_a_finished_run_goes_on_from_its_final_model_with_a_new_warmup(
    run: Run, tmp_path: Path, rates: list[float], name: str, round_s: float
) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=15, sync__round_s=round_s)
    async with swarm.organiser():
        first = await swarm.live("a")
    await asyncio.sleep(5000.0)
    with pytest.raises(UserError, match="counts from its beginning"):
        amend(swarm, tokens=10 * STEP_TOKENS)
    from_round = amend(swarm, tokens=50 * STEP_TOKENS)
    rates.clear()
    async with swarm.organiser(), story():
        second = await swarm.live(name)
    assert second.heldout_loss_start == pytest.approx(first.heldout_loss_end)
    assert steps_of(swarm, "a", "newcomer") == pytest.approx(50, abs=2)
    assert rates[0] < rates[1] < rates[3] == 1.0
    assert rates[-1] == pytest.approx(0.1, abs=0.05)
    assert from_round < common_end(swarm, name) == approved_round(swarm) < from_round + 10
    assert has_weights(swarm, name, exported(swarm))
    assert describe_amendments(swarm.signed.manifest, swarm.controls().file.read())[0][0] == from_round


@pytest.mark.slow
@pytest.mark.parametrize("stages", [1, 2])
@virtual
async def test_peers_that_make_the_final_model_train_on_if_the_run_becomes_longer(tmp_path: Path, stages: int) -> None:
    pipeline: dict[str, Any] = {"pipeline__stages": stages, "pipeline__microbatches": 2} if stages > 1 else {}
    run = tiny_run(tmp_path, model__num_layers=stages, **pipeline)
    swarm = swarm_for(run, tmp_path, num_steps=16)
    swarm.assign_stages(a=0, b=1)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b")
        await eventually(
            lambda: any(peer.shown.lifecycle.state is PeerState.FINISHING for peer in swarm.peers.values())
        )
        amend(swarm, tokens=50 * STEP_TOKENS)
    assert common_end(swarm, "a", "b") == approved_round(swarm)
    assert ledger_of(swarm, "a").num_used * ledger_of(swarm, "a").units.mean_tokens >= 50 * STEP_TOKENS
    assert all(summary.agreed for summary in swarm.summaries.values())


@pytest.mark.slow
@pytest.mark.parametrize("num_steps", [0, 1000])
@virtual
async def test_a_shorter_run_decays_without_a_jump(
    run: Run, tmp_path: Path, rates: list[float], num_steps: int
) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=num_steps)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", step_s=4.0)
        await eventually(lambda: steps_of(swarm, "a") == 30)
        amend(swarm, tokens=40 * STEP_TOKENS)
    assert steps_of(swarm, "a") == pytest.approx(40, abs=2)
    assert max(before - after for before, after in itertools.pairwise(rates)) < 0.3
    assert rates[-1] < 0.25


@pytest.mark.slow
@virtual
async def test_a_length_in_days_replaces_finish_and_survives_a_rollback(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", step_s=3.0)
        await eventually(lambda: len(kept(swarm)) >= 2)
        swarm.controls().finish(in_s=ROUND_S)
        await swarm.until("a", "end_announced")
        amend(swarm, days=13.9 * ROUND_S / DAY_S)
        target = swarm.controls().roll_back(kept(swarm)[0].approved.round)
    assert common_end(swarm, "a") == approved_round(swarm) == 14
    (change,) = swarm.controls().file.read().length_changes
    assert (change.from_round, change.lr_scale) == (target.approved.round, 1.0)


@pytest.mark.slow
@virtual
async def test_a_peer_with_noise_stops_at_the_length_that_it_has_joined_for(run: Run, tmp_path: Path) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=10, data__kind="local", data__index=None, data__train_tokens=0)
    options = {"local_data": write_corpus(tmp_path / "own"), "noise": 1.0}
    async with swarm.organiser(), story():
        await swarm.until("organiser", "serving")
        amend(swarm, tokens=100 * STEP_TOKENS)
        assert "protected with ε =" in await error_of(swarm, "a", **options)
        assert "original length" in await error_of(swarm, "a", **options)
    assert 9 <= steps_of(swarm, "a") <= 10


@pytest.mark.slow
@pytest.mark.parametrize("length", [{"num_steps": 20}, {"num_steps": 0, "total_rounds": 10}])
@pytest.mark.parametrize("rolls_back", [False, True])
@virtual
async def test_rollbacks_cannot_raise_the_steps_of_a_peer_with_noise(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, length: dict[str, int], rolls_back: bool
) -> None:
    seeds = itertools.count()
    monkeypatch.setattr("secrets.randbits", lambda bits: next(seeds))
    monkeypatch.setattr("tests.bootstrap.stories.STEP_S", 0.75)  # for each sequence
    swarm = swarm_for(run, tmp_path, **length, data__kind="local", data__index=None, data__train_tokens=0)
    options: dict[str, Any] = {"local_data": write_corpus(tmp_path / "own"), "noise": 1.0}
    async with swarm.organiser(), story() as tasks:
        if not rolls_back:
            assert (await swarm.live("a", step_s=0.75, **options)).finished
            return
        error = tasks.create_task(error_of(swarm, "a", **options))
        await eventually(lambda: kept(swarm))
        while not error.done():
            swarm.controls().roll_back(kept(swarm)[0].approved.round)
            await asyncio.wait((error,), timeout=3 * ROUND_S)
    assert "original length" in error.result()
    assert len(swarm.events("a", "rollback")) >= 2
    if length["num_steps"]:
        assert 15 <= steps_of(swarm, "a") <= 20, "a rollback drops the step in progress"
    else:
        assert swarm.peers["a"].summary().rounds <= 10 + 1
