"""What trains: a cluster, one GPU or the CPU."""

from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from model.architectures.presets import PRESETS
from model.training.memory_estimate import MemoryEstimate
from node.choose_devices import choose_devices, memory_problem, open_cluster
from node.learners.cluster.commands import Cluster
from node.learners.cluster.torchrun import RankPlace
from node.peer.options import PeerOptions
from protocol.errors import UserError
from protocol.run.manifest import Manifest
from tests.model.hardware.fake_gpus import GIB, FakeGpu, plug_in, refuse_tensors
from tests.node.runs import Run
from tests.protocol.samples import in_stages

AUTO = PeerOptions(device="auto", precision="bf16")


def pretend_gpus(monkeypatch: pytest.MonkeyPatch, *gpus: FakeGpu) -> None:
    plug_in(monkeypatch, *gpus)
    refuse_tensors(monkeypatch)
    monkeypatch.setattr("node.peer.options.memory_for_training", lambda: 1 << 40)


def choice(manifest: Manifest, options: PeerOptions = AUTO) -> tuple[str, int]:
    """The device and the number of ranks."""
    with open_cluster(options) as cluster:
        found = choose_devices(manifest, replace(options, cluster=cluster))
    return found.device, 1 if found.cluster is None else found.cluster.place.num_ranks


@pytest.mark.expects_warning("this peer does not use cuda")
def test_several_gpus_train_together_except_with_noise_stages_or_dpo(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_gpus(monkeypatch, *[FakeGpu()] * 4)
    manifest = run[0].manifest
    assert choice(manifest) == ("cuda:0", 4)
    assert choice(manifest, replace(AUTO, noise=1.0)) == choice(in_stages(manifest, 2)) == ("cuda:0", 1)
    with_dpo = manifest.model_copy(update={"inner": manifest.inner.model_copy(update={"dpo_beta": 0.1})})
    assert choice(with_dpo) == ("cuda:0", 1)
    with pytest.raises(UserError, match="DPO, which runs on one device; join without torchrun"):
        choose_devices(with_dpo, replace(AUTO, cluster=Mock(spec=Cluster)))


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("num_gpus", "gib", "expected"), [(16, 4, ("cuda:0", 16)), (1, 4, ("cpu", 1)), (2, 7, ("cuda:0", 1))]
)
@pytest.mark.expects_warning("needs too much memory with", "this peer does not use cuda")
def test_a_large_model_trains_where_it_fits(
    run: Run, monkeypatch: pytest.MonkeyPatch, num_gpus: int, gib: float, expected: tuple[str, int]
) -> None:
    """One GPU can save more than half of the memory, with 16-bit weights and a stateless optimizer."""
    monkeypatch.setattr(MemoryEstimate, "chooses_offloading", False)  # that depends on the RAM of this machine
    pretend_gpus(monkeypatch, *[FakeGpu(total_memory=int(gib * GIB / 0.9))] * num_gpus)
    assert choice(run[0].manifest.model_copy(update={"optional_model": PRESETS["1b"]})) == expected


@pytest.mark.expects_warning("needs too much memory with")
def test_a_gpu_that_is_too_small_is_not_used(
    run: Run, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pretend_gpus(monkeypatch, FakeGpu(total_memory=1 << 10))
    assert choice(run[0].manifest) == ("cpu", 1)
    assert caplog.messages == ["this run's model needs too much memory with one GPU, so the CPU trains"]


def test_a_gpu_that_another_program_fills_is_still_chosen(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_gpus(monkeypatch, FakeGpu(taken_bytes=80 * GIB))
    assert choice(run[0].manifest) == ("cuda", 1)


@pytest.mark.expects_warning("this peer does not use cuda")
def test_a_gpu_that_is_left_out_is_named(
    run: Run, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pretend_gpus(monkeypatch, FakeGpu("small", 1 << 10), FakeGpu(), FakeGpu())
    assert choice(run[0].manifest) == ("cuda:1", 2)
    choice(run[0].manifest, replace(AUTO, device="cuda:2"))
    (message,) = caplog.messages
    assert message.startswith("this peer does not use cuda:0 (small); for each, start another peer")


@pytest.fixture
def _torchrun(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.choose_devices.torchrun_place", lambda: RankPlace(0, 2, 0, 1, "env://"))
    monkeypatch.setattr(Cluster, "connect", lambda self: None)


@pytest.mark.usefixtures("_torchrun")
@pytest.mark.parametrize(
    ("options", "words"),
    [({"noise": 1.0}, "--noise"), ({"follows": True}, "--follow"), ({"device": "cpu:0"}, "share"), ({}, "stages")],
)
def test_what_the_processes_of_torchrun_cannot_do_is_refused(run: Run, options: dict[str, Any], words: str) -> None:
    with pytest.raises(UserError, match=words):
        choice(in_stages(run[0].manifest, 2), PeerOptions(**options))


@pytest.mark.slow
def test_the_memory_of_several_gpus_counts_only_if_they_train_together(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(MemoryEstimate, "chooses_offloading", False)  # that depends on the RAM of this machine
    pretend_gpus(monkeypatch, *[FakeGpu(total_memory=int(4 * GIB / 0.9))] * 16)
    manifest = run[0].manifest.model_copy(update={"optional_model": PRESETS["1b"]})
    options = replace(AUTO, device="cuda")
    assert memory_problem(manifest, options=options) is None
    assert memory_problem(manifest, options=replace(options, device="cuda:0")) is not None


def test_the_ranks_of_torchrun_train_together_whatever_memory_one_has(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    place = {"TORCHELASTIC_RUN_ID": "1", "RANK": "0", "WORLD_SIZE": "6", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "2"}
    for name, value in place.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(Cluster, "connect", lambda self: None)
    monkeypatch.setattr("node.peer.options.memory_for_training", lambda: 1)
    options = PeerOptions(device="cpu")
    assert choice(run[0].manifest, options) == ("cpu", 6)
    assert memory_problem(run[0].manifest, options=options) is None
