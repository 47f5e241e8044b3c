"""The end of a custom run that the organiser has finished, while no trusted peer trains."""

import asyncio
import contextlib
from unittest.mock import Mock

import pytest

from bootstrap.timekeeper import Timekeeper
from protocol.run.control import Approved, Control
from protocol.run.manifest import CustomSpec, InitialStateSpec, Manifest
from protocol.run.records import SnapshotRef
from tests.protocol.samples import ORGANISER


@pytest.mark.parametrize(
    ("state", "is_trusted", "last_round"),
    [("paused", True, 100), ("paused", False, 7), ("leaving", True, 7), ("training", False, 7)],
)
def test_a_finished_run_ends_early_only_if_no_trusted_peer_can_go_on(
    state: str, is_trusted: bool, last_round: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.timekeeper.PAUSE_AFTER_S", 0.0)
    manifest = Manifest(
        name="custom",
        organiser=ORGANISER.peer_id,
        custom=CustomSpec(num_values=1),
        initial_state=InitialStateSpec(files=["0" * 64]),
    )
    approved = Approved(parts=[SnapshotRef(round=7, root="0" * 64)], loss=None)
    control = Control.initial(manifest).model_copy(update={"approved": approved, "last_round": 100})
    service = Mock()
    service.resources.identity = ORGANISER
    service.membership = Mock(manifest=manifest, control=control, ledger=Mock(last_round=0, is_used_up=False))
    peers = {"peer": Mock(role="trainer", state=state, is_trusted=is_trusted, is_done=False)}
    service.directory = Mock(trainers=peers if state == "training" else {}, peers=peers)
    monkeypatch.setattr(Timekeeper, "_observed_start_s", lambda self, control: 0.0)
    file = Mock(locked=lambda: contextlib.nullcontext(control))

    async def poll() -> None:
        await Timekeeper(service, file).poll()

    asyncio.run(poll())
    assert file.sign.call_args.args[0].last_round == last_round
