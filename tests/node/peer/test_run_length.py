"""Complete peers in runs with a length in tokens."""

import asyncio
import math
from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest

from llm_node.cli.reports.descriptions import summary_lines
from node.learners.full_model_learner import FullModelLearner
from node.peer.choose_recipe import choose_recipe
from node.pipeline.stage_learner import StageLearner
from node.rounds.schedule import Schedule
from protocol.run.ledger import Ledger
from protocol.run.records import EndNote, LedgerState
from protocol.run.run_facts import RunFacts
from tests.bootstrap.stories import ROUND_S, approved_round, kept, public_ticket, story, swarm_of
from tests.node.learners.learners import learner_of
from tests.node.peer.outcomes import STEP_TOKENS, common_end, ledger_of, steps_of, swarm_for
from tests.node.runs import Run, tiny_run
from tests.node.virtual_swarm import Room, VirtualSwarm
from tests.protocol.samples import virtual
from tests.waiting import eventually

pytestmark = pytest.mark.slow


async def until_used(swarm: VirtualSwarm, name: str, fraction: float) -> None:
    await eventually(lambda: name in swarm.peers and ledger_of(swarm, name).used_fraction >= fraction)


@virtual
async def test_unequal_peers_train_the_tokens_of_the_run_and_end_in_the_same_round(run: Run, tmp_path: Path) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=150)
    async with swarm.organiser(), story() as tasks:
        for name, step_s in (("a", 1.0), ("b", 2.0), ("c", 5.0)):
            swarm.start(tasks, name, step_s=step_s)
        await until_used(swarm, "a", 0.3)
        expected_rounds = swarm.peers["c"].session.run.expected_rounds
        learner = swarm.peers["a"].learner  # the run may end during a long step of the others
        assert isinstance(learner, FullModelLearner)
        optimizer = learner.trainer.optimizer  # the learner gets a new one if it adopts another peer's result
    last_round = common_end(swarm, "a", "b", "c")
    assert 150 <= steps_of(swarm, "a", "b", "c") <= 165
    assert expected_rounds == pytest.approx(last_round, abs=3)
    assert approved_round(swarm) == swarm.controls().file.read().data_end_round == last_round
    assert swarm.events("a", "length_reached")[-1] == {"total_rounds": last_round}
    assert [*filter(None, swarm.recorded["a"].texts("length_reached"))] == [
        "The run has reached its length, and is finishing"
    ]
    assert learner.manifest.inner.optimizer == "adamw"  # so the swarm does not raise the rate
    last_fraction = optimizer.param_groups[0]["lr"] / learner.manifest.inner.lr
    assert 0.1 <= round(last_fraction, 9) <= 0.115, "the last step began at most one batch before the end"
    for name in "abc":
        assert Schedule(swarm.peers[name].session.run).begin_step() == pytest.approx(0.1)
        assert swarm.summaries[name].agreed


@virtual
async def test_without_the_organiser_the_progress_survives_a_time_in_which_all_peers_are_offline(
    run: Run, tmp_path: Path
) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=80)
    async with story() as tasks:
        swarm.start(tasks, "a", "b", step_s=2.0)
        await until_used(swarm, "a", 0.5)
        swarm.stop()
    await asyncio.sleep(1000.0)
    async with story() as tasks:
        swarm.start(tasks, "a", "b", step_s=2.0)
    common_end(swarm, "a", "b")
    assert 76 <= steps_of(swarm, "a", "b") <= 90


@virtual
async def test_a_newcomer_in_an_empty_swarm_goes_on_from_the_approved_checkpoint(run: Run, tmp_path: Path) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=60)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a")
        await eventually(lambda: approved_round(swarm) >= 3)
        swarm.stop()
        await asyncio.sleep(200.0)
        done = Ledger(ledger_of(swarm, "a").units)
        done.merge(kept(swarm)[-1].approved.ledger)
        await swarm.live("b")
    assert done.used_fraction > 0.3
    assert steps_of(swarm, "b") == pytest.approx(60 * (1 - done.used_fraction), abs=2)


@virtual
async def test_a_rollback_takes_back_the_progress_and_the_end(run: Run, tmp_path: Path) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=60)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b", step_s=2.0, call_s=0.5)  # so that the ending lasts several heartbeats
        await eventually(lambda: swarm.controls().file.read().data_end_round)
        steps_before = steps_of(swarm, "a", "b")
        swarm.controls().roll_back(kept(swarm)[0].approved.round)
        await eventually(lambda: all(len(swarm.events(name, "training")) == 2 for name in "ab"))
        for name in "ab":
            assert ledger_of(swarm, name).used_fraction < 0.5
            assert not swarm.peers[name].session.run.facts.total_rounds
    assert common_end(swarm, "a", "b") == approved_round(swarm)
    assert steps_of(swarm, "a", "b") - steps_before > 30


@virtual
async def test_finish_ends_a_run_before_its_tokens_are_used(run: Run, tmp_path: Path) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=1000)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", step_s=2.0)
        await eventually(lambda: approved_round(swarm) >= 1)
        swarm.controls().finish(in_s=2 * ROUND_S)
    assert common_end(swarm, "a") == swarm.controls().file.read().last_round


@virtual
async def test_a_public_peer_that_claims_everything_neither_ends_the_run_nor_moves_the_schedule(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.audits.prover.Prover.after_step", AsyncMock())  # it proves no training
    swarm = swarm_for(run, tmp_path, num_steps=40, inner__warmup_steps=1000)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "p", step_s=2.0, invited=public_ticket(swarm))
        await swarm.until("p", "step")
        claim = LedgerState(start=1 << 48, num_steps=1000)
        monkeypatch.setattr(swarm.peers["p"].session.announcement, "ledger", lambda: claim)
        public = swarm.peers["p"].session.run.facts
        honest = vars(RunFacts)["end_note"].fget
        end = property(lambda facts: EndNote(data_end_round=1) if facts is public else honest(facts))
        monkeypatch.setattr(RunFacts, "end_note", end)
        await asyncio.sleep(20.0)
        assert not ledger_of(swarm, "p").num_used
        swarm.start(tasks, "a", step_s=2.0)
        await swarm.until("a", "step")
        assert Schedule(swarm.peers["a"].session.run).begin_step() < 0.6
        assert not swarm.controls().file.read().data_end_round
    assert steps_of(swarm, "a") == pytest.approx(40, abs=1), "the public peer's tokens come on top"
    common_end(swarm, "a", "p")


@virtual
async def test_a_new_peer_does_not_repeat_the_warm_up(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, inner__warmup_steps=12)
    async with story() as tasks:
        swarm.start(tasks, "a", "b", step_s=2.0)
        await eventually(lambda: steps_of(swarm, "a") == 8)
        assert Schedule(swarm.peers["a"].session.run).begin_step() == 9 / 12, "steps of several peers do not add up"
        await eventually(lambda: steps_of(swarm, "a") == 14)
        swarm.start(tasks, "c", step_s=2.0)
        await swarm.until("c", "training")
        assert Schedule(swarm.peers["c"].session.run).begin_step() == 1.0
        assert swarm.peers["c"].session.run.expected_rounds == math.inf
        swarm.stop()


def test_all_stages_follow_the_ledger_and_end_in_the_same_round(tmp_path: Path) -> None:
    run = tiny_run(tmp_path, model__num_layers=2, pipeline__stages=2, pipeline__microbatches=2)
    swarm = swarm_for(run, tmp_path, num_steps=40)
    swarm.rooms = dict.fromkeys("abc", Room(1))
    swarm.train("a", "b", "c", step_s=0.3)
    common_end(swarm, "a", "b", "c")
    assert {tuple(summary.stages or ()) for summary in swarm.summaries.values()} == {(0,), (1,)}
    tokens = sum(summary.tokens for summary in swarm.summaries.values() if summary.stages == [0])
    assert tokens == pytest.approx(40 * STEP_TOKENS, rel=0.3)
    learners = [peer.shown.learner for peer in swarm.peers.values()]
    assert all(isinstance(learner, StageLearner) and learner.lr_scale < 0.3 for learner in learners)


@pytest.mark.parametrize("names", ["a", "abc"])
@virtual
async def test_peers_that_use_up_the_data_do_not_wait_for_the_end_of_the_round(
    run: Run, tmp_path: Path, names: str
) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=30, sync__round_s=600.0)
    async with swarm.organiser(), asyncio.timeout(60.0), story() as tasks:
        swarm.start(tasks, *names)
    assert common_end(swarm, *names) == approved_round(swarm)
    assert all(swarm.summaries[name].agreed for name in names)


def test_a_peer_that_finishes_within_a_round_still_takes_enough_steps(run: Run, tmp_path: Path) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=12, inner__steps_grow=True, sync__round_s=60.0)
    swarm.train("a", step_s=0.001)
    assert steps_of(swarm, "a") >= 40
    assert not swarm.summaries["a"].little_change


def test_the_first_loss_is_that_of_the_initial_weights_and_three_steps_are_no_success(run: Run, tmp_path: Path) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=3)
    swarm.train("a")
    summary = swarm.summaries["a"]
    assert summary.heldout_loss_start == pytest.approx(learner_of(run[0].manifest, run[1]).evaluate())
    assert "only 3 steps, which is too few to learn much" in summary_lines(summary)[-1]


@virtual
async def test_a_friend_who_joins_late_in_a_short_run_gets_the_trained_weights(run: Run, tmp_path: Path) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=30, sync__round_s=60.0)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a")
        await until_used(swarm, "a", 0.7)
        swarm.start(tasks, "b")
    # The first download is the final model, or the quantized snapshot that is published just before it.
    assert swarm.events("b", "snapshot_adopted")
    assert (steps_of(swarm, "a"), steps_of(swarm, "b")) == (30, 0)
    assert swarm.summaries["b"].heldout_loss_end == pytest.approx(swarm.summaries["a"].heldout_loss_end)
    assert swarm.summaries["b"].heldout_loss_start == pytest.approx(swarm.summaries["a"].heldout_loss_end, abs=1e-3)


@virtual
async def test_a_friend_who_cannot_get_the_trained_weights_trains_all_the_data_again(run: Run, tmp_path: Path) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=30, sync__round_s=60.0)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a")
        await until_used(swarm, "a", 0.7)
        swarm.stop_without_hand_over()
        await asyncio.sleep(10.0)
        assert (await swarm.live("b")).finished
    assert steps_of(swarm, "b") >= 30


@pytest.mark.parametrize(("last_loss", "num_replaced"), [(0.53, 0), (0.7, 1)])
@virtual
async def test_on_a_tiny_held_out_set_only_a_clearly_better_checkpoint_replaces_the_last_weights(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, last_loss: float, num_replaced: int
) -> None:
    losses = iter([0.5])
    monkeypatch.setattr("bootstrap.checkpoints.judge.full_model_loss", lambda *_: next(losses, last_loss))
    swarm = swarm_for(run, tmp_path, num_steps=24)
    async with swarm.organiser():
        await swarm.live("a")
    assert (len(kept(swarm)) == 1) == num_replaced
    assert len(swarm.events("organiser", "earlier_model")) == num_replaced


@virtual
async def test_a_late_peer_chooses_its_recipe_for_the_rest_of_the_run(run: Run, tmp_path: Path) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=100)
    with patch("node.peer.full_model_workload.choose_recipe", wraps=choose_recipe) as choose:
        async with swarm.organiser(), story() as tasks:
            swarm.start(tasks, "a", step_s=1.0)
            await until_used(swarm, "a", 0.5)
            swarm.start(tasks, "b", step_s=1.0)
    first_s, late_s = (call.args[2].training_s(STEP_TOKENS) for call in choose.call_args_list)
    assert (first_s, late_s) == pytest.approx((100, 25), rel=0.25)
