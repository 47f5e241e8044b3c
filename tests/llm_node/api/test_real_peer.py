"""A script with its real peer process: the organiser's and the owner's commands, and all ways to end."""

import asyncio
import contextlib
import logging
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest
import torch
from safetensors.torch import save_file
from torch import nn

from llm_node import Swarm, SwarmError
from node.checkpoints.approved import read_approved
from node.storage.home import Home
from protocol.run.invitation_link import InvitationLink
from tests.llm_node.api.real_run import RealRun, real_run
from tests.llm_node.cli.runner import done
from tests.net.process import Fork, has_ended
from tests.net.swarm import LISTEN, RealSwarm, status_until
from tests.waiting import eventually_blocking

pytestmark = pytest.mark.net

SCRIPT = """
import signal, sys, time, torch, llm_node
signal.signal(signal.SIGINT, signal.default_int_handler)  # it is ignored if the tests run as a shell's background job
if "hivemind" in sys.argv:
    vars(torch.jit).setdefault("script", lambda function: function)  # hivemind needs it, and torch has removed it
    torch.multiprocessing.set_start_method("fork")  # hivemind needs this too
    import hivemind
    dht = hivemind.DHT(host_maddrs=["/ip4/127.0.0.1/tcp/0"], start=True)
model = torch.nn.Linear(1, 1, bias=False)
with llm_node.Swarm(sys.argv[1], model, loss=lambda: -1.0, home=sys.argv[2]) as swarm:
    assert not {"node", "model", "kernels", "protocol"} & sys.modules.keys()
    if "fork" in sys.argv and not __import__("os").fork():  # it keeps the script's descriptors open
        time.sleep(3600)
    print("joined", flush=True)
    while True:
        time.sleep(0.02)
        swarm.step(1)
print("finished")
"""


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealRun]:
    """A run without end. Its model has one weight."""
    with real_run(tmp_path_factory.mktemp("run")) as run:
        save_file({"weight": torch.ones(1, 1)}, run.folder / "weights")
        run.command("init", run.folder / "run.toml", f"--weights={run.folder / 'weights'}")
        run.publish(planned_round_s=1.0, snapshot_interval_s=4.0)
        yield run


class Script:
    """A script in this process. Each step adds 1 to the weight, and the loss is minus the weight."""

    def __init__(self, link: str, home: Path) -> None:
        self.model = nn.Linear(1, 1, bias=False)
        self.swarm = Swarm(link, self.model, loss=lambda: -self.weight, home=home, options=[LISTEN])

    @property
    def weight(self) -> float:
        return self.model.weight.item()

    def train_until(self, condition: Callable[[], object]) -> None:
        def check_or_step() -> bool:
            if condition():
                return True
            self.model.weight.data += 1
            self.swarm.step(1, loss=-self.weight)
            return False

        eventually_blocking(check_or_step)


def peer_processes(script: int | None = None) -> list[psutil.Process]:
    """The peer of a script, and its p2pd."""
    (peer,) = [child for child in psutil.Process(script).children() if any("--script=" in a for a in child.cmdline())]
    assert peer.children()
    return [peer, *peer.children(recursive=True)]


def wait_until_gone(processes: list[psutil.Process]) -> None:
    eventually_blocking(lambda: all(map(has_ended, processes)))


def invited(run: RealRun, name: str) -> str:
    return run.command("invite", f"--for={name}").split('"')[1]


def has_checkpoint(home: Path) -> bool:
    return any(home.glob("runs/*/checkpoints/*"))


@pytest.mark.slow
def test_a_script_obeys_a_rollback_and_a_pause(run: RealRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    link = invited(run, "alice")
    folder = Home.at(run.home).run(InvitationLink.decode(link).run)
    script = Script(link, tmp_path)
    with script.swarm:
        script.train_until(lambda: len(read_approved(folder)) >= 2)
        assert "alice" in run.command("checkpoints")
        status_until(run.bootstrap, lambda status: any((peer["train_loss"] or 0) < 0 for peer in status["peers"]))

        before = script.weight
        run.command("rollback")
        script.train_until(lambda: script.weight < before)

        def resume(record: logging.LogRecord) -> bool:
            if "paused" in record.getMessage().lower():
                weights_in_pause.append(script.weight)
                done("resume", f"--home={tmp_path}")
            return True

        weights_in_pause: list[float] = []
        monkeypatch.setattr(logging.getLogger("llm_node"), "filters", [resume])
        done("pause", f"--home={tmp_path}")
        script.train_until(lambda: weights_in_pause)
        assert script.weight == weights_in_pause[0]  # one call of `step` has lasted for the whole pause


@pytest.mark.very_slow  # the peer asks why it is alone only when the records of the others have expired
def test_a_script_fails_when_its_invitation_is_revoked(run: RealRun, tmp_path: Path) -> None:
    script = Script(invited(run, "mallory"), tmp_path)
    with script.swarm:
        processes = peer_processes()
        run.command("revoke", "mallory")
        with pytest.raises(SwarmError, match="revoked"):
            script.train_until(lambda: False)
    assert not script.swarm.has_ended
    wait_until_gone(processes)


@pytest.mark.slow
async def test_an_exception_inside_a_running_event_loop_saves_a_checkpoint_and_ends_the_peer(
    run: RealRun, tmp_path: Path
) -> None:
    script = Script(run.bootstrap.link, tmp_path)
    processes = []

    def fail() -> None:
        with script.swarm:
            processes.extend(peer_processes())
            raise KeyError

    with pytest.raises(KeyError):
        fail()
    assert not processes[0].is_running()
    assert has_checkpoint(tmp_path)
    await asyncio.to_thread(wait_until_gone, processes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "extra"),
    [
        (signal.SIGKILL, "fork"),
        pytest.param(signal.SIGKILL, "", marks=pytest.mark.very_slow),
        (signal.SIGINT, "hivemind"),
    ],
)
@pytest.mark.expects_warning("checkpoint_failed: the script has ended", "is multi-threaded, use of fork")
def test_a_signal_to_the_script_leaves_no_process_behind(run: RealRun, tmp_path: Path, number: int, extra: str) -> None:
    script = run.script("-c", SCRIPT, run.bootstrap.link, tmp_path, extra)
    assert script.stdout is not None
    assert "joined\n" in script.stdout
    processes = peer_processes(script.pid)
    own = [child for child in psutil.Process(script.pid).children(recursive=True) if child not in processes]
    script.send_signal(number)
    wait_until_gone(processes)
    for process in own:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    assert script.wait() == -number
    assert number == signal.SIGKILL or has_checkpoint(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, pytest.param(signal.SIGKILL, marks=pytest.mark.very_slow)])
def test_a_signal_to_the_peer_is_not_mistaken_for_the_end_of_the_run(run: RealRun, tmp_path: Path, number: int) -> None:
    script = Script(run.bootstrap.link, tmp_path)
    with script.swarm:
        processes = peer_processes()
        processes[0].send_signal(number)
        with pytest.raises(SwarmError, match="stopped by a signal"):
            script.train_until(lambda: False)
    wait_until_gone(processes)


@pytest.mark.slow
def test_llm_node_join_names_the_python_api(run: RealRun, tmp_path: Path) -> None:
    errors = tmp_path / "errors"
    arguments = "join", f"--peer={run.bootstrap.link}", LISTEN, f"--home={tmp_path}"
    process = Fork(arguments, temporary=run.temporary, errors=errors)
    with process.stdout:
        assert process.wait() == 1
    (line,) = errors.read_text().splitlines()
    assert "take part with llm_node.Swarm" in line


@pytest.mark.very_slow
def test_ctrl_c_during_joining_leaves_no_process_behind(run: RealRun, tmp_path: Path) -> None:
    script = run.script("-c", SCRIPT, run.bootstrap.link, tmp_path)
    parent = psutil.Process(script.pid)
    processes = eventually_blocking(lambda: found if len(found := parent.children(recursive=True)) >= 2 else None)
    script.send_signal(signal.SIGINT)
    assert "KeyboardInterrupt" in script.communicate()[0]
    wait_until_gone(processes)


@pytest.mark.very_slow
def test_a_script_that_stalls_for_several_rounds_is_warned_and_catches_up(
    run: RealRun, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    script = Script(run.bootstrap.link, tmp_path)
    with script.swarm as swarm:
        first = swarm.round
        for _ in range(2):
            time.sleep(3.0)  # a step of three rounds
            swarm.step(1)
        script.train_until(lambda: swarm.round >= first + 7 and "has not called Swarm.step" in caplog.text)


@pytest.mark.very_slow
def test_a_script_that_joins_the_run_of_a_language_model_gets_one_line(tmp_path: Path) -> None:
    with RealSwarm(tmp_path) as language, pytest.raises(SwarmError, match=r"^my-run trains a language model.*join.*$"):
        Script(language.bootstrap().link, tmp_path / "script").swarm.__enter__()
