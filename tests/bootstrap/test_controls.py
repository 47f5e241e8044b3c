"""The organiser's controls, with complete peers in virtual time."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from bootstrap.data.mirroring import write_mirror
from model.formats.weights import encode_chunks
from model.training.optimizer import set_learning_rate
from node.status.document import STATUS_PROTOCOL
from protocol.errors import UserError
from protocol.run.gate import Gate
from protocol.run.invitation_link import PREFIX
from protocol.run.loss_scale import guessing_loss
from protocol.run.private_streams import open_private
from protocol.run.signed_manifest import SignedManifest
from protocol.simulated.network import MemoryTransport
from protocol.wire.messages import read_frame
from tests.bootstrap.stories import (
    ROUND_S,
    STEP_S,
    approved_round,
    error_of,
    exported,
    has_weights,
    kept,
    key_of,
    public_ticket,
    seen_by,
    story,
    swarm_of,
)
from tests.node.peer.outcomes import assert_one_model
from tests.node.runs import Run, tiny_run
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.full_disk import largest_file
from tests.protocol.samples import ORGANISER, ticket, virtual
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("what", ["invitation", "peer"])
@virtual
async def test_revoked_peers_are_gone_within_two_rounds_and_are_told_why(run: Run, tmp_path: Path, what: str) -> None:
    swarm = swarm_of(run, tmp_path)
    async with story() as tasks, swarm.organiser():
        invited = swarm.controls().invite(kind="trusted", name="neighbours")
        swarm.start(tasks, "a", "b", step_s=STEP_S)
        names = ["x", "y"] if what == "invitation" else ["x"]
        errors = [tasks.create_task(error_of(swarm, name, invited=invited)) for name in names]
        await eventually(lambda: all(len(seen_by(swarm, name)) == 1 + len(names) for name in "ab"))
        swarm.controls().revoke("neighbours" if what == "invitation" else key_of("x").peer_id)
        await asyncio.sleep(2 * ROUND_S)
        assert seen_by(swarm, "a") == {key_of("b").peer_id}
        assert seen_by(swarm, "b") == {key_of("a").peer_id}
        async with asyncio.timeout(70.0):
            lines = await asyncio.gather(*errors)
        lines.append(await error_of(swarm, "x", invited=invited))
        swarm.stop("a", "b")
    reason = "revoked the invitation" if what == "invitation" else "excluded this peer"
    assert all(reason in line and "\n" not in line for line in lines)


@virtual
async def test_a_peer_that_is_revoked_while_it_waits_for_weights_is_told_why(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = swarm_of(run, tmp_path)
    async with story() as tasks, swarm.organiser():
        invited = swarm.controls().invite(kind="trusted", name="neighbours")
        swarm.start(tasks, "a", step_s=STEP_S)
        await eventually(lambda: approved_round(swarm) >= 1)
        monkeypatch.setattr("node.checkpoints.snapshots.Snapshots.download_best", AsyncMock(return_value=None))
        error = tasks.create_task(error_of(swarm, "x", invited=invited))
        await swarm.until("x", "waiting_for_snapshot")
        swarm.controls().revoke("neighbours")
        async with asyncio.timeout(70.0):
            assert "revoked the invitation" in await error
        swarm.stop("a")


@virtual
async def test_a_peer_leaves_when_its_invitation_expires(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path)
    async with story() as tasks, swarm.organiser():
        invited = swarm.controls().invite(kind="trusted", lasts_s=20.0)
        swarm.start(tasks, "a", step_s=STEP_S)
        error = tasks.create_task(error_of(swarm, "x", invited=invited))
        await eventually(lambda: seen_by(swarm, "a"))
        assert "expired" in await error
        await asyncio.sleep(ROUND_S)
        assert not seen_by(swarm, "a")
        swarm.stop("a")


@virtual
async def test_finish_lowers_the_learning_rate_and_ends_with_one_approved_model(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rates: list[float] = []

    def note_rate(optimizer: Any, rate: float, *, smoothing: float) -> None:
        rates.append(rate)
        set_learning_rate(optimizer, rate, smoothing=smoothing)

    monkeypatch.setattr("model.training.optimizer.set_learning_rate", note_rate)
    swarm = swarm_of(run, tmp_path)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b", "c", step_s=STEP_S)
        await eventually(lambda: approved_round(swarm) >= 3)
        before = rates[-1]
        swarm.controls().finish(in_s=4 * ROUND_S)
    assert_one_model(swarm, "a", "b", "c")
    assert rates[-1] < 0.3 * before
    total = swarm.controls().file.read().last_round
    assert swarm.events("a", "end_announced") == [{"total_rounds": total}]
    assert approved_round(swarm) == total
    assert has_weights(swarm, "a", exported(swarm))
    # A peer may end before the others have adopted the approved model, but the last one sees that all have it.
    sentences = [swarm.recorded[name].texts("finished")[0] for name in "abc"]
    assert any("all peers hold the same model" in sentence for sentence in sentences)
    with pytest.raises(UserError, match="has reached its end"):
        swarm.controls().finish(in_s=None)


@virtual
async def test_after_a_rollback_all_peers_continue_from_the_older_checkpoint(run: Run, tmp_path: Path) -> None:
    """Peer c is offline during the rollback, and comes back when the organiser is offline."""
    swarm = swarm_of(run, tmp_path)
    async with story() as tasks:
        async with swarm.organiser():
            swarm.start(tasks, "a", "b", "c", step_s=STEP_S)
            await eventually(lambda: approved_round(swarm) >= 7)
            swarm.stop("c")
            await eventually(lambda: "c" in swarm.summaries)
            target = swarm.controls().roll_back(kept(swarm)[0].approved.round).approved.round
            await eventually(lambda: all(len(swarm.events(name, "training")) == 2 for name in "ab"))
            for name in "ab":
                assert swarm.events(name, "rollback") == [{"round": target}]
                assert swarm.events(name, "snapshot_adopted")[-1]["round"] == target
                assert swarm.events(name, "training")[-1]["round"] <= target + 1
            await eventually(lambda: approved_round(swarm) > target)
            assert approved_round(swarm) <= target + 4
        swarm.start(tasks, "c", step_s=STEP_S)
        await eventually(lambda: len(swarm.events("c", "training")) == 2 and len(seen_by(swarm, "a")) == 2)
        assert not swarm.events("c", "resumed")
        assert swarm.events("c", "snapshot_adopted")
        swarm.stop()


@virtual
async def test_a_finished_run_can_be_rolled_back_and_finished_again(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=6)
    async with swarm.organiser():
        async with story() as tasks:
            swarm.start(tasks, "a", "b", step_s=STEP_S)
        first = exported(swarm)
        assert "this run ended" in await error_of(swarm, "late")
        swarm.controls().roll_back(kept(swarm)[0].approved.round)
        await asyncio.sleep(ROUND_S)
        async with story() as tasks:
            swarm.start(tasks, "a", "b", step_s=STEP_S)
    assert_one_model(swarm, "a", "b")
    assert swarm.summaries["a"].rounds >= 3
    assert approved_round(swarm) == 6
    assert has_weights(swarm, "a", exported(swarm))
    assert not has_weights(swarm, "a", first)


@pytest.fixture(scope="module")
def split(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return tiny_run(
        tmp_path_factory.mktemp("split"),
        model__num_layers=2,
        pipeline__stages=2,
        pipeline__skip_ratio=0.0,
        pipeline__microbatches=2,
        pipeline__microbatch_sequences=2,
    )


@virtual
async def test_a_split_model_is_rolled_back_as_a_whole_and_finished(split: Run, tmp_path: Path) -> None:
    swarm = swarm_of(split, tmp_path)
    swarm.assign_stages(a=0, b=1)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b", step_s=1.0)
        await eventually(lambda: len(kept(swarm)) >= 3)
        target = swarm.controls().roll_back(kept(swarm)[0].approved.round).approved
        for name in "ab":
            swarm.recorded[name].clear()
        await eventually(lambda: all(swarm.events(name, "training") for name in "ab"))
        for name in "ab":
            (loaded,) = swarm.events(name, "snapshot_adopted") + swarm.events(name, "stage_rebuilt")
            assert loaded["round"] in {part.round for part in target.parts}
        await eventually(lambda: approved_round(swarm) > target.round)
        swarm.controls().finish(in_s=0.0)
    assert approved_round(swarm) == swarm.controls().file.read().last_round
    assert all(has_weights(swarm, name, exported(swarm)) for name in "ab")


@virtual
async def test_a_stage_that_ruins_the_full_model_is_not_approved(
    split: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = swarm_of(split, tmp_path)
    swarm.assign_stages(a=0, b=1)
    # A ruined stage gives about the loss of guessing. That is within the margin of a model that has hardly learnt.
    trained_loss = 0.9 * guessing_loss(split[0].manifest)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b", step_s=1.0)
        await eventually(lambda: any(event["loss"] < trained_loss for event in swarm.events("organiser", "approved")))
        learner = swarm.peers["b"].shown.learner
        assert learner is not None
        ruined = learner.flat.views(30.0 * learner.state.result.flip(0))
        monkeypatch.setattr(
            "node.checkpoints.snapshots.encode_chunks",
            lambda weights: encode_chunks(ruined if weights.keys() == ruined.keys() else weights),
        )
        await swarm.until("organiser", "not_approved")
        good = kept(swarm)
        await asyncio.sleep(2 * ROUND_S)
        assert kept(swarm) == good
        swarm.stop()
    assert swarm.events("organiser", "approved")[-1]["loss"] < trained_loss
    assert "its loss is" in swarm.events("organiser", "not_approved")[0]["reason"]


@pytest.mark.usefixtures("all_verified")
@virtual
async def test_public_peers_alone_train_admit_a_late_peer_and_end_with_one_model(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=14)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b", step_s=STEP_S, invited=public_ticket(swarm))
        await eventually(lambda: approved_round(swarm) >= 3)
        swarm.start(tasks, "late", step_s=STEP_S, invited=public_ticket(swarm))
    assert_one_model(swarm, "a", "b", "late")
    assert swarm.events("late", "snapshot_adopted")[0]["round"] < 14
    assert all(summary.exchanges_ok for summary in swarm.summaries.values())
    assert approved_round(swarm) == 14
    assert has_weights(swarm, "a", exported(swarm))


@pytest.mark.parametrize("kind", ["trusted", "public"])
@pytest.mark.usefixtures("all_verified")
@virtual
async def test_a_peer_joins_and_the_run_ends_while_the_organiser_is_offline(
    run: Run, tmp_path: Path, kind: str
) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=14)
    invited = ticket() if kind == "trusted" else public_ticket(swarm)
    async with story() as tasks:
        async with swarm.organiser():
            swarm.start(tasks, "a", "b", step_s=STEP_S, invited=invited)
            await eventually(lambda: approved_round(swarm) >= 3)
            await asyncio.sleep(ROUND_S)
        swarm.start(tasks, "late", step_s=STEP_S, invited=invited)
    assert swarm.events("late", "training")[0]["round"] >= 4
    assert swarm.summaries["late"].exchanges_ok
    assert_one_model(swarm, "a", "b", "late")


@virtual
async def test_the_last_message_says_how_many_peers_hold_the_final_model(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=3)
    async with story() as tasks:
        swarm.start(tasks, "a", "b", "c", step_s=STEP_S)
        await swarm.until("c", "final_averaging")
        swarm.stop("c")
    assert "2 of the 3 peers hold the same model" in swarm.recorded["a"].texts("finished")[0]


@virtual
async def test_the_status_document_has_no_link_and_no_secret(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path)
    async with swarm.organiser(), story() as tasks:
        await swarm.until("organiser", "serving")
        invited = swarm.controls().publish()
        swarm.start(tasks, "a", step_s=STEP_S, invited=invited)
        await eventually(lambda: approved_round(swarm) >= 1)
        async with MemoryTransport(swarm.network, key_of("visitor").peer_id) as transport:
            Gate(transport).present(key_of("visitor"), invited.certify(transport.peer_id))
            texts = []
            for peer in (ORGANISER.peer_id, key_of("a").peer_id):
                async with open_private(transport, peer, STATUS_PROTOCOL) as stream:
                    texts.append((await read_frame(stream, max_bytes=1 << 20)).decode())
        swarm.stop()
    for text in texts:
        assert key_of("a").peer_id[-8:] in text
        assert not any(secret in text for secret in (PREFIX, invited.secret.hex(), "secret"))


@virtual
async def test_an_open_run_is_no_longer_called_open_after_its_invitation_is_revoked(run: Run, tmp_path: Path) -> None:
    signed = SignedManifest.sign(run[0].manifest.model_copy(update={"is_open": True}), ORGANISER)
    swarm = VirtualSwarm((signed, run[1]), tmp_path)
    for is_open in (True, False):
        async with asyncio.timeout(60.0), swarm.organiser():
            await swarm.until("organiser", "serving")
            assert swarm.events("organiser", "serving")[0]["is_open"] == is_open
            swarm.controls().revoke("open")


@pytest.mark.expects_warning("status.db")
def test_a_peer_can_be_revoked_although_the_history_is_damaged(run: Run, tmp_path: Path) -> None:
    controls = swarm_of(run, tmp_path).controls()
    (controls.folder / "status.db").write_bytes(b"rubbish" * 100)
    controls.revoke(key_of("x").peer_id)
    assert controls.file.read().revoked == [key_of("x").peer_id]


def test_problems_with_invitations_are_explained(run: Run, tmp_path: Path) -> None:
    controls = swarm_of(run, tmp_path).controls()
    first = controls.invite(kind="trusted")
    with pytest.raises(UserError, match="no address yet"):
        controls.link(first)
    controls.invite(kind="trusted", name=first.invitation.key[-12:])
    with pytest.raises(UserError, match="several invitations"):
        controls.revoke(first.invitation.key[-12:])
    with pytest.raises(UserError, match="check free space"), largest_file(10):
        controls.invite(kind="trusted")


def test_a_mirror_is_written_although_a_file_is_lost(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path)
    swarm.store("organiser").remove(run[0].manifest.tokenizer_blob)
    summary = write_mirror(swarm.controls(), tmp_path / "mirror")
    assert summary.num_missing == 1
    assert summary.num_new > 0
