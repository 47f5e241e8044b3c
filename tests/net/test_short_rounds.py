"""The shortest rounds, between real processes with latency. `pytest -s` shows the figures of docs/reference/benchmarks.md."""

import statistics
import sys
from collections import Counter
from pathlib import Path

import pytest

from node.computing import compute
from protocol.run.manifest_file import manifest_from_toml
from tests.net.namespaces import Namespaces, obstacle
from tests.net.process import has_averaged, main_with_pauses
from tests.net.swarm import RUN_SETTINGS, RealSwarm

NUM_PEERS = 4
NUM_ROUNDS = 40
LATENCY_S = 0.1
"""In each direction."""

pytestmark = [pytest.mark.net, pytest.mark.very_slow]


def main_at_normal_priority() -> None:
    """On a busy machine, a step at low priority would take seconds instead of milliseconds."""
    compute.NICENESS = 0
    main_with_pauses()


def test_distant_peers_average_in_most_of_the_rounds_that_the_run_has_chosen(tmp_path: Path) -> None:
    if reason := obstacle(with_latency=True):
        pytest.skip(reason)
    settings = {key: value for key, value in RUN_SETTINGS.items() if not key.startswith("sync.")}
    latency_s = [[LATENCY_S * (a != b) for a in range(NUM_PEERS)] for b in range(NUM_PEERS)]
    with Namespaces([20_000_000] * NUM_PEERS, latency_s=latency_s) as network, RealSwarm(tmp_path, settings) as swarm:
        assert manifest_from_toml((tmp_path / "run.toml").read_text()).sync.first_round_s == 5.0
        listen = [f"--listen=/ip4/{host}/tcp/0" for host in network.hosts]
        programs = [network.program(index, main_at_normal_priority) for index in range(NUM_PEERS)]
        link = swarm.start("bootstrap", "bootstrap", str(tmp_path / "run.toml"), listen[0], program=programs[0]).link
        peers = [
            swarm.start(f"peer-{index}", "join", f"--peer={link}", listen[index], "--threads=1", program=program)
            for index, program in enumerate(programs)
        ]
        first = 1 + max(peer.wait_for_averaging()["round"] for peer in peers)
        for peer in peers:
            while peer.wait_for("exchange", since=peer.mark())["round"] < first + NUM_ROUNDS:
                pass
    exchanges = [
        (peer.name, event)
        for peer in peers
        for event in peer.events
        if event["event"] == "exchange" and first <= event["round"] < first + NUM_ROUNDS
    ]
    outcomes = dict(Counter(event["outcome"] for _, event in exchanges))
    median_s = statistics.median(event["seconds"] for _, event in exchanges if has_averaged(event))
    num_with_partner = len({(name, event["round"]) for name, event in exchanges if has_averaged(event)})
    sys.stdout.write(f"{outcomes}, median {median_s:.2f} s, {num_with_partner} rounds with a partner\n")
    assert num_with_partner >= 0.8 * NUM_PEERS * NUM_ROUNDS
