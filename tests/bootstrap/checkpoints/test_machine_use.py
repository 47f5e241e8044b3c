"""The bootstrap node leaves its machine to the organiser's own peer."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from bootstrap.checkpoints.auditing import checkpoint_weights
from bootstrap.checkpoints.model_check import full_model_loss
from model.data.shards import decode_tokens
from node.computing.device_choice import InferenceDevice
from node.storage.home import Home, peer_home
from protocol.identity import BlobId
from protocol.run.invitations import OWN_NAME
from tests.bootstrap.stories import STEP_S, kept, key_of, story, swarm_of
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualCompute, VirtualSwarm
from tests.protocol.samples import ticket, virtual
from tests.waiting import eventually


@pytest.fixture
def evaluations(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr("bootstrap.checkpoints.judge.full_model_loss", counted := Mock(wraps=full_model_loss))
    return counted


@pytest.fixture(autouse=True)
def samples(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr("bootstrap.checkpoints.sampler.write_samples", counted := Mock(return_value=[]))
    return counted


def keep_key_of_own_peer(swarm: VirtualSwarm, home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    Home.at(peer_home(home.run(swarm.signed.manifest.run_id)).root).identity.touch()
    monkeypatch.setattr("bootstrap.checkpoints.machine_use.Identity", Mock(load=lambda _: key_of("own")))


@pytest.mark.parametrize(("case", "num_evaluations"), [("own", 0), ("friend", 1), ("private text", 1)])
@virtual
async def test_the_final_model_is_evaluated_unless_the_own_peer_has_done_so_on_the_same_text(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, evaluations: Mock, case: str, num_evaluations: int
) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=2)
    manifest = swarm.signed.manifest
    tokens = decode_tokens(run[1].read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)
    if case == "private text":
        tokens = tokens[1:]
        monkeypatch.setattr("bootstrap.serve.private_tokens", lambda *_: tokens)
    async with swarm.organiser() as home, story():
        keep_key_of_own_peer(swarm, home, monkeypatch)
        name, invited = ("friend", ticket()) if case == "friend" else ("own", ticket(OWN_NAME))
        summary = await swarm.live(name, step_s=STEP_S, invited=invited)
    final = kept(swarm)[-1].approved
    assert summary.is_approved
    is_awaited = any(event["has_trainers"] for event in swarm.events("organiser", "swarm"))
    assert is_awaited == (case == "friend"), "`train` does not stay for its own peer"
    assert summary.initial_loss == summary.heldout_loss_start
    assert sum(call.args[2] == final.parts for call in evaluations.call_args_list) == num_evaluations
    assert final.loss == pytest.approx(
        full_model_loss(manifest, swarm.store("organiser"), final.parts, tokens, InferenceDevice("cpu")), rel=1e-4
    )


@virtual
async def test_a_lone_run_ends_without_needless_waits_checks_or_checkpoints(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, evaluations: Mock
) -> None:
    """The last step comes before the first round ends, and the final loss takes longer than a heartbeat."""
    swarm = swarm_of(run, tmp_path, sync__total_tokens=4 * 64, sync__round_s=60.0)
    loop = asyncio.get_running_loop()
    async with swarm.organiser() as home, story() as tasks:
        keep_key_of_own_peer(swarm, home, monkeypatch)
        own = tasks.create_task(swarm.live("own", step_s=STEP_S, call_s=4.0, invited=ticket(OWN_NAME)))
        await swarm.until("own", "submitting")
        submitted_s = loop.time()
        await eventually(lambda: swarm.peers["own"].node.facts.has_ended, poll_s=0.1)
        assert loop.time() - submitted_s < 1.5
        assert (await own).is_approved
        assert loop.time() - submitted_s < 2.5 + 4.0  # with one more call, which deletes the best weights
    assert not evaluations.called
    names = swarm.recorded["own"].names()
    assert names.count("snapshot_published") == 1
    assert "checkpoint_saved" not in names[names.index("submitting") :]


@pytest.mark.slow
@virtual
async def test_checks_and_samples_together_take_a_twentieth_of_the_time(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, evaluations: Mock, samples: Mock
) -> None:
    monkeypatch.setattr("tests.node.virtual_swarm.VirtualCompute", lambda **_: VirtualCompute(seconds_per_call=1.0))
    swarm = swarm_of(run, tmp_path, sync__snapshot_rounds=1)
    async with swarm.organiser(device="cpu") as home, story() as tasks:
        keep_key_of_own_peer(swarm, home, monkeypatch)
        swarm.start(tasks, "own", step_s=STEP_S)
        await asyncio.sleep(80.0)
        swarm.stop_without_hand_over()
    assert (evaluations.call_count, samples.call_count) == (2, 2)
    device = InferenceDevice("cpu", must_finish=True, is_shared=True)
    assert evaluations.call_args.args[-1] == samples.call_args.kwargs["device"] == device


def test_audits_slow_down_when_the_own_peer_appears() -> None:
    weights = checkpoint_weights(Mock(), Mock(), machine=Mock(is_shared=Mock(side_effect=[False, True])))
    assert [weights.time_fraction(), weights.time_fraction()] == [1 / 3, 1 / 20]
