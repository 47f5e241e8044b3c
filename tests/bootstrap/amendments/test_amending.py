"""Amendments together with a stopped node, a pause, a rollback and `finish`."""

import asyncio
from pathlib import Path

import pytest

from bootstrap.amendments.amending import AmendOptions, check_rate_and_pace
from bootstrap.amendments.length_change import total_length
from bootstrap.controls import Controls
from bootstrap.creation.run_length import RunLength
from node.checkpoints.approved import KeptCheckpoint, read_approved, write_approved
from node.events import EventLog, NodeEvent
from node.status.store import StatusStore
from node.swarm.amendment_list import MAX_REPORTED, AmendmentWatch
from protocol.errors import UserError
from protocol.run.control import Approved, Control
from protocol.run.records import LedgerState, SnapshotRef
from protocol.run.run_end import total_rounds
from protocol.run.run_facts import RunFacts
from tests.bootstrap.stories import ROUND_S, key_of, swarm_of
from tests.node.runs import Run
from tests.protocol.manifests import CUSTOM, VALID
from tests.protocol.samples import ORGANISER, in_stages, manifest, record, virtual


async def train(controls: Controls, *, until_round: int, is_paused: bool = False) -> None:
    """Let the time pass, and approve a checkpoint."""
    control = controls.file.read()
    await asyncio.sleep(
        controls.times(control).between_s(control.approved.round if control.approved else 0, until_round)
    )
    approved = Approved(parts=[SnapshotRef(round=until_round, root="ff" * 32)], loss=3.0)
    new = KeptCheckpoint(approved=approved, approved_at_s=0.0, size_bytes=1, source="", is_from_trusted=True)
    write_approved(controls.folder, [*read_approved(controls.folder), new])
    controls.file.sign(control.model_copy(update={"approved": approved, "is_paused": is_paused}), ORGANISER)


async def in_round_10(run: Run, folder: Path) -> Controls:
    controls = swarm_of(run, folder, total_rounds=1000).controls()
    controls.publish()
    await train(controls, until_round=10)
    return controls


@virtual
async def test_with_a_stopped_node_a_rate_holds_at_once_and_a_pace_is_refused(run: Run, tmp_path: Path) -> None:
    controls = await in_round_10(run, tmp_path)
    await asyncio.sleep(2000 * ROUND_S)
    assert controls.amend(AmendOptions(lr=0.001), is_node_running=False) == 10
    with pytest.raises(UserError, match="only a running node"):
        controls.amend(AmendOptions(round_s=60.0), is_node_running=False)


@virtual
async def test_a_pace_in_a_pause_does_not_change_the_rounds_since_the_checkpoint(run: Run, tmp_path: Path) -> None:
    controls = await in_round_10(run, tmp_path)
    await train(controls, until_round=20, is_paused=True)
    with StatusStore(controls.folder / "status.db") as history:
        history.observe([record(key_of("a"), round=50, ledger=LedgerState())], now_s=1.0)
    assert controls.amend(AmendOptions(round_s=60.0)) == 50


@virtual
async def test_a_rollback_does_not_bring_a_planned_change_forward(run: Run, tmp_path: Path) -> None:
    controls = await in_round_10(run, tmp_path)
    await train(controls, until_round=20)
    controls.amend(AmendOptions(lr=0.002, round_s=7.0))
    controls.amend(AmendOptions(lr=0.001, round_s=8.0, from_round=500))
    controls.roll_back(10)
    control = controls.file.read()
    assert [(change.from_round, change.lr) for change in control.rate_changes] == [(10, 0.002), (500, 0.001)]
    assert [(change.from_round, change.round_s) for change in control.pace_changes] == [(10, 7.0), (500, 8.0)]


@virtual
async def test_undoing_a_rollback_keeps_the_time_that_was_left(run: Run, tmp_path: Path) -> None:
    controls = await in_round_10(run, tmp_path)
    await train(controls, until_round=200)
    controls.amend(AmendOptions(round_s=10 * ROUND_S))
    controls.roll_back(10)
    controls.roll_back(200)
    assert total_rounds(controls.manifest, controls.file.read()) == 280


@virtual
async def test_finish_ignores_a_pace_that_is_planned_for_later(run: Run, tmp_path: Path) -> None:
    controls = await in_round_10(run, tmp_path)
    controls.amend(AmendOptions(round_s=600.0, from_round=500))
    assert controls.finish(in_s=100 * ROUND_S) == 101


@virtual
async def test_the_automatic_pace_replaces_a_planned_one(run: Run, tmp_path: Path) -> None:
    controls = await in_round_10(run, tmp_path)
    controls.amend(AmendOptions(round_s=600.0, from_round=500))
    controls.amend(AmendOptions(round_s="auto"))
    assert not controls.file.read().pace_changes


@virtual
async def test_a_newcomer_is_told_the_new_length_after_many_other_amendments(run: Run, tmp_path: Path) -> None:
    controls = await in_round_10(run, tmp_path)
    controls.amend(AmendOptions(length=RunLength(days=30.0)))
    for number in range(MAX_REPORTED):
        controls.amend(AmendOptions(lr=0.001, from_round=20 + number))
    facts = RunFacts(controls.manifest)
    facts.update(controls.file.read_signed())
    events: list[NodeEvent] = []
    log = EventLog()
    log.listen(events.append)
    AmendmentWatch(facts, log).report()
    assert "length is now" in events[0].text


@virtual
async def test_impossible_amendments_are_refused(run: Run, tmp_path: Path) -> None:
    controls = await in_round_10(run, tmp_path)
    for options, reason in [
        (AmendOptions(lr=0.001, from_round=5), "cannot follow before"),
        (AmendOptions(length=RunLength(days=1.0), from_round=50), "holds at once"),
        (AmendOptions(length=RunLength(days=1e9)), "too large"),
        (AmendOptions(round_s=1e6), "at most a day"),
    ]:
        with pytest.raises(UserError, match=reason):
            controls.amend(options)
    with pytest.raises(UserError, match="1000 rounds anyway"):
        controls.finish(in_s=2000 * ROUND_S)
    controls.finish(in_s=100 * ROUND_S)
    with pytest.raises(UserError, match="in its last rounds"):
        controls.amend(AmendOptions(round_s=60.0))


def test_amendments_that_do_not_fit_the_kind_of_run_are_refused() -> None:
    with pytest.raises(UserError, match="their own learning rate"):
        check_rate_and_pace(AmendOptions(lr=0.001), manifest=CUSTOM)
    with pytest.raises(UserError, match="cannot be measured"):
        check_rate_and_pace(AmendOptions(round_s="auto"), manifest=in_stages(VALID, 2))
    local = manifest(data={"kind": "local", "heldout": "22" * 32, "heldout_tokens": 4096, "train_tokens": 0})
    with pytest.raises(UserError, match="only the volunteers know"):
        total_length(RunLength(epochs=2), manifest=local, control=Control.initial(local))
