"""Two simulated machines that are connected by connections of 2 Mbit/s (tests/net/namespaces.py)."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from protocol.run.manifest_file import manifest_from_toml
from tests.net.namespaces import Namespaces, obstacle
from tests.net.process import NodeProcess, main_with_pauses
from tests.net.swarm import RUN_SETTINGS, RealSwarm
from tests.node.runs import with_settings

RATE_BITS_PER_S = 2_000_000

pytestmark = pytest.mark.net


SERVER = """
import socket
with socket.create_server(("0.0.0.0", 5000)) as server:
    print("ready", flush=True)
    connection, _ = server.accept()
    print(connection.recv(100_000, socket.MSG_WAITALL) == bytes(i % 251 for i in range(100_000)))
"""
CLIENT = """
import socket, sys
with socket.create_connection((sys.argv[1], 5000)) as connection:
    connection.sendall(bytes(i % 251 for i in range(100_000)))
"""


def test_data_arrives_unchanged_over_a_connection_with_latency() -> None:
    if reason := obstacle(with_latency=True):
        pytest.skip(reason)
    with Namespaces((RATE_BITS_PER_S,) * 2, latency_s=((0.0, 0.15), (0.15, 0.0))) as network:
        server = subprocess.Popen([*network.inside(0), sys.executable, "-c", SERVER], stdout=subprocess.PIPE, text=True)
        assert server.stdout is not None
        assert server.stdout.readline() == "ready\n"
        subprocess.run([*network.inside(1), sys.executable, "-c", CLIENT, network.hosts[0]], check=True)
        received, _ = server.communicate()
    assert received == "True\n"


@pytest.fixture
def network() -> Iterator[Namespaces]:
    if reason := obstacle():
        pytest.skip(reason)
    with Namespaces((RATE_BITS_PER_S, RATE_BITS_PER_S)) as network:
        yield network


@pytest.fixture
def pair(network: Namespaces, tmp_path: Path) -> Iterator[tuple[NodeProcess, NodeProcess]]:
    """A trainer on each machine, and the bootstrap node on the first."""
    settings = with_settings(RUN_SETTINGS, sync__round_s=4.0)
    with RealSwarm(tmp_path, settings) as swarm:
        listen = [f"--listen=/ip4/{host}/tcp/0" for host in network.hosts]
        programs = [network.program(index, main_with_pauses) for index in range(2)]
        manifest = str(tmp_path / "run.toml")
        bootstrap = swarm.start("bootstrap", "bootstrap", manifest, listen[0], program=programs[0])
        via = f"--peer={bootstrap.link}"
        near, far = (
            swarm.start(name, "join", via, listen[index], "--threads=1", program=programs[index])
            for index, name in enumerate(("near", "far"))
        )
        yield near, far


@pytest.mark.slow
def test_two_machines_train_and_average_over_a_slow_connection(
    network: Namespaces, pair: tuple[NodeProcess, NodeProcess], tmp_path: Path
) -> None:
    num_averages = 2
    for node in pair:
        node.wait_for_averaging(num_averages)
    near, far = pair
    partners = [event["partner"] for event in near.events if event["event"] == "exchange" and event["partner"]]
    assert set(partners) == {far.peer_id}
    assert far.address.startswith(f"/ip4/{network.hosts[1]}/tcp/")
    first = far.wait_for("heldout_loss")
    far.wait_for("heldout_loss", lambda event: event["loss"] < first["loss"] - 0.3)
    num_parameters = manifest_from_toml((tmp_path / "run.toml").read_text()).model.num_parameters
    for index in range(2):
        assert network.sent_bytes(index) > num_averages * num_parameters / 2, "each exchange sends 4 bits per weight"


@pytest.mark.very_slow
def test_peers_keep_training_while_disconnected_and_average_again_afterwards(
    network: Namespaces, pair: tuple[NodeProcess, NodeProcess]
) -> None:
    for node in pair:
        node.wait_for_averaging()
    network.set_up(1, False)
    marks = [(node, node.mark()) for node in pair]
    for node, mark in marks:
        node.wait_for("exchange", lambda event: event["outcome"] in ("alone", "timeout", "lost"), since=mark, count=3)
        assert any(event["event"] == "step" for event in node.events[mark:]), "it trains while disconnected"
    network.set_up(1, True)
    marks = [(node, node.mark()) for node in pair]
    for node, mark in marks:
        assert node.wait_for_averaging(since=mark)["partner"] in {other.peer_id for other in pair if other is not node}
