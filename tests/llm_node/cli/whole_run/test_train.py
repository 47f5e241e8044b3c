"""The end of `llm-node train`, with mocks for its nodes. tests/net/test_train.py runs the real ones."""

import contextlib
import logging
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from queue import Queue
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
import torch

from bootstrap.controls import Controls
from bootstrap.creation.new_run import make_run, planned_run
from bootstrap.restarting import run_opening
from llm_node.cli.commands.controls import controls_of
from llm_node.cli.whole_run import child_nodes, memory_advice, train
from llm_node.cli.whole_run.child_nodes import ChildNode, ending_all_children
from llm_node.results.export import export_model
from llm_node.results.export_folder import write_folder
from llm_node.results.export_options import ExportOptions
from model.training.initial_model import initial_model, mapped_initial_model
from node.computing import device_choice
from node.events import EventLog, LogToEvents
from node.peer.options import PeerOptions
from node.storage.home import Home, blobs_of
from node.storage.layout import peer_folder
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.identity import Identity
from protocol.run.invitation_link import InvitationLink
from protocol.run.manifest import Manifest
from protocol.run.run_facts import RunFacts
from tests.bootstrap.creation.requests import request
from tests.llm_node.results.exports import started_in
from tests.model.architectures.wrapped.families import publish as publish_model
from tests.node.data.hashing import counting_hashed_bytes
from tests.node.peer.samples import summary
from tests.node.runs import write_corpus
from tests.protocol.full_disk import set_free_bytes

SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP
PUBLISH = train.LocalRun.publish


@pytest.fixture(autouse=True)
def mocked_nodes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[AsyncMock]:
    """Yields the mock for `join`."""

    def publish(run: train.LocalRun, **_options: object) -> Mock:
        home = Home.at(tmp_path / "home")
        identity = Identity.load_or_create(home.identity)
        controls = Controls(home, run.manifest, identity)
        controls.file.set_awaited(False)  # the planned run has no blobs
        ticket = controls.publish()
        address = f"/ip4/192.0.2.1/tcp/4001/p2p/{identity.peer_id}"
        link = InvitationLink(run=run.manifest.run_id, addresses=[address], ticket=ticket)
        return Mock(fields={"addresses": [], "link": link.encode()})

    def prepare(_request: object, home: Home, _check: object, **_device: str) -> tuple[Manifest, list[str], list[str]]:
        organiser = Identity.load_or_create(home.identity).peer_id
        return planned_run("1m").model_copy(update={"organiser": organiser, "name": request(tmp_path).name}), [], []

    join = AsyncMock(return_value=summary(time_s={}))

    monkeypatch.setattr("llm_node.cli.running.terminal.join", join)
    monkeypatch.setattr(train, "prepare_run", prepare)
    monkeypatch.setattr(train, "ending_all_children", lambda including: contextlib.nullcontext())
    monkeypatch.setattr(train.LocalRun, "publish", publish)
    monkeypatch.setattr(train.LocalRun, "export", Mock(return_value=[]))
    handlers = {number: signal.signal(number, signal.default_int_handler) for number in SIGNALS}
    yield join
    for number, handler in handlers.items():
        signal.signal(number, handler)


def train_in(folder: Path, device: str = "cpu", waiting: ChildNode | None = None) -> None:
    hosting = train.Hosting(listen=[], http="")
    home = Home.at(folder / "home")
    (data := folder / "data").mkdir(exist_ok=True)
    train.run_training(
        home,
        request(data),
        hosting=hosting,
        peer=PeerOptions(device=device),
        output=folder / "model",
        if_changed="stop",
        waiting=waiting,
    )


@pytest.mark.parametrize("number", SIGNALS)
def test_a_signal_interrupts_the_export(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: int) -> None:
    monkeypatch.setattr(train.LocalRun, "export", lambda *_, **__: signal.raise_signal(number))
    with pytest.raises(KeyboardInterrupt):
        train_in(tmp_path)


def test_the_base_is_hashed_and_scanned_once_from_its_conversion_to_the_export(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = publish_model(tmp_path / "source", "qwen2", intermediate_size=16_384)  # small files get no note of a check
    home = Home.at(tmp_path / "home")
    organiser = Identity.load_or_create(home.identity).peer_id
    settings = {"inner.lora_rank": 2, "inner.sequence_tokens": 32}
    wanted = request(write_corpus(tmp_path / "corpus"), model=str(source), organiser=organiser, overrides=settings)
    monkeypatch.setattr("model.training.weight_files._finite_files", set())
    monkeypatch.setattr(torch, "aminmax", scans := Mock(wraps=torch.aminmax))
    with counting_hashed_bytes() as sizes:
        manifest = make_run(wanted, BlobStore(home.prepared), private=home.organiser_folder())
        monkeypatch.setattr(train, "prepare_run", Mock(return_value=(manifest, [], [])))
        run = train.LocalRun(home, wanted, hosting=train.Hosting(listen=[], http=""))
        run_opening._take_prepared_blobs(home, manifest)  # as the bootstrap node does
        run.train(run.publish(device="cpu"), PeerOptions())
        folder = home.run(manifest.run_id)
        initial_model(manifest, None, blobs_of(peer_folder(folder)))
        mapped_initial_model(manifest, blobs_of(folder))
        export_model(started_in(home, manifest), tmp_path / "export", ExportOptions())
    assert 1 <= sum(sizes) / manifest.initial_state.stored_bytes < 1.5
    scanned_bytes = sum(call.args[0].nbytes for call in scans.call_args_list)
    assert scanned_bytes / manifest.initial_state.stored_bytes == pytest.approx(1, abs=0.01)


def test_revoking_the_printed_link_does_not_exclude_the_own_peer(tmp_path: Path, mocked_nodes: AsyncMock) -> None:
    train_in(tmp_path)
    link = mocked_nodes.call_args.kwargs["link"]
    controls = controls_of(tmp_path / "home", link.run)
    controls.revoke("default")
    assert link.ticket.invitation.key not in controls.file.read().revoked
    assert link.ticket.invitation.kind == "trusted"


def test_a_run_that_ends_with_its_base_fails_and_exports_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RunFacts, "ends_with_base", True)
    monkeypatch.setattr(train.LocalRun, "export", export := Mock())
    with pytest.raises(UserError, match=r"made the model worse.*--last"):
        train_in(tmp_path)
    export.assert_not_called()


def test_a_model_that_was_not_approved_gets_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here the bootstrap node approves a model only during the export."""
    monkeypatch.setattr(train, "has_ended", Mock(side_effect=[False, False, True]))
    train_in(tmp_path)
    shown = capsys.readouterr().out
    assert "has not approved this model" in shown


@pytest.mark.parametrize("has_trainers", [True, False])
def test_the_bootstrap_node_stays_after_the_export_while_peers_finish(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, has_trainers: bool
) -> None:
    def export(*_: object, **__: object) -> list[str]:
        events = EventLog()
        events.listen(child.return_value.listener)
        events.detail("swarm", has_trainers=True)
        events.detail("swarm", has_trainers=has_trainers)
        return ["Try it"]

    monkeypatch.setattr(train, "ChildNode", child := MagicMock())
    monkeypatch.setattr(train, "has_ended", Mock(side_effect=[False, True]))
    monkeypatch.setattr(train.LocalRun, "publish", PUBLISH)
    monkeypatch.setattr(train.LocalRun, "train", Mock())
    monkeypatch.setattr(train.LocalRun, "export", export)
    with monkeypatch.context() as patch:
        event = threading.Event()  # only this one is patched, because other threads also wait for events
        patch.setattr(event, "wait", wait := Mock(side_effect=KeyboardInterrupt))
        patch.setattr(train, "threading", Mock(Event=lambda: event))
        train_in(tmp_path)
    assert wait.called == has_trainers
    assert "Try it" in capsys.readouterr().out


def test_a_finished_run_says_how_a_friend_can_still_submit_a_model(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(train, "has_ended", Mock(return_value=True))
    monkeypatch.setattr(train.LocalRun, "load_final", Mock())
    monkeypatch.setattr(train, "final_fingerprint", Mock(return_value="final"))
    train_in(tmp_path)
    assert "submit, or lacks yours, run `llm-node bootstrap" in capsys.readouterr().out


def test_a_disk_without_room_for_the_model_and_the_checkpoints_is_refused_before_training(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mocked_nodes: AsyncMock
) -> None:
    model_bytes = 4 * planned_run("1m").num_parameters
    set_free_bytes(monkeypatch, 2 * model_bytes)
    with pytest.raises(UserError, match=r"free some space.*--output"):
        train_in(tmp_path)
    assert not mocked_nodes.called
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(total=0, free=0))  # as on some network drives
    train_in(tmp_path)


@pytest.mark.slow
def test_the_failure_of_a_child_is_reported(tmp_path: Path) -> None:
    errors: Queue[str] = Queue()
    child = ChildNode(["bootstrap", "--listen=/ip4/127.0.0.1/tcp/0", f"--home={tmp_path}"], awaits_arguments=True)
    child.on_failure(errors.put)
    child.send_arguments([str(tmp_path / "missing.toml")])
    assert "missing.toml" in errors.get(timeout=60)


def test_a_run_that_goes_on_after_its_end_keeps_its_finished_export(tmp_path: Path, mocked_nodes: AsyncMock) -> None:
    train_in(tmp_path)
    identity = f"{mocked_nodes.call_args.kwargs['link'].run} huggingface float32"
    write_folder(
        tmp_path / "model", lambda new: (new / "model.safetensors").touch(), identity=identity, force=False, final="ab"
    )
    with pytest.raises(UserError, match=r"earlier finished model .* --output"):
        train_in(tmp_path)
    assert mocked_nodes.call_count == 1


@pytest.mark.parametrize(("free_bytes", "starts"), [(4 << 30, True), (1 << 30, False)])
def test_the_bootstrap_node_starts_before_the_run_is_prepared_unless_memory_is_short(
    monkeypatch: pytest.MonkeyPatch, free_bytes: int, starts: bool
) -> None:
    monkeypatch.setattr(child_nodes, "free_memory_bytes", lambda: free_bytes)
    monkeypatch.setattr(child_nodes, "ChildNode", child := Mock())
    with child_nodes.waiting_bootstrap_node() as waiting:
        assert waiting is (child.return_value if starts else None)


def test_the_waiting_bootstrap_node_gets_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(train.LocalRun, "publish", PUBLISH)
    monkeypatch.setattr(train, "ChildNode", another := Mock())
    waiting = Mock(wait_for=Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        train_in(tmp_path, waiting=waiting)
    assert not another.called
    assert Path(waiting.send_arguments.call_args.args[0][0]).is_file()


def test_the_bootstrap_node_gets_the_device_and_its_warnings_are_shown(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(train.LocalRun, "publish", PUBLISH)
    monkeypatch.setattr(train, "ChildNode", Mock(return_value=(child := Mock())))
    child.wait_for.side_effect = KeyboardInterrupt
    with pytest.raises(KeyboardInterrupt):
        train_in(tmp_path, device="auto")
    assert "--device=cpu" in child.send_arguments.call_args.args[0]
    events = EventLog()
    events.listen(child.listener)
    LogToEvents(events).emit(
        logging.LogRecord(device_choice.logger.name, logging.WARNING, "", 0, "the CPU computes", (), None)
    )
    assert "warning: the CPU computes" in capsys.readouterr().out


def test_a_child_that_ignores_the_request_to_end_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    earlier, obedient, stuck = children = [Mock(), Mock(), Mock()]
    with monkeypatch.context() as patch:
        patch.setattr("psutil.Process.children", Mock(side_effect=[[earlier, obedient], children]))
        patch.setattr("psutil.wait_procs", Mock(return_value=([obedient], [stuck])))
        with ending_all_children(including=Mock(pid=obedient.pid)):
            pass
    signals = [(child.terminate.called, child.kill.called) for child in children]
    assert signals == [(False, False), (True, False), (True, True)]


def test_ctrl_c_says_how_to_continue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(train.LocalRun, "train", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        train_in(tmp_path)
    assert "No training is saved, so the same command starts the run from the beginning" in capsys.readouterr().out
    monkeypatch.setattr(train, "has_trained", lambda *_: True)
    with pytest.raises(KeyboardInterrupt):
        train_in(tmp_path)
    assert "The same command continues the run" in capsys.readouterr().out


def test_adapters_that_do_not_fit_get_their_own_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_advice, "memory_problem", Mock(return_value="too large"))
    with pytest.raises(UserError, match="too large; adapters need less"):
        memory_advice.check_memory(
            lambda _: Mock(inner=Mock(lora_rank=16), sequence_tokens=1024), options=PeerOptions()
        )


def test_a_bootstrap_node_that_fails_later_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(train, "ChildNode", child := Mock())
    run = train.LocalRun(Home.at(tmp_path), request(tmp_path), hosting=train.Hosting(listen=[], http=""))
    PUBLISH(run, device="cpu")
    child.return_value.on_failure.call_args.args[0]("disk full")
    assert "The bootstrap node has failed (disk full)" in capsys.readouterr().out


def test_a_peer_prints_its_summary_when_its_quota_is_used_and_joins_again(
    tmp_path: Path, mocked_nodes: AsyncMock, capsys: pytest.CaptureFixture[str]
) -> None:
    mocked_nodes.side_effect = [summary(time_s={}, tokens=77, is_out_of_quota=True), summary(time_s={})]
    train_in(tmp_path)
    assert "Trained on 77 tokens" in capsys.readouterr().out
    assert mocked_nodes.call_count == 2
