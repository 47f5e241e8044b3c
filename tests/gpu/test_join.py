"""`llm-node join` on a machine with a GPU, with a real bootstrap node."""

import contextlib
import dataclasses
import itertools
from collections.abc import Iterator
from pathlib import Path

import pytest

from model.training.memory_estimate import MEMORY_MARGIN, MemoryEstimate
from protocol.run.manifest_file import manifest_from_toml
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.scenarios import on
from tests.net.process import NodeProcess
from tests.net.swarm import LISTEN, RUN_SETTINGS, RealSwarm
from tests.node.runs import with_settings

pytestmark = [pytest.mark.net, pytest.mark.slow]

TOO_SMALL = GpuSpec(memory_bytes=64 << 10)
LIBRARY_BYTES = 128 << 20
"""On a real GPU, the libraries for matmuls keep their workspaces."""
NUMBERS = itertools.count()


@contextlib.contextmanager
def joined(swarm: RealSwarm, gpu: Gpu, *options: str) -> Iterator[NodeProcess]:
    """A new peer with this GPU. At the end it leaves, so that later peers do not wait for it."""
    usual = f"--peer={swarm.bootstrap().link}", LISTEN, "--threads=1", "--no-compile"
    peer = swarm.start(f"peer-{next(NUMBERS)}", "join", *usual, *options, program=gpu.program)
    try:
        yield peer
    finally:
        peer.interrupt()


def assert_trains_on(gpu: Gpu, peer: NodeProcess, *, since: int = 0) -> None:
    assert peer.wait_for("training", since=since)["device"].startswith(gpu.kind)
    assert 0 < peer.wait_for("step", since=since, count=3)["loss"] < 7
    assert gpu.meter.num_launches > 100


@on(GpuSpec())
def test_a_peer_on_a_gpu_averages_with_a_peer_on_a_cpu(swarm: RealSwarm, gpu: Gpu) -> None:
    with joined(swarm, gpu) as peer:
        assert_trains_on(gpu, peer)
        other = swarm.join(f"cpu-{next(NUMBERS)}", *swarm.through(peer), "--device=cpu")
        for process in (peer, other):
            process.wait_for_averaging()
        other.interrupt()
    assert (peer.process.returncode, peer.errors) == (0, "")


@on(GpuSpec())
@pytest.mark.expects_warning("averaging_on_disk")
def test_a_gpu_with_little_ram_keeps_the_averaging_state_in_a_file(gpu: Gpu, tmp_path: Path) -> None:
    with RealSwarm(tmp_path) as swarm:
        estimate = MemoryEstimate(manifest_from_toml((tmp_path / "run.toml").read_text()), device="cuda")
        enough_bytes = estimate.program_bytes + MEMORY_MARGIN * estimate.min_host_bytes() + 1000
        with joined(swarm, gpu, f"--memory={enough_bytes / 2**30:.9f}") as peer:
            assert_trains_on(gpu, peer)
            assert peer.wait_for("averaging_on_disk")["missing_bytes"] > 0
            mapped = Path(f"/proc/{peer.process.pid}/maps").read_text().splitlines()
            assert (
                sum(str(peer.home) in line and line.endswith("(deleted)") and " rw-s " in line for line in mapped) == 2
            )
            other = swarm.join("cpu", *swarm.through(peer), "--device=cpu")
            for process in (peer, other):
                process.wait_for_averaging()
    assert (peer.process.returncode, peer.errors) == (0, "")


@on(GpuSpec())
def test_a_paused_peer_frees_all_memory_of_the_gpu(swarm: RealSwarm, gpu: Gpu) -> None:
    with joined(swarm, gpu) as peer:
        assert_trains_on(gpu, peer)
        assert swarm.command("pause", f"--home={peer.home}").returncode == 0
        peer.wait_for("paused")
        assert gpu.meter.reserved_bytes <= (LIBRARY_BYTES if gpu.is_real else 0)
        mark = peer.mark()
        assert swarm.command("resume", f"--home={peer.home}").returncode == 0
        assert_trains_on(gpu, peer, since=mark)


@on(GpuSpec(), GpuSpec(graphs="wrong"))
@pytest.mark.expects_warning("graphs fail")
def test_a_peer_replays_its_steps_or_warns_once(swarm: RealSwarm, gpu: Gpu) -> None:
    with joined(swarm, gpu, "--compile", "--precision=bf16") as peer:
        assert_trains_on(gpu, peer)
    warnings = [event["message"] for event in peer.events if event["event"] == "log"]
    does_work = gpu.spec.graphs == "work"
    assert peer.wait_for("training")["graphs"] == does_work
    assert [text[:11] for text in warnings] == ([] if does_work else ["graphs fail"])


@on(GpuSpec(has_bf16=False))
@pytest.mark.parametrize("options", [[], ["--save-memory"]], ids=" ".join)
def test_a_gpu_without_bf16_trains_in_another_precision(swarm: RealSwarm, gpu: Gpu, options: list[str]) -> None:
    with joined(swarm, gpu, *options) as peer:
        assert_trains_on(gpu, peer)
        assert peer.wait_for("training")["precision"] != "bf16"


@on(GpuSpec(has_float64=False, has_fused_attention=False, is_integrated=True))
def test_a_gpu_with_the_limits_of_a_mac_finishes_a_round(swarm: RealSwarm, gpu: Gpu) -> None:
    with joined(swarm, gpu, f"--device={gpu.kind}") as peer:  # `auto` would time it against the CPU
        assert_trains_on(gpu, peer)
        assert peer.wait_for("training")["micro_batch_size"] > 1
        peer.wait_for("exchange")
    assert (peer.process.returncode, peer.errors) == (0, "")


@on(TOO_SMALL)
@pytest.mark.expects_warning("needs too much memory with")
def test_the_cpu_trains_if_the_gpu_is_too_small_and_the_peer_says_so(swarm: RealSwarm, gpu: Gpu) -> None:
    with joined(swarm, gpu) as peer:
        assert peer.wait_for("training")["device"] == "cpu"
        peer.wait_for("step")
    assert any("memory" in event["message"] for event in peer.events if event["event"] == "log")


@on(TOO_SMALL)
def test_a_chosen_gpu_that_is_too_small_is_refused_in_one_line(swarm: RealSwarm, gpu: Gpu, tmp_path: Path) -> None:
    options = f"--peer={swarm.bootstrap().link}", LISTEN, f"--home={tmp_path}", f"--device={gpu.kind}", "--rounds=1"
    done = swarm.command("join", *options, program=gpu.program)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 1
    assert "memory" in line


@on(GpuSpec(), real=False)
def test_a_peer_waits_for_a_gpu_that_is_full_at_the_start(swarm: RealSwarm, gpu: Gpu) -> None:
    gpu.meter.foreign_bytes = gpu.spec.memory_bytes
    with joined(swarm, gpu) as peer:
        assert peer.wait_for(("paused", "training"))["event"] == "paused"
        gpu.meter.foreign_bytes = 0
        assert_trains_on(gpu, peer)


@on(GpuSpec(), real=False)
@pytest.mark.expects_warning("memory ran out", "not enough memory to train")
def test_a_peer_survives_when_another_program_fills_the_gpu(swarm: RealSwarm, gpu: Gpu) -> None:
    with joined(swarm, gpu) as peer:
        assert_trains_on(gpu, peer)
        gpu.meter.foreign_bytes = gpu.spec.memory_bytes
        peer.wait_for("paused")
        mark = peer.mark()
        gpu.meter.foreign_bytes = 0
        assert_trains_on(gpu, peer, since=mark)


@on(GpuSpec())
def test_two_stages_train_on_gpus(gpu: Gpu, tmp_path: Path) -> None:
    settings = with_settings(RUN_SETTINGS, model__num_layers=2, pipeline__stages=2, sync__round_s=8.0)
    gpus = [gpu, dataclasses.replace(gpu, folder=tmp_path / "second-gpu")]
    with RealSwarm(tmp_path, settings) as swarm, contextlib.ExitStack() as stack:
        peers = [stack.enter_context(joined(swarm, own_gpu)) for own_gpu in gpus]
        for peer, own_gpu in zip(peers, gpus, strict=True):
            assert peer.wait_for("training")["device"].startswith(gpu.kind)
            peer.wait_for("iteration", lambda event: event["tokens"] > 0, count=2)
            assert own_gpu.meter.num_launches > 100
    assert [(peer.process.returncode, peer.errors) for peer in peers] == [(0, "")] * 2
