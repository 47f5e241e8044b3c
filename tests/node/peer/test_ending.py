"""Complete peers agree on one final model, and the organiser gets it."""

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from averaging.defence.reputations import Reputations
from bootstrap.amendments.amending import AmendOptions
from bootstrap.checkpoints.downloads import SnapshotDownloads
from bootstrap.creation.run_length import RunLength
from llm_node.results.trained_model import load_trained
from model.formats.checkpoint import load_newest, save_checkpoint
from node.checkpoints.approved import read_approved
from node.checkpoints.available_snapshots import AvailableSnapshots
from node.checkpoints.snapshots import Snapshots
from node.checkpoints.spare_weights import SpareWeights
from node.learners.full_model_learner import FullModelLearner
from node.peer.ending import Ending, RunOutcome, report_end
from node.peer.ending_machine import EndingStep
from node.rounds.loop import RoundLoop
from node.rounds.partners import Partners
from node.rounds.schedule import Schedule
from node.rounds.training_state import TrainingState
from protocol.errors import CheckpointError, UserError, first_leaf
from protocol.run.records import AuditVerdict, ExchangeNote
from tests.bootstrap.stories import approved_round, exported, has_weights, kept, public_ticket, story, swarm_of
from tests.events import recording
from tests.node.peer.outcomes import NAMES, assert_one_model, swarm_for
from tests.node.runs import Run, changed, in_slices
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import stall, virtual
from tests.waiting import eventually


@pytest.mark.slow
@pytest.mark.parametrize(("num_peers", "partners"), [(2, 2), (3, "all"), (4, 2), (5, 1)])
def test_peers_learn_together_and_save_the_same_final_model(
    run: Run, tmp_path: Path, num_peers: int, partners: int | str
) -> None:
    swarm = VirtualSwarm(changed(run, sync__partners=partners, sync__total_rounds=4), tmp_path)
    names = "abcde"[:num_peers]
    swarm.train(*names)
    assert_one_model(swarm, *names)
    for name, summary in swarm.summaries.items():
        assert summary.exchanges_ok > 0
        assert summary.heldout_loss_start is not None
        assert summary.heldout_loss_end is not None
        assert summary.heldout_loss_end < summary.heldout_loss_start - 0.3
        saved = load_newest(swarm.folder(name) / "checkpoints")
        assert saved is not None
        assert torch.equal(saved.tensors["replica.base"], swarm.weights(name))


@pytest.mark.slow
@pytest.mark.parametrize("num_peers", [1, 4])
def test_peers_that_exchange_slices_learn_and_end_with_one_model(run: Run, tmp_path: Path, num_peers: int) -> None:
    swarm = VirtualSwarm(in_slices(changed(run, sync__total_rounds=7), 3), tmp_path)
    names = "abcd"[:num_peers]
    swarm.train(*names)
    assert_one_model(swarm, *names)
    for name, summary in swarm.summaries.items():
        learner = swarm.peers[name].learner
        assert learner is not None
        assert torch.equal(learner.state.result, learner.flat.theta), "the last training of each slice is in the result"
        assert summary.exchanges_failed == 0
        assert summary.exchanges_ok >= (num_peers > 1) * 7
        assert summary.heldout_loss_end < summary.heldout_loss_start - 0.3  # type: ignore[operator]


@virtual
async def test_peers_average_at_the_end_although_one_skips_to_the_last_round_first(run: Run, tmp_path: Path) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=20)
    await asyncio.gather(swarm.live("a"), swarm.live("b", step_s=2.3))
    assert [swarm.events(name, "exchange")[-1]["outcome"] for name in "ab"] == ["averaged", "averaged"]


def spoil(learner: TrainingState) -> None:
    learner.flat.theta.mul_(0.3)
    learner.replica.base.copy_(learner.flat.theta)


@pytest.mark.slow
@virtual
async def test_bad_final_weights_from_before_a_rollback_do_not_end_the_run_again(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TrainingState, "end_training", spoil)
    swarm = swarm_for(run, tmp_path, num_steps=30)
    async with swarm.organiser():
        await swarm.live("a")
        assert swarm.events("organiser", "earlier_model")
        swarm.controls().roll_back(None)
        await asyncio.sleep(120.0)
    assert not swarm.controls().file.read().has_ended


@pytest.mark.slow
@virtual
async def test_if_the_last_weights_are_worse_the_peers_and_the_organiser_end_with_the_best_checkpoint(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TrainingState, "end_training", spoil)
    monkeypatch.setattr(SpareWeights, "keep_if_best", lambda *_: None)  # as if the peers' disks were full
    swarm = swarm_of(run, tmp_path, total_rounds=6)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b")
    assert_one_model(swarm, "a", "b")
    (chosen,) = swarm.events("organiser", "earlier_model")
    assert chosen["loss"] == min(checkpoint.approved.loss or 0.0 for checkpoint in kept(swarm)) < chosen["last_loss"]
    assert swarm.recorded["organiser"].texts("earlier_model")[0].endswith("train again with --memorize")
    control = swarm.controls().file.read()
    assert (approved_round(swarm), control.reached_round) == (chosen["round"], 6)
    assert control.approved is not None
    assert control.approved.ledger == swarm.peers["a"].session.run.facts.trained.state
    assert has_weights(swarm, "a", exported(swarm))
    saved = load_newest(swarm.folder("b") / "checkpoints")
    assert saved is not None
    assert torch.equal(saved.tensors["replica.base"], swarm.weights("a"))


@pytest.mark.slow
@virtual
async def test_a_run_that_has_ended_with_an_earlier_checkpoint_stays_ended_until_it_is_made_longer(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TrainingState, "end_training", spoil)
    swarm = swarm_of(run, tmp_path, total_rounds=6)
    async with swarm.organiser():
        await swarm.live("a")
    ended = swarm.controls().file.read()
    for path in swarm.folder("organiser").glob("control.bin*"):
        path.unlink()
    async with swarm.organiser():
        assert swarm.controls().file.read().final == ended.final is not None
    days = swarm.signed.manifest.sync.total_s / 86_400
    with pytest.raises(UserError, match="name a greater one"):
        swarm.controls().amend(AmendOptions(length=RunLength(days=days)))
    swarm.controls().amend(AmendOptions(length=RunLength(days=2 * days)))
    longer = swarm.controls().file.read()
    assert (longer.has_ended, longer.num_rollbacks, longer.approved) == (False, 1, ended.approved)


@pytest.mark.slow
@pytest.mark.parametrize(("is_spoilt", "organiser_agrees"), [(False, True), (True, True), (True, False)])
@virtual
async def test_unfinished_weights_replace_the_final_model_only_if_both_nodes_find_them_clearly_better(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_spoilt: bool, organiser_agrees: bool
) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=6)
    await swarm.live("b", max_rounds=3)
    if is_spoilt:
        monkeypatch.setattr(Schedule, "begin_step", lambda _: 0.01)
    if not organiser_agrees:
        monkeypatch.setattr("bootstrap.checkpoints.judge.full_model_loss", lambda *_: 5.0)
    async with swarm.organiser():
        await swarm.live("a")
        assert (await swarm.live("b")).is_approved
    assert bool(swarm.events("b", "earlier_model")) == is_spoilt
    assert has_weights(swarm, "b", exported(swarm))
    assert has_weights(swarm, "a", exported(swarm)) != (is_spoilt and organiser_agrees)


@pytest.mark.slow
@virtual
async def test_after_a_sudden_finish_the_peers_and_the_organiser_have_the_same_and_best_model(
    run: Run, tmp_path: Path
) -> None:
    """The learning rate has no time to fall. With a higher one, the last losses would differ only by chance."""
    swarm = swarm_of(run, tmp_path, inner__lr=0.03)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b")
        await eventually(lambda: approved_round(swarm) >= 12)
        swarm.controls().finish(in_s=1.0)
    assert_one_model(swarm, "a", "b")
    assert has_weights(swarm, "a", exported(swarm))
    assert kept(swarm)[-1].approved.loss == min(checkpoint.approved.loss or 0.0 for checkpoint in kept(swarm))
    assert swarm.controls().file.read().reached_round == swarm.peers["a"].session.run.facts.total_rounds


@pytest.mark.slow
@pytest.mark.expects_warning("not_approved")
@pytest.mark.expects_warning("snapshot_refused")
@pytest.mark.parametrize("has_refused_copy", [False, True])
@virtual
async def test_peers_follow_the_organisers_choice_even_if_their_heldout_text_disagrees(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_refused_copy: bool
) -> None:
    """The loss rises only on the organiser's text, as it may after an amendment of the data."""
    monkeypatch.setattr(
        "bootstrap.checkpoints.judge.full_model_loss", lambda manifest, store, parts, *_: 1.0 + parts[0].round
    )
    if has_refused_copy:  # the peers find all weights equally good at the end, but not while they train
        monkeypatch.setattr(FullModelLearner, "evaluate", lambda *_: 20.0)
    swarm = swarm_of(run, tmp_path, total_rounds=5)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b", step_s=2.0)
    assert swarm.events("organiser", "earlier_model")
    assert_one_model(swarm, "a", "b")
    assert has_weights(swarm, "a", exported(swarm))
    assert any(swarm.events(name, "snapshot_refused") for name in "ab") == has_refused_copy


@pytest.mark.slow
@virtual
async def test_a_partner_with_old_weights_does_not_spoil_the_final_model(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=8, inner__lr=0.002)
    async with story() as tasks:
        swarm.start(tasks, "a", "stale")
        await swarm.until("stale", "step")
        old = swarm.weights("stale")
        await swarm.until("stale", "heldout_loss", round=7)
        learner = swarm.peers["stale"].learner
        assert learner is not None
        learner.state.replica.start_from(old)
    assert_one_model(swarm, "a", "stale")
    (before,) = (event for event in swarm.events("a", "heldout_loss") if event["round"] == 7)
    assert swarm.events("a", "finished")[0]["loss"] <= before["loss"]


def test_two_peers_exchange_each_slice_once_after_the_last_round(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(in_slices(changed(run, sync__total_rounds=6), 2), tmp_path)
    swarm.train("a", "b")
    assert_one_model(swarm, "a", "b")
    assert [event["outcome"] for event in swarm.events("a", "exchange") if event["round"] == 6] == ["averaged"] * 2


def test_two_peers_exchange_each_slice_again_after_a_clipped_update(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two full averages of the first slice do not make up for the second slice."""
    real_average = Partners.average
    num_final = Counter[Partners]()

    async def clip_the_second(partners: Partners, *args: Any, round: int, **options: Any) -> list[ExchangeNote]:
        notes = await real_average(partners, *args, round=round, **options)
        num_final[partners] += round == 6
        is_clipped = num_final[partners] == 2
        return [note.model_copy(update={"outcome": "clipped"}) for note in notes] if is_clipped else notes

    monkeypatch.setattr(Partners, "average", clip_the_second)
    swarm = VirtualSwarm(in_slices(changed(run, sync__total_rounds=6), 2), tmp_path)
    swarm.train("a", "b")
    outcomes = [event["outcome"] for event in swarm.events("a", "exchange") if event["round"] == 6]
    assert outcomes == ["averaged", "clipped", "averaged", "averaged"]


def test_peers_agree_on_a_model_even_if_measuring_its_loss_takes_longer_than_a_round(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__round_s=1.0, sync__total_rounds=12), tmp_path)
    swarm.train("a", "b", call_s=1.2)
    assert_one_model(swarm, "a", "b")


def test_a_peer_without_others_finishes_the_run_alone(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=3), tmp_path)
    swarm.train("a")
    assert swarm.summaries["a"].finished
    assert swarm.summaries["a"].agreed
    assert swarm.summaries["a"].exchanges_ok == 0


def test_without_averaging_each_peer_keeps_its_own_model(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__partners=0, sync__total_rounds=2), tmp_path)
    swarm.train("a", "b")
    assert not torch.equal(swarm.weights("a"), swarm.weights("b"))
    assert all(summary.exchanges_ok == 0 for summary in swarm.summaries.values())


@pytest.mark.expects_warning("checkpoint_failed")
def test_the_final_model_is_saved_as_soon_as_there_is_space(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    full = iter(range(8))

    def save(*arguments: Any, **options: Any) -> None:
        if next(full, None) is not None:
            raise CheckpointError("No space left on device")
        save_checkpoint(*arguments, **options)

    monkeypatch.setattr("node.checkpoints.own_checkpoints.save_checkpoint", save)
    swarm = VirtualSwarm(changed(run, sync__total_rounds=2), tmp_path)
    swarm.train("a")
    events = swarm.recorded["a"].names()
    assert events.index("checkpoint_saved") < events.index("finished")


@pytest.mark.slow
@virtual
async def test_the_organiser_gets_the_final_model_which_later_peers_cannot_replace(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=6), tmp_path)
    async with swarm.organiser() as home:
        await swarm.live("left early", max_rounds=3)
        assert load_trained(home, None).round < 6
        async with asyncio.TaskGroup() as tasks:
            swarm.start(tasks, *NAMES[:2])
        for name in ("left early", "a"):
            await swarm.live(name)
        assert_one_model(swarm, *NAMES[:2], "left early")
        with pytest.raises(ExceptionGroup) as caught:
            await swarm.live("late")
        assert "ask its organiser for the model" in str(first_leaf(caught.value))
    trained = load_trained(home, None)
    assert trained.round == 6
    assert torch.equal(torch.cat([p.detach().flatten() for p in trained.model.parameters()]), swarm.weights("a"))
    approved = {
        checkpoint.approved.parts[0].root for checkpoint in read_approved(home.run(swarm.signed.manifest.run_id))
    }
    assert set(swarm.store("organiser").blobs()) == {*run[1].blobs(), *approved}, "other snapshots must be deleted"


@pytest.mark.slow
@pytest.mark.parametrize("event", ["exchange", "final_averaging"])
@virtual
async def test_the_others_end_with_one_model_if_a_peer_crashes(run: Run, tmp_path: Path, event: str) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=3), tmp_path)
    async with asyncio.TaskGroup() as tasks:
        survivors = [tasks.create_task(swarm.live(name)) for name in NAMES]
        victim = tasks.create_task(swarm.live("victim"))
        await swarm.until("a", event)
        swarm.network.crash(swarm.peers["victim"].session.announcement.peer)
        victim.cancel()
        await asyncio.wait(survivors)
    assert_one_model(swarm, *NAMES)


@virtual
async def test_a_peer_whose_partner_left_does_not_claim_to_hold_the_common_model(run: Run, tmp_path: Path) -> None:
    swarm = VirtualSwarm(changed(run, sync__total_rounds=8), tmp_path)
    async with asyncio.TaskGroup() as tasks:
        swarm.start(tasks, "last", "other")
        await swarm.until("last", "exchange", outcome="averaged")
        swarm.peers["other"].stop()
    assert swarm.summaries["last"].finished
    assert not swarm.summaries["last"].agreed


@virtual
async def test_a_public_peer_that_stops_early_waits_for_no_approval_if_there_is_no_result(
    run: Run, tmp_path: Path
) -> None:
    """This is what a script does that has finished while no trusted peer is online."""
    swarm = swarm_of(run, tmp_path)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", invited=public_ticket(swarm))
        await swarm.until("a", "step")
        session, learner = swarm.peers["a"].session, swarm.peers["a"].learner
        assert learner is not None
        offers = AvailableSnapshots(session.run)
        snapshots = Snapshots(learner, offers=offers, node=session.node, announcement=session.announcement)
        rounds = RoundLoop(session, learner=learner, after_round=stall)
        async with asyncio.timeout(5.0):
            await Ending(session, snapshots=snapshots, rounds=rounds, start=EndingStep.READY).run()
        swarm.stop()


@pytest.mark.parametrize(
    ("holders", "sees_all", "words"),
    [
        (4, True, "all peers hold the same model"),
        (4, False, "4 of the 4 peers that this peer sees hold the same model"),
        (2, True, "2 of the 4 peers hold the same model"),
        (1, True, "no model in common"),
    ],
)
def test_the_message_at_the_end_of_a_run_says_whose_model_this_peer_holds(
    holders: int, sees_all: bool, words: str
) -> None:
    events, recorded = recording()
    report_end(
        events, RunOutcome(is_common=holders > 1, num_holders=holders, num_peers=4), loss=3.25, sees_all=sees_all
    )
    assert words in recorded[0].text
    assert "3.250" in recorded[0].text


@pytest.mark.slow
@pytest.mark.expects_warning("snapshot_failed")
@virtual
async def test_the_final_weights_are_submitted_once_the_disk_has_room_again(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=1)
    async with swarm.organiser(), story() as tasks:
        with mock.patch.object(Snapshots, "_write", side_effect=UserError("the disk is full")):
            swarm.start(tasks, "a")
            await swarm.until("a", "snapshot_failed", round=1)
    assert swarm.summaries["a"].is_approved


@pytest.mark.slow
@virtual
async def test_a_distant_result_is_refused_if_no_trusted_peer_vouches_for_it(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TrainingState, "is_near", lambda *_: False)
    swarm = swarm_of(run, tmp_path, total_rounds=2)
    async with story() as tasks:
        swarm.start(tasks, "a", "b", invited=public_ticket(swarm))
    assert "no trusted peer vouches" in str([swarm.events(name, "snapshot_refused") for name in "ab"])
    assert not torch.equal(swarm.weights("a"), swarm.weights("b"))


@pytest.mark.slow
@virtual
async def test_the_run_ends_with_its_best_checkpoint_if_verified_peers_offer_only_bad_final_weights(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TrainingState, "end_training", spoil)
    monkeypatch.setattr(SnapshotDownloads, "may_approve", lambda *_: True)
    swarm = swarm_of(run, tmp_path, total_rounds=6)
    async with asyncio.timeout(1000.0), swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", invited=public_ticket(swarm))
        await swarm.until("organiser", "earlier_model")
    assert swarm.controls().file.read().has_ended
    assert swarm.events("organiser", "not_approved")[-1]["round"] == 6


@pytest.mark.slow
@virtual
async def test_the_run_ends_with_its_best_checkpoint_if_the_final_weights_have_no_valid_pass(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=6)

    def last_verdict(_reputations: Reputations, peer: str) -> AuditVerdict:
        """The pass expires with the first approval."""
        lasts_s = 0.0 if swarm.events("organiser", "approved") else 100.0
        return AuditVerdict(
            peer=peer, kind="verified", made_at_s=swarm.network.now_s() if lasts_s else 0.0, lasts_s=lasts_s
        )

    monkeypatch.setattr(Reputations, "_shared", last_verdict)
    async with asyncio.timeout(1000.0), swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", invited=public_ticket(swarm))
        await swarm.until("organiser", "earlier_model")
    assert swarm.controls().file.read().has_ended
