"""Processes end in an orderly way when they get a signal, or when their terminal is closed."""

import asyncio
import functools
import json
import os
import signal
import sys
from pathlib import Path
from unittest.mock import patch

import psutil
import pytest

from llm_node.cli.whole_run.child_nodes import ChildNode, ending_all_children
from node.peer.hand_over import NewestSnapshot
from protocol.errors import UserError
from tests.net.process import Fork, has_ended, main_with_pauses
from tests.net.swarm import LISTEN, RealSwarm, peer_in, status_until
from tests.waiting import eventually_blocking

pytestmark = [pytest.mark.net, pytest.mark.slow]


def main_without_weights() -> None:
    """`llm-node` that waits for its weights forever, so that a late signal still comes before the first step."""
    with patch("node.checkpoints.joining.Joining.start", new=lambda *_, **__: asyncio.Event().wait()):
        main_with_pauses()


def test_sigterm_before_the_first_step_ends_a_peer_without_a_traceback(swarm: RealSwarm) -> None:
    first = swarm.trainers(1)[0]
    hasty = swarm.join("hasty", *swarm.through(first), program=main_without_weights)
    assert hasty.address
    daemons = hasty.children()
    hasty.process.send_signal(signal.SIGTERM)
    assert hasty.process.wait() == 130
    assert "Traceback" not in hasty.errors
    psutil.wait_procs(daemons)


def main_with_endless_hand_over() -> None:
    with patch.object(NewestSnapshot, "are_shared", return_value=False):
        main_with_pauses()


def test_a_second_ctrl_c_skips_the_hand_over_but_not_the_checkpoint(swarm: RealSwarm) -> None:
    peer = swarm.join("impatient", *swarm.through(swarm.trainers(1)[0]), program=main_with_endless_hand_over)
    peer.wait_for("step")
    mark = peer.mark()
    peer.process.send_signal(signal.SIGINT)
    peer.wait_for("leaving")
    peer.process.send_signal(signal.SIGINT)
    peer.wait_for("checkpoint_saved", since=mark)
    assert "you skipped" in peer.wait_for("summary")["hand_over_problem"]
    assert peer.process.wait() == 0


def main_in_terminal(terminal: str) -> None:
    """`llm-node` in a new session with this terminal."""
    signal.signal(signal.SIGHUP, signal.SIG_DFL)  # it is ignored if the tests run under `nohup`
    os.setsid()
    os.login_tty(os.open(terminal, os.O_RDWR))
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    main_with_pauses()


def close_terminal(swarm: RealSwarm, *arguments: str, after: bytes) -> int:
    """Run a command in a new terminal, and close the terminal as soon as it shows `after`.

    Returns:
        The command's exit code.
    """
    terminal, inside = os.openpty()
    program = functools.partial(main_in_terminal, os.ttyname(inside))
    process = Fork(arguments, temporary=swarm.temporary, errors=swarm.folder / "terminal.err", program=program)
    process.stdout.close()
    shown = b""
    while after not in shown:
        shown += os.read(terminal, 4096)
    os.close(terminal)
    os.close(inside)
    return process.wait()


def test_a_peer_whose_terminal_is_closed_saves_its_state_and_announces_that_it_leaves(swarm: RealSwarm) -> None:
    first = swarm.trainers(1)[0]
    home = swarm.folder / "in-a-terminal"
    options = (*swarm.through(first), LISTEN, "--threads=1", f"--home={home}")
    assert close_terminal(swarm, "join", *options, after=b"Training from round") == 0
    (log,) = home.glob("runs/*/events.jsonl")
    events = [json.loads(line) for line in log.read_text().splitlines()]
    assert "checkpoint_saved" in [event["event"] for event in events]
    (peer_id,) = [event["addresses"][0].rsplit("/", 1)[1] for event in events if event["event"] == "listening"]
    status_until(first, lambda d: (peer_in(d, peer_id) or {}).get("state") == "leaving")


def test_a_bootstrap_node_whose_terminal_is_closed_exits_without_an_error(swarm: RealSwarm) -> None:
    swarm.kill_bootstrap()
    options = (str(swarm.folder / "run.toml"), LISTEN, f"--home={swarm.folder / 'bootstrap'}")
    assert close_terminal(swarm, "bootstrap", *options, after=b"is published") == 0


def main_under_nohup() -> None:
    """`llm-node` as `nohup` starts it."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    main_with_pauses()


def test_a_node_started_with_nohup_keeps_running_when_the_terminal_is_closed(swarm: RealSwarm) -> None:
    trainer = swarm.trainers(1)[0]
    swarm.kill_bootstrap()
    options = (str(swarm.folder / "run.toml"), LISTEN, f"--peer={trainer.address}")
    node = swarm.start("bootstrap", "bootstrap", *options, program=main_under_nohup)
    node.wait_for("swarm")
    mark = node.mark()
    node.process.send_signal(signal.SIGHUP)
    node.wait_for("swarm", since=mark, count=3)  # these events come regularly
    assert node.is_alive
    node.kill()


def with_sleeping_child() -> None:
    """Start a child as `train` and `demo` do, and wait for it. A real node would start slowly."""
    stub = ["/bin/sh", "-c", """echo '{"t": 0, "event": "connecting", "level": "info", "text": ""}'; exec sleep 1000"""]
    with patch("llm_node.cli.whole_run.child_nodes.command_line", return_value=stub), ending_all_children():
        child = ChildNode(["join"])
        child.wait_for("connecting")
        os.write(1, b"started\n")
        child.wait_for("serving")


@pytest.mark.parametrize("number", [signal.SIGTERM, *[signal.SIGKILL] * (sys.platform == "linux")])
def test_child_nodes_end_with_their_command(swarm: RealSwarm, number: int) -> None:
    with swarm.running(program=with_sleeping_child) as command:
        command.stdout.readline()
        (child,) = psutil.Process(command.pid).children()
        command.send_signal(number)
        assert command.wait() != 0
    assert number == signal.SIGKILL or has_ended(child), "after other signals, the command waits for its children"
    eventually_blocking(lambda: has_ended(child))


def test_a_child_shares_the_cpu_equally_with_its_command_but_gets_no_ctrl_c(swarm: RealSwarm) -> None:
    """Linux gives each session its own share. On a busy machine, the demo's first peer then learned almost nothing."""
    with swarm.running(program=with_sleeping_child) as command:
        command.stdout.readline()
        (child,) = psutil.Process(command.pid).children()
        assert os.getsid(child.pid) == os.getsid(command.pid)
        assert os.getpgid(child.pid) != os.getpgid(command.pid)
        command.send_signal(signal.SIGTERM)
        command.wait()


def interrupted_at_a_start() -> None:
    """Ctrl-C arrives when the child has started, but the command has not noted it yet."""

    def interrupt(**_: object) -> None:
        os.write(1, b"%d\n" % psutil.Process().children()[0].pid)
        raise KeyboardInterrupt

    with patch("threading.Thread", interrupt):
        with_sleeping_child()


@pytest.mark.expects_warning("ResourceWarning: (subprocess|unclosed file)")  # the signal interrupts `Popen`
def test_a_child_that_is_just_starting_ends_with_its_command(swarm: RealSwarm) -> None:
    assert not psutil.pid_exists(int(swarm.command("demo", program=interrupted_at_a_start).stdout))


def test_the_error_of_a_child_is_passed_on(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="llm-node bootstrap failed: name either the manifest"):
        ChildNode(["bootstrap", LISTEN, f"--home={tmp_path}"]).wait_for("serving")


def test_a_bootstrap_node_stopped_with_ctrl_c_ends_without_errors_or_child_processes(swarm: RealSwarm) -> None:
    bootstrap = swarm.bootstrap()
    daemons = bootstrap.children()
    bootstrap.interrupt()
    assert bootstrap.process.returncode == 0
    assert bootstrap.errors == ""
    assert not any(process.is_running() for process in daemons)
