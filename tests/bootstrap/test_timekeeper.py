"""The start time that the bootstrap node signs, and the end of a finished custom run while no trusted peer trains."""

import asyncio
import contextlib
from unittest.mock import Mock

import pytest

from bootstrap.timekeeper import MEMORY_POLLS, Timekeeper
from protocol.run.control import Approved, Control
from protocol.run.kinds import CustomManifest
from protocol.run.manifest import CustomSpec, InitialStateSpec
from protocol.run.records import SnapshotRef, TrainerRecord
from tests.protocol.samples import ORGANISER, RUN, identity, record


@pytest.mark.parametrize(
    ("state", "is_trusted", "last_round"),
    [("paused", True, 100), ("paused", False, 7), ("leaving", True, 7), ("training", False, 7)],
)
def test_a_finished_run_ends_early_only_if_no_trusted_peer_can_go_on(
    state: str, is_trusted: bool, last_round: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.timekeeper.OVERDUE_S", 0.0)
    manifest = CustomManifest(
        kind="custom",
        name="custom",
        organiser=ORGANISER.peer_id,
        custom=CustomSpec(num_values=1),
        initial_state=InitialStateSpec(files=["0" * 64]),
    )
    approved = Approved(parts=[SnapshotRef(round=7, root="0" * 64)], loss=None)
    control = Control.initial(manifest).model_copy(update={"approved": approved, "last_round": 100})
    node = Mock()
    node.resources.identity = ORGANISER
    node.facts = Mock(manifest=manifest, control=control, data_end_round=0, ledger=Mock(is_used_up=False))
    node.facts.awaits_peers = False
    peers = {"peer": Mock(spec=TrainerRecord, state=state, is_trusted=is_trusted, is_done=False)}
    node.directory = Mock(trainers=peers if state == "training" else {}, peers={} if state == "leaving" else peers)
    monkeypatch.setattr(Timekeeper, "_observed_start_s", lambda self, control: 0.0)
    file = Mock(locked=lambda: contextlib.nullcontext(control))

    async def poll() -> None:
        await Timekeeper(node, file).poll()

    asyncio.run(poll())
    assert file.sign.call_args.args[0].last_round == last_round


def test_a_woken_peer_does_not_move_back_a_peer_that_may_have_gone_on() -> None:
    control = Control(run=RUN, started_at_s=1000.0)
    node = Mock()
    node.resources.identity = ORGANISER
    node.facts = Mock(
        control=control, manifest=Mock(kind="full_model"), data_end_round=0, ledger=Mock(is_used_up=False)
    )
    node.facts.awaits_peers = False
    file = Mock(locked=lambda: contextlib.nullcontext(control))

    def show(*starts_s: float, now_s: float) -> None:
        records = [record(identity(n), run_started_at_s=start_s, sent_at_s=now_s) for n, start_s in enumerate(starts_s)]
        peers = {peer_record.peer: peer_record for peer_record in records}
        node.directory = Mock(trainers=peers, trusted_trainers=peers, peers=peers, all_records=peers)
        node.resources.unix_time = lambda: now_s

    async def story() -> None:
        timekeeper = Timekeeper(node, file)
        show(1000.0, 1000.0, now_s=1100.0)
        await timekeeper.poll()
        show(1120.0, now_s=1220.0)
        for _ in range(MEMORY_POLLS):
            await timekeeper.poll()
        assert not file.sign.called
        await timekeeper.poll()
        assert file.sign.call_args.args[0].started_at_s == 1120.0

    asyncio.run(story())
