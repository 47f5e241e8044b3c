"""Commands with a live swarm: `llm-node status`, and mistakes of users with addresses, ports and keys.

After a mistake, the program prints one line on standard error and exits with 1. tests/llm_node/cli/test_main.py has the
mistakes that need no other process.
"""

import json
import socket
from pathlib import Path

import pytest

from protocol.identity import Identity
from tests.net.swarm import LISTEN, RealSwarm, peer_in, status_until
from tests.protocol.nodes import free_port

pytestmark = pytest.mark.net

STRANGER = Identity.generate(b"\7" * 32).peer_id
"""The id of a peer that does not exist."""
STATUS = ("status", "--timeout=300")
"""A busy machine can miss the usual time limit."""


FORBIDDEN = {"torch", "numpy", "tokenizers", "safetensors", "averaging", "kernels"}
"""Packages that would make `llm-node status` slow."""


@pytest.mark.slow
def test_a_bootstrap_node_can_be_asked_for_the_status_without_importing_slow_packages(swarm: RealSwarm) -> None:
    bootstrap, trainers = swarm.bootstrap(), swarm.trainers(2)
    # Records with the first exchanges reach all peers only after a few seconds.
    status_until(bootstrap, lambda d: d["swarm"]["training"] >= 2 and d["swarm"]["exchanges_ok"] >= 2)
    done = swarm.command(*STATUS, f"--home={bootstrap.home}", "--json", python=["-X", "importtime"])
    assert done.returncode == 0, done.stderr[-1000:]
    document = json.loads(done.stdout)
    assert document["run"]["name"] == "my-run"
    assert document["swarm"]["training"] >= 2
    assert document["swarm"]["exchanges_ok"] >= 2
    for node in trainers:
        shown = peer_in(document, node.peer_id)
        assert shown is not None
        assert (shown["name"], shown["state"]) == (node.name, "training")
    lines = done.stderr.splitlines()
    assert [line for line in lines if not line.startswith("import time:")] == []
    names = {line.rsplit("|", 1)[1].strip().split(".")[0] for line in lines}
    assert "hivemind" in names
    assert not names & FORBIDDEN


@pytest.mark.slow
def test_the_status_table_of_a_trainer_names_the_peers(swarm: RealSwarm) -> None:
    asked, other = swarm.trainers(2)[:2]
    status_until(asked, lambda d: peer_in(d, other.peer_id) is not None)
    done = swarm.command(*STATUS, f"--home={asked.home}")
    assert (done.returncode, done.stderr) == (0, "")
    for trainer in (asked, other):
        assert trainer.name in done.stdout


def refusal(swarm: RealSwarm, *arguments: str) -> str:
    """Run a command that must fail, and return its one line."""
    done = swarm.command(*arguments)
    assert done.returncode == 1, (done.stdout, done.stderr)
    lines = done.stderr.splitlines()
    assert len(lines) == 1, done.stderr
    assert lines[0].startswith("llm-node: ")
    return lines[0]


def test_an_address_without_a_peer_is_named(swarm: RealSwarm, tmp_path: Path) -> None:
    address = f"/ip4/127.0.0.1/tcp/{free_port()}/p2p/{STRANGER}"
    line = refusal(swarm, "join", f"--peer={address}", LISTEN, f"--home={tmp_path}")
    assert address in line
    assert "check the address" in line


@pytest.mark.slow
def test_an_address_at_which_another_peer_answers_is_refused(swarm: RealSwarm, tmp_path: Path) -> None:
    node = swarm.bootstrap()
    address = f"{node.address.rsplit('/', 1)[0]}/{STRANGER}"
    assert address in refusal(swarm, "join", f"--peer={address}", LISTEN, f"--home={tmp_path}")


@pytest.mark.slow
def test_an_address_without_an_invitation_is_refused(swarm: RealSwarm, tmp_path: Path) -> None:
    line = refusal(swarm, "join", f"--peer={swarm.bootstrap().address}", LISTEN, f"--home={tmp_path}")
    assert "this run needs an invitation" in line


@pytest.mark.slow
def test_the_status_needs_an_invitation_link(swarm: RealSwarm, tmp_path: Path) -> None:
    node = swarm.bootstrap()
    line = refusal(swarm, *STATUS, f"--peer={node.address}", f"--home={tmp_path}")
    assert "this run needs an invitation; only members" in line
    assert "my-run" in swarm.command(*STATUS, f"--peer={node.link}", f"--home={tmp_path}").stdout


@pytest.mark.slow
def test_a_port_in_use_is_named(swarm: RealSwarm, tmp_path: Path) -> None:
    node = swarm.bootstrap()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        listen = f"--listen=/ip4/127.0.0.1/tcp/{port}"
        line = refusal(swarm, "join", f"--peer={node.link}", listen, f"--home={tmp_path}")
        assert f"port {port}" in line
        http = f"--http=127.0.0.1:{port}"
        line = refusal(swarm, "join", f"--peer={node.link}", LISTEN, http, f"--home={tmp_path}")
        assert port in line


@pytest.mark.slow
def test_an_identity_that_another_process_uses_is_refused(swarm: RealSwarm) -> None:
    bootstrap = swarm.bootstrap()
    trainer = swarm.trainers(1)[0]
    line = refusal(swarm, "join", f"--peer={bootstrap.link}", LISTEN, f"--home={trainer.home}")
    assert "another process uses the identity" in line
    line = refusal(swarm, "bootstrap", str(swarm.folder / "run.toml"), LISTEN, f"--home={bootstrap.home}")
    assert "another process uses the identity" in line
    trainer.wait_for("exchange", since=trainer.mark())
    assert trainer.is_alive
    assert bootstrap.is_alive
