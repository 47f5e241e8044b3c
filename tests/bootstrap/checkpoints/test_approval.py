"""How far the loss of an approved checkpoint may rise, and how stages are downloaded."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from bootstrap.checkpoints.downloads import OfferedSnapshot, SnapshotDownloads
from bootstrap.checkpoints.judge import CheckpointJudge
from node.checkpoints.approved import KeptCheckpoint, write_approved
from node.storage.pins import PinName, Pins
from protocol.run.amendments import DataNote, LengthChange
from protocol.run.choice import MAX_AMENDED_RISE
from protocol.run.control import Approved, pack_control
from protocol.run.loss_scale import guessing_loss
from protocol.run.records import EndNote, LedgerState, SnapshotRef
from protocol.run.run_facts import RunFacts
from tests.bootstrap.stories import STEP_S, kept, public_ticket, story, swarm_of
from tests.node.pretrained import run_from
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import Room
from tests.protocol.samples import ORGANISER, identity, manifest, record, virtual
from tests.waiting import eventually

BEST_LOSS = 2.0
LONGER = LengthChange(from_round=0, total_tokens=0, total_s=600, num_steps=0, done_fraction=0.0, lr_scale=1.0)
AMENDMENTS: dict[str, dict[str, object]] = {
    "more data": {"data_notes": [DataNote(from_round=0, added_tokens=1000)]},
    "a new warmup": {"length_changes": [LONGER.model_copy(update={"lr_scale": 0.1})]},
    "a new length without a warmup": {"length_changes": [LONGER]},
}


def objection(judge: CheckpointJudge, ref: SnapshotRef, loss: float | None, *, is_public: bool = False) -> str:
    return judge.judge(judge.candidate([ref], loss, is_public=is_public)).reason


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("amendment", "fraction_of_margin", "is_approved"),
    [
        ("more data", 0.9, True),
        ("more data", 1.1, False),
        ("a new warmup", 0.9, True),
        ("a new length without a warmup", 0.9, False),
    ],
)
@virtual
async def test_the_loss_may_rise_further_after_new_data_or_a_new_warmup(
    run: Run,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    amendment: str,
    fraction_of_margin: float,
    is_approved: bool,
) -> None:
    swarm = swarm_of(run, tmp_path, sync__snapshot_rounds=1)
    risen = BEST_LOSS + fraction_of_margin * MAX_AMENDED_RISE * (guessing_loss(swarm.signed.manifest) - BEST_LOSS)
    losses = iter([BEST_LOSS])
    monkeypatch.setattr("bootstrap.checkpoints.judge.full_model_loss", lambda *_: next(losses, risen))
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", step_s=STEP_S)
        await swarm.until("organiser", "approved")
        with swarm.controls().file.locked() as control:
            swarm.controls().file.sign(control.model_copy(update=AMENDMENTS[amendment]), ORGANISER)
        await eventually(
            lambda: len(swarm.events("organiser", "approved") + swarm.events("organiser", "not_approved")) > 1
        )
        swarm.stop()
    assert kept(swarm)[-1].approved.loss == pytest.approx(risen if is_approved else BEST_LOSS)


@pytest.mark.slow
@pytest.mark.parametrize(("loss", "event"), [(11.0, "approved"), (13.0, "not_approved")])
@virtual
async def test_first_adapters_may_be_worse_than_guessing_only_if_the_base_model_is(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, loss: float, event: str
) -> None:
    swarm = swarm_of(run_from(tmp_path, inner__lora_rank=2), tmp_path, sync__snapshot_rounds=1)
    monkeypatch.setattr("bootstrap.checkpoints.judge.full_model_loss", lambda *_: loss)
    monkeypatch.setattr("bootstrap.checkpoints.judge.initial_loss", lambda *_: 12.0)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", step_s=STEP_S)
        await eventually(lambda: swarm.events("organiser", "approved") + swarm.events("organiser", "not_approved"))
        swarm.stop()
    assert swarm.events("organiser", event)


@pytest.mark.slow
@virtual
async def test_all_machines_send_their_final_stages_at_the_same_time_and_each_sends_one_after_the_other(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shape = {"model__num_layers": 3, "pipeline__stages": 3, "pipeline__microbatches": 1, "pipeline__skip_ratio": 0}
    swarm = swarm_of(run, tmp_path, total_rounds=2, sync__snapshot_rounds=100, **shape)
    swarm.rooms = {"a": Room(2), "b": Room(1)}
    began_s: list[float] = []
    fetch = Pins.fetch

    async def slow_fetch(pins: Pins, name: PinName, blob: str, **options: Any) -> memoryview:
        if name == "approved":
            began_s.append(asyncio.get_running_loop().time())
            await asyncio.sleep(20.0)
        return await fetch(pins, name, blob, **options)

    monkeypatch.setattr(Pins, "fetch", slow_fetch)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b", step_s=0.3)
    assert [at_s < began_s[0] + 15.0 for at_s in began_s] == [True, True, False]
    assert all(summary.is_approved for summary in swarm.summaries.values())


@pytest.mark.slow
@virtual
async def test_a_final_stage_with_more_training_is_checked_after_the_end_of_the_run(run: Run, tmp_path: Path) -> None:
    shape = {"model__num_layers": 2, "pipeline__stages": 2, "pipeline__microbatches": 1, "pipeline__skip_ratio": 0}
    swarm = swarm_of(run, tmp_path, total_rounds=2, sync__snapshot_rounds=100, **shape)
    swarm.rooms = {"a": Room(2), "b": Room(2)}
    await swarm.live("b", step_s=0.15)
    async with swarm.organiser():
        await swarm.live("a", step_s=0.6)
        swarm.assign_stages(b=1)
        async with asyncio.timeout(60.0):
            assert (await swarm.live("b")).is_approved


def test_without_a_loss_less_trained_weights_are_not_approved(tmp_path: Path) -> None:
    local = manifest(data={"kind": "local", "heldout": "22" * 32, "heldout_tokens": 4096, "train_tokens": 0})
    node = Mock(facts=RunFacts(local), directory=Mock(trainers={}, departed={}, handing_over={}), known_sites=list)
    judge = CheckpointJudge(node, folder=tmp_path, compute=Mock(), machine=Mock(), tokens=np.ones(9, np.uint16))
    older, held, newer = (
        SnapshotRef(round=round, root=str(round) * 64, ledger=LedgerState(start=round, num_steps=round))
        for round in (1, 2, 3)
    )
    approved = Approved(parts=[held], loss=None)
    write_approved(
        tmp_path, [KeptCheckpoint(approved=approved, approved_at_s=0.0, size_bytes=1, source="", is_from_trusted=True)]
    )
    assert objection(judge, newer, None) == ""
    assert "less training" in objection(judge, older, None)


@pytest.mark.slow
@virtual
async def test_public_weights_are_not_approved_without_a_loss(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.checkpoints.judge.full_model_loss", lambda *_: None)
    monkeypatch.setattr(SnapshotDownloads, "may_approve", lambda *_: True)
    swarm = swarm_of(run, tmp_path, sync__snapshot_rounds=1)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", step_s=STEP_S, invited=public_ticket(swarm))
        await swarm.until("organiser", "not_approved")
        swarm.stop()
    assert "cannot measure" in swarm.events("organiser", "not_approved")[0]["reason"]
    assert not kept(swarm)


@pytest.mark.parametrize(("num_steps", "is_offered"), [(5, True), (0, False)])
def test_an_outdated_home_fetches_the_signed_checkpoint_unless_it_is_untrained(
    tmp_path: Path, num_steps: int, is_offered: bool
) -> None:
    signed = SnapshotRef(round=2, root="22" * 32, ledger=LedgerState(start=5, num_steps=num_steps))
    node = Mock(facts=RunFacts(manifest()), directory=Mock(trainers={}, departed={}), run_time=lambda: Mock(round=3))
    node.facts.control = node.facts.control.model_copy(
        update={"approved": Approved(parts=[signed], loss=3.0), "is_paused": True}
    )
    downloads = SnapshotDownloads(node, folder=tmp_path, machine=Mock(is_shared=lambda: True))
    offers = downloads._offers(0, held=SnapshotRef(round=1, root="11" * 32))
    assert [offer.ref for offer in offers] == [signed] * is_offered


def test_refused_snapshots_take_bounded_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.helpers.bounded_table.MAX_REMEMBERED_PEERS", 1)
    downloads = SnapshotDownloads(Mock(), folder=tmp_path, machine=Mock())
    for round in range(3):
        downloads.refuse([OfferedSnapshot(SnapshotRef(round=round, root="11" * 32), [], None)])
    assert [ref.round for ref in downloads.refused] == [2]


@pytest.mark.parametrize(
    ("num_tokens", "amendment", "trusted_limit"), [(1000, "", 2.04), (100, "", 2.14), (1000, "more data", None)]
)
def test_only_a_trusted_peer_may_be_more_than_two_percent_worse(
    tmp_path: Path, num_tokens: int, amendment: str, trusted_limit: float | None
) -> None:
    facts = RunFacts(manifest(ORGANISER))
    facts.update(
        pack_control(facts.control.model_copy(update=AMENDMENTS.get(amendment, {}) | {"number": 1}), ORGANISER)
    )
    judge = CheckpointJudge(
        Mock(facts=facts), folder=tmp_path, compute=Mock(), machine=Mock(), tokens=np.ones(num_tokens, np.uint16)
    )
    held, new = (SnapshotRef(round=n, root=str(n) * 64, ledger=LedgerState(start=n, num_steps=n)) for n in (1, 9))
    approved = Approved(parts=[held], loss=BEST_LOSS)
    write_approved(
        tmp_path, [KeptCheckpoint(approved=approved, approved_at_s=0.0, size_bytes=1, source="", is_from_trusted=True)]
    )
    amended_limit = BEST_LOSS + (guessing_loss(facts.manifest) - BEST_LOSS) / 4
    for is_trusted, limit in ((False, 2.04), (True, trusted_limit or amended_limit)):
        losses = limit - 0.005, limit + 0.005, float("nan")
        objections = [objection(judge, new, loss, is_public=not is_trusted) for loss in losses]
        assert [*map(bool, objections)] == [False, True, True]


def test_without_audits_a_public_peer_cannot_supply_the_first_checkpoint(tmp_path: Path) -> None:
    node = Mock(reputations=Mock(standing=lambda record: "unaudited"))
    downloads = SnapshotDownloads(node, folder=tmp_path, machine=Mock())
    assert downloads.may_approve(Mock())
    node.facts.control.approved = None
    assert not downloads.may_approve(Mock())


@pytest.mark.parametrize(("round", "is_final"), [(3, False), (10, True)])
@virtual
async def test_public_weights_are_final_only_from_the_last_round_on(
    run: Run, tmp_path: Path, round: int, is_final: bool
) -> None:
    claimed = SnapshotRef(round=round, root="22" * 32, ledger=LedgerState(start=10**6), end=EndNote(is_finished=True))
    facts = RunFacts(changed(run, sync__total_rounds=10)[0].manifest)
    downloads = SnapshotDownloads(
        Mock(facts=facts, reputations=Mock(standing=lambda _: "verified")), folder=tmp_path, machine=Mock()
    )
    trainers = {identity(1).peer_id: record(identity(1), snapshots=[claimed])}
    (offer,) = downloads._public_offers(trainers, held=None, last_round=10)
    assert (facts.is_finished(offer.ref), offer.ref.ledger.start) == (is_final, 0)


def judge_with_added_data(folder: Path, *, from_round: int) -> CheckpointJudge:
    facts = RunFacts(manifest(ORGANISER))
    amendment = {"data_notes": [DataNote(from_round=from_round, added_tokens=1000)], "number": 1}
    facts.update(pack_control(facts.control.model_copy(update=amendment), ORGANISER))
    return CheckpointJudge(
        Mock(facts=facts), folder=folder, compute=Mock(), machine=Mock(), tokens=np.ones(1000, np.uint16)
    )


@pytest.mark.parametrize(
    ("round", "total_rounds", "is_excused"), [(13, 15, True), (14, 18, True), (15, 18, False), (17, 18, False)]
)
def test_added_data_excuses_final_weights_unless_a_checkpoint_has_most_of_its_training(
    tmp_path: Path, round: int, total_rounds: int, is_excused: bool
) -> None:
    judge = judge_with_added_data(tmp_path, from_round=13)
    approved = Approved(parts=[SnapshotRef(round=round, root="11" * 32)], loss=BEST_LOSS)
    write_approved(
        tmp_path, [KeptCheckpoint(approved=approved, approved_at_s=0.0, size_bytes=1, source="", is_from_trusted=True)]
    )
    final = SnapshotRef(round=total_rounds, root="22" * 32, ledger=LedgerState(start=9), end=EndNote(is_finished=True))
    assert bool(objection(judge, final, BEST_LOSS + 0.2)) != is_excused


@pytest.mark.parametrize(
    ("first_loss", "is_from_trusted", "reason"),
    [
        pytest.param(3.0, True, "its loss is 2.200, but the model of round 7 has 2.000", id="an overshoot"),
        pytest.param(1.9, True, "", id="the added data raises the loss"),
        pytest.param(3.0, False, "", id="a public peer may have replayed old weights"),
    ],
)
def test_a_loss_that_rises_in_small_steps_is_refused_if_the_best_checkpoint_has_learnt_the_added_data(
    tmp_path: Path, first_loss: float, is_from_trusted: bool, reason: str
) -> None:
    judge = judge_with_added_data(tmp_path, from_round=2)
    checkpoints = [
        KeptCheckpoint(
            approved=Approved(parts=[SnapshotRef(round=round, root=str(round) * 64)], loss=loss),
            approved_at_s=0.0,
            size_bytes=1,
            source="",
            is_from_trusted=is_from_trusted,
        )
        for round, loss in ((1, first_loss), (7, 2.0), (9, 2.2))
    ]
    write_approved(tmp_path, checkpoints)
    final = SnapshotRef(round=10, root="22" * 32, ledger=LedgerState(start=9), end=EndNote(is_finished=True))
    assert objection(judge, final, 2.2) == reason
