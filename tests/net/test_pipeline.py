"""Pipelines of real processes over libp2p: a whole run, peers that fail in the middle of a pass, and a lost stage."""

import contextlib
import functools
import itertools
import math
import re
import shlex
import signal
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch

from model.formats.weights import decode_weights
from model.training.initial_model import initial_model
from node.storage.home import Home, load_run
from protocol.identity import Identity
from protocol.libp2p.process import DaemonConfig
from protocol.libp2p.transport import Libp2pTransport
from tests import ROOT
from tests.events import check_names
from tests.net.faulty import faulty_main, give_order
from tests.net.process import AT_NORMAL_PRIORITY, Event, NodeProcess, environment
from tests.net.swarm import LISTEN, RealSwarm
from tests.node.pipeline.stages import Pipeline, whole_gradients
from tests.node.runs import TINY
from tests.waiting import eventually_blocking

pytestmark = pytest.mark.net

MICROBATCHES, SEQUENCES, SEQUENCE_TOKENS = 3, 2, 64
SETTINGS: dict[str, Any] = TINY | {
    "model.num_layers": 6,
    "inner.sequence_tokens": SEQUENCE_TOKENS,
    "inner.lr": 0.003,
    "pipeline.stages": 3,
    "pipeline.skip_ratio": 0.0,
    "pipeline.microbatches": MICROBATCHES,
    "pipeline.microbatch_sequences": SEQUENCES,
    "sync.planned_round_s": 20.0,
    "sync.total_s": 0,
    "sync.snapshot_interval_s": 20.0,
}
"""Rounds are long, since peers count as failed if they do not answer within half of a round."""


@pytest.mark.slow
async def test_a_pipeline_over_libp2p_computes_the_gradients_of_the_unsplit_model(tmp_path: Path) -> None:
    transports: list[Libp2pTransport] = []
    async with contextlib.AsyncExitStack() as stack:
        for number in range(3):
            (folder := tmp_path / str(number)).mkdir()
            transport = Libp2pTransport(
                identity=Identity.load_or_create(folder / "key"),
                config=DaemonConfig(
                    listen=["/ip4/127.0.0.1/tcp/0"],
                    initial_peers=await transports[0].addresses() if transports else [],
                ),
                validator=None,
            )
            transports.append(await stack.enter_async_context(transport))
        for one, other in itertools.permutations(transports, 2):
            await one.learn(other.peer_id, await other.addresses())
        pipeline = Pipeline(3, transports=transports, hop_timeout_s=30.0)
        losses = await pipeline.train(*[pipeline.path(0, 1, 2)] * 4)
        expected_loss, expected = whole_gradients(4)
        assert sum(losses) / 4 == pytest.approx(expected_loss, abs=1e-5)
        found = pipeline.gradients()
        assert max(float((found[name] - expected[name]).abs().max()) for name in expected) < 1e-5


@pytest.mark.slow
def test_the_commands_of_the_tutorial_train_a_model_that_fits_on_none_of_the_machines(tmp_path: Path) -> None:
    block = (ROOT / "docs/guides/pipeline.md").read_text().split("```sh\n")[1].split("```")[0]
    train, *joins = (shlex.split(line, comments=True)[1:] for line in block.splitlines())
    (tmp_path / "docs").symlink_to(ROOT / "docs")
    with tempfile.TemporaryDirectory() as temporary, contextlib.ExitStack() as stack:
        variables = environment(Path(temporary)) | {"LLM_NODE_HOME": str(tmp_path / "home"), "PYTHONPATH": str(ROOT)}

        def start(*arguments: str) -> subprocess.Popen[str]:
            line = [sys.executable, "-c", AT_NORMAL_PRIORITY, *arguments]
            process = subprocess.Popen(
                line, cwd=tmp_path, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            )
            stack.enter_context(process)
            stack.callback(process.terminate)
            return process

        def read_until(text: str) -> str:
            assert organiser.stdout is not None
            lines = []
            for line in organiser.stdout:
                if text in line:
                    return str(line)
                lines.append(line)
            raise AssertionError("".join(lines))

        offline = LISTEN, "--no-port-mapping"
        organiser = start(*train, *offline, "--http=127.0.0.1:0")
        link = read_until("llm-node join --peer").split("--peer ")[1].split()[0]
        read_until("The swarm lacks")
        friends = [start(*(word.replace("LINK", link) for word in join), *offline) for join in joins]
        before, after = map(float, re.findall(r"\d+\.\d+", read_until(" before, ")))
        for process in (organiser, *friends):
            output, _ = process.communicate()
            assert process.returncode == 0, output
            assert process is organiser or "This machine holds stage" in output
        assert "use the home of the bootstrap node" in start("export", "nothing", "--home=friend-1").communicate()[0]
    assert after < before - 1.0
    manifest, _ = load_run(Home(tmp_path / "home"), None)
    initial = dict(initial_model(manifest, None, None).named_parameters())
    shapes = {name: tuple(parameter.shape) for name, parameter in initial.items()}
    trained = decode_weights((tmp_path / "docs-model/model.safetensors").read_bytes(), shapes)
    assert not any(torch.equal(trained[name], initial[name]) for name in initial)


# ---- peers that fail


@pytest.fixture
def swarm(tmp_path: Path) -> Iterator[RealSwarm]:
    with RealSwarm(tmp_path, SETTINGS) as swarm:
        yield swarm


def start_peers(swarm: RealSwarm, *num_peers: int) -> dict[int, list[NodeProcess]]:
    """Start this many peers at each stage and wait until all train. Each can be told to fail (tests/net/faulty.py)."""
    options = (f"--peer={swarm.bootstrap().link}", "--threads=1", "--http=127.0.0.1:0", LISTEN)
    peers: dict[int, list[NodeProcess]] = {stage: [] for stage in range(len(num_peers))}
    for stage, number in ((stage, number) for stage, count in enumerate(num_peers) for number in range(count)):
        name = f"stage-{stage}-{number}"
        faulty = functools.partial(faulty_main, swarm.folder / f"stage-{stage}.orders", stage)
        peers[stage].append(swarm.start(name, "join", *options, program=faulty))
    wait_for_iterations([*itertools.chain(*peers.values())])
    return peers


def wait_for_iterations(peers: list[NodeProcess]) -> None:
    """Wait until each peer has finished three more iterations without a lost microbatch."""
    for peer in peers:
        peer.wait_for("training")
    for peer, mark in [(peer, peer.mark()) for peer in peers]:
        peer.wait_for("iteration", lambda event: event["complete"] and not event["lost"], since=mark, count=3)


def show_plan(swarm: RealSwarm) -> subprocess.CompletedProcess[str]:
    """Run `llm-node plan --peer` with a longer time limit, because a busy machine can miss the usual one."""
    code = (
        "from llm_node.status_client.fetch import fetch_status; fetch_status.__kwdefaults__['timeout_s'] = 300.0; "
        "from llm_node.__main__ import main; main()"
    )
    line = [sys.executable, "-c", code, "plan", f"--peer={swarm.bootstrap().link}"]
    return subprocess.run(line, cwd=ROOT, env=environment(swarm.temporary), capture_output=True, text=True)


def has_failed(peer: NodeProcess) -> bool:
    """Whether the peer was killed or suspended."""
    try:
        return psutil.Process(peer.process.pid).status() in (psutil.STATUS_STOPPED, psutil.STATUS_ZOMBIE)
    except psutil.NoSuchProcess:
        return True


def events(peer: NodeProcess, name: str) -> list[Event]:
    check_names(name)
    return [event for event in list(peer.events) if event["event"] == name]


def has_failed_hop_to(victim: NodeProcess, *, sender: NodeProcess) -> bool:
    """A machine that is lost before the hop's timeout has no name any more. Then it must be the only lost one."""
    lost = {event["text"] for event in events(sender, "machine_lost")}
    names = [victim.name, *["by peer …"] * (lost == {f"Lost contact with {victim.name}"})]
    return any(name in failed["text"] for failed in events(sender, "hop_failed") for name in names)


def check(peers: list[NodeProcess], stages: list[int]) -> None:
    """Check what must hold after any failure: the model learns, no microbatch is counted twice, and no error is logged.

    Args:
        peers: the running peers.
        stages: the stage of each.
    """
    first = [peer for peer, stage in zip(peers, stages, strict=True) if stage == 0]
    for peer in first:
        peer.wait_for("step", lambda event: (event["loss"] or math.inf) < math.log(TINY["model.vocab_size"]) - 0.3)
    last = min(events(peer, "iteration")[-1]["number"] for peer in first)
    sent, counted = Counter[int](), Counter[tuple[int, int]]()
    for peer, stage in zip(peers, stages, strict=True):
        iterations = events(peer, "iteration")
        numbers = [iteration["number"] for iteration in iterations]
        assert numbers == sorted(set(numbers))
        for iteration in iterations:
            if iteration["number"] <= last:
                sent[iteration["number"]] += (iteration["returned"] + iteration["lost"]) * SEQUENCES * SEQUENCE_TOKENS
                counted[iteration["number"], stage] += iteration["tokens"]
        assert [event["text"] for event in events(peer, "log") if event["is_error"]] == []
        assert peer.errors == ""
    assert [key for key, tokens in counted.items() if tokens > sent[key[0]]] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("what", "stage", "how"),
    [
        ("backward", 1, signal.SIGKILL),
        pytest.param("forward", 2, signal.SIGKILL, marks=pytest.mark.very_slow),
        pytest.param("forward", 1, signal.SIGSTOP, marks=pytest.mark.very_slow),
        pytest.param("backward", 2, signal.SIGSTOP, marks=pytest.mark.very_slow),
    ],
)
def test_a_peer_that_fails_in_a_pass_is_replaced(swarm: RealSwarm, what: str, stage: int, how: signal.Signals) -> None:
    held = start_peers(swarm, *(2 if number == stage else 1 for number in range(3)))
    shown = show_plan(swarm)
    assert "The paths of the last" in shown.stdout, shown.stderr
    give_order(swarm.folder / f"stage-{stage}.orders", what, how)
    failed = eventually_blocking(lambda: [peer for peer in held[stage] if has_failed(peer)])
    (victim,) = failed
    others = {peer: number for number, peers in held.items() for peer in peers if peer is not victim}
    frozen = [psutil.Process(victim.process.pid), *victim.children()] if how == signal.SIGSTOP else []
    for process in frozen[1:]:
        process.suspend()
    wait_for_iterations([*others])
    assert any(has_failed_hop_to(victim, sender=peer) for peer in others)
    for process in reversed(frozen):
        process.resume()
    if frozen:
        number = events(next(iter(others)), "iteration")[-1]["number"]
        victim.wait_for("iteration", lambda event: event["number"] > number and event["tokens"] > 0)
        others[victim] = stage
    check([*others], [*others.values()])


@pytest.mark.very_slow
def test_a_stage_that_has_lost_all_its_peers_is_rebuilt(swarm: RealSwarm) -> None:
    """From copies of its last snapshot, which another machine keeps.

    The bootstrap node, which also has a copy, is killed.
    """
    held = start_peers(swarm, 1, 1, 1)
    others = [*held[0], *held[2]]
    (keeper,) = eventually_blocking(
        lambda: [
            peer for peer in others if any(e["stage"] == 1 and e["round"] for e in events(peer, "stage_backed_up"))
        ]
    )
    options = (f"--peer={swarm.bootstrap().link}", f"--peer={keeper.address}", "--threads=1", LISTEN)
    for peer in (swarm.bootstrap(), *held[1]):
        peer.kill()
    program = functools.partial(faulty_main, swarm.folder / "no.orders", 1)
    others.append(swarm.start("newcomer", "join", *options, program=program))
    rebuilt = eventually_blocking(lambda: [event for peer in others for event in events(peer, "stage_rebuilt")])
    assert [event["stage"] for event in rebuilt] == [1]
    wait_for_iterations(others)
