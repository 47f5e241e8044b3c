"""Clusters as real peers: two ranks that torchrun starts on two simulated machines, and two that a plain `join` starts."""

import contextlib
import functools
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import psutil
import pytest

from tests.net.namespaces import Namespaces, obstacle
from tests.net.process import NodeProcess, main_with_pauses
from tests.net.swarm import LISTEN, RUN_SETTINGS, RealSwarm
from tests.node.runs import with_settings

pytestmark = [pytest.mark.net, pytest.mark.very_slow]

SETTINGS = with_settings(RUN_SETTINGS, sync__round_s=4.0, inner__optimizer="muon")


def exec_torchrun(number: int, address: str) -> None:
    """Run this process's `llm-node` command through torchrun, as one of two machines."""
    place = ["--nnodes=2", "--nproc-per-node=1", f"--node-rank={number}", f"--master-addr={address}"]
    command = [sys.executable, "-m", "torch.distributed.run", *place, "-m", "llm_node", *sys.argv[1:]]
    os.execve(sys.executable, command, os.environ | {"GLOO_SOCKET_IFNAME": "line"})


@contextlib.contextmanager
def two_machines(swarm: RealSwarm, line: Namespaces, *options: str) -> Iterator[list[NodeProcess]]:
    """torchrun on the hosts 0 and 1. Its processes outlive it if it is killed, so they are killed here."""
    launchers = [
        swarm.start(
            name,
            "join",
            *options,
            f"--listen=/ip4/{line.hosts[0]}/tcp/0",
            "--duty=30",
            program=line.program(number, functools.partial(exec_torchrun, number, line.hosts[0])),
        )
        for number, name in enumerate(("cluster", "second"))
    ]
    try:
        yield launchers
    finally:
        for launcher in launchers:
            with contextlib.suppress(psutil.NoSuchProcess):
                for process in launcher.children():
                    process.kill()


def own_lines(node: NodeProcess) -> list[str]:
    """What the ranks have written to standard error. After a failure, torchrun adds a report of its own."""
    return [line for line in node.errors.splitlines() if line.startswith(("llm-node", "[rank"))]


@pytest.mark.expects_warning("p2pd has ended", "another rank of this peer has ended")  # the test ends both
def test_two_machines_are_one_peer_that_averages_leaves_continues_and_fails(tmp_path: Path) -> None:
    if reason := obstacle():
        pytest.skip(reason)
    with Namespaces((1_000_000_000,) * 3) as line, RealSwarm(tmp_path, SETTINGS) as swarm:
        listen, program = f"--listen=/ip4/{line.hosts[2]}/tcp/0", line.program(2, main_with_pauses)
        bootstrap = swarm.start("bootstrap", "bootstrap", str(tmp_path / "run.toml"), listen, program=program)
        via = f"--peer={bootstrap.link}"
        ordinary = swarm.start("ordinary", "join", via, listen, "--no-compile", program=program)
        with two_machines(swarm, line, via) as (first, second):
            assert first.wait_for("training")["device"] == "2 × cpu"
            first.wait_for_averaging(2)
            ordinary.wait_for_averaging(2)
            mark = first.mark()
            for launcher in (first, second):  # Slurm signals all processes
                for process in (launcher.process, *launcher.children()):
                    process.send_signal(signal.SIGTERM)
            assert first.wait_for("summary")["tokens"]
            first.wait_for("checkpoint_saved", since=mark)
            for launcher in (first, second):
                launcher.process.wait()
                assert not own_lines(launcher)
            assert not second.events
            assert not second.home.exists()
        with two_machines(swarm, line, via) as (first, second):
            first.wait_for_averaging()
            (rank,) = second.children()
            rank.kill()
            assert first.process.wait() == 1
            (error,) = own_lines(first)
            assert error.startswith("llm-node: another rank of this peer has ended")
        ordinary.wait_for("exchange", since=ordinary.mark())


def main_with_two_ranks() -> None:
    """`llm-node` on a machine with two GPUs, for which the CPU stands in."""
    with (
        mock.patch("node.choose_devices._gpus", return_value=[0, 1]),
        mock.patch("node.join.choose_devices", lambda manifest, options: options),
    ):
        main_with_pauses()


def test_a_plain_join_starts_ranks_that_pause_and_leave_with_it(tmp_path: Path) -> None:
    with RealSwarm(tmp_path, SETTINGS) as swarm:
        via = f"--peer={swarm.bootstrap().link}"
        peer = swarm.start("peer", "join", via, LISTEN, "--device=cpu", program=main_with_two_ranks)
        assert peer.wait_for("training")["device"] == "2 × cpu"
        peer.wait_for("exchange")
        swarm.command("pause", f"--home={peer.home}")
        peer.wait_for("paused")
        mark = peer.mark()
        swarm.command("resume", f"--home={peer.home}")
        assert peer.wait_for("resumed", since=mark)["tokens"]
        peer.wait_for("step", since=mark)
        children, mark = peer.children(), peer.mark()
        peer.interrupt()
        peer.wait_for("checkpoint_saved", since=mark)
        assert (peer.process.returncode, peer.errors) == (0, "")
        psutil.wait_procs(children)
