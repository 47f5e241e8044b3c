"""The checks that need no network, each with its faults."""

import os
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

from bootstrap.creation.new_run import planned_run
from llm_node.doctor import installation, machine, report, worker
from llm_node.doctor.finding import Finding
from llm_node.doctor.installation import check_extras, check_kernels
from llm_node.doctor.machine import check_devices, check_disk, check_home, check_limits, check_memory
from model.architectures.layers.precision import FP32
from model.architectures.transformer import Transformer
from model.hardware import memory, torch_builds
from model.hardware.devices import cpu_description
from model.training import speed_trial
from node.limits.own_pause import pause
from node.storage.home import Home
from protocol.identity import Identity
from protocol.simulated.virtual_time import run_virtual
from tests.kernels.unchecked import nothing_checked
from tests.model.hardware.fake_builds import install
from tests.model.hardware.fake_gpus import FakeGpu, plug_in
from tests.protocol.full_disk import set_free_bytes

Patch = pytest.MonkeyPatch
RUN = planned_run("100m")


@pytest.mark.parametrize(("is_damaged", "level"), [(False, "warning"), (True, "failure")])
def test_missing_and_damaged_kernels(tmp_path: Path, monkeypatch: Patch, is_damaged: bool, level: str) -> None:
    if is_damaged:
        (tmp_path / "_lattice_ops.so").write_bytes(b"not a library")
    monkeypatch.setattr(installation, "_KERNELS", {"lattice_ops": tmp_path})
    assert check_kernels().level == level


def test_a_missing_planner_is_a_warning(tmp_path: Path, monkeypatch: Patch) -> None:
    monkeypatch.setattr(installation, "_KERNELS", {"simulate": tmp_path})
    finding = check_kernels()
    assert (finding.level, finding.text) == ("warning", "not compiled: simulate; pipeline plans may be worse")


def test_a_missing_extra_is_named(monkeypatch: Patch) -> None:
    monkeypatch.setattr(installation, "find_spec", lambda name: name not in ("pyarrow", "mammoth"))
    assert (check_extras().level, check_extras().text) == ("ok", "optional, and not installed: data, documents")


def test_a_device_with_wrong_gradients_is_not_used(monkeypatch: Patch) -> None:
    true_loss = Transformer.loss

    def reversed_gradient(model: Transformer, tokens: torch.Tensor) -> torch.Tensor:
        loss = true_loss(model, tokens)
        return 2 * loss.detach() - loss

    monkeypatch.setattr(Transformer, "loss", reversed_gradient)
    usable: list[str] = []
    finding = next(check_devices(usable))
    assert (finding.level, usable) == ("failure", [])
    assert "wrong results" in finding.text


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("visible", "checks"), [("0", ["cpu", "gpu"]), ("", ["cpu"]), ("-1", ["cpu"])])
def test_the_driver_is_not_blamed_if_the_user_hides_the_gpus(
    monkeypatch: Patch, tmp_path: Path, visible: str, checks: list[str]
) -> None:
    install(monkeypatch, tmp_path, "cu132", driver=570, capability=(8, 9))
    monkeypatch.setattr(machine, "measure_speed", lambda _: (1e11, FP32))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert [finding.check for finding in check_devices([])] == checks


def test_a_build_that_cannot_compile_is_named_once(monkeypatch: Patch, tmp_path: Path) -> None:
    install(monkeypatch, tmp_path, "cu126", driver=570, capability=(8, 9))
    plug_in(monkeypatch, FakeGpu(), FakeGpu())
    monkeypatch.setattr(torch_builds, "sys", Mock(version_info=(3, 15)))
    monkeypatch.setattr(machine, "measure_speed", lambda _: (1e11, FP32))
    monkeypatch.setattr(machine, "_largest_presets", str)
    (warning,) = (finding for finding in check_devices([]) if finding.level != "ok")
    assert warning.text == "torch 2.14 cannot compile on Python 3.15, so training is slower"
    assert "--python 3.14 --torch-backend cu126" in warning.remedy


@pytest.mark.parametrize(("gpu_flops", "is_used"), [(0.5e11, False), (2e11, True)])
def test_an_integrated_gpu_counts_only_if_it_is_faster(monkeypatch: Patch, gpu_flops: float, is_used: bool) -> None:
    plug_in(monkeypatch, FakeGpu(is_integrated=True), kind="xpu")
    monkeypatch.setattr(machine, "measure_speed", lambda device: (1e11 if device.type == "cpu" else gpu_flops, FP32))
    monkeypatch.setattr(machine, "_largest_presets", str)
    usable: list[str] = []
    gpu = list(check_devices(usable))[1]
    assert ("xpu:0" in usable, "the CPU is faster" in gpu.text) == (is_used, not is_used)


def test_a_gpu_that_is_listed_but_cannot_compute_is_a_warning(monkeypatch: Patch) -> None:
    monkeypatch.setattr(machine, "all_gpus", lambda: [torch.device("xpu", 0)])
    monkeypatch.setattr(
        machine,
        "measure_speed",
        lambda device: (1e11, FP32) if device.type == "cpu" else speed_trial.measure_speed(device),
    )
    monkeypatch.setattr(memory, "free_memory_bytes", lambda: 3 << 30)
    usable: list[str] = []
    cpu, gpu = check_devices(usable)
    assert usable == ["cpu"]
    assert cpu.text.endswith("largest preset: 50m, or 100m with --save-memory")
    assert gpu.level == "warning"
    assert gpu.text.startswith("xpu:0 cannot train")


@pytest.mark.parametrize(
    ("gibibytes", "is_peer_running", "level"),
    [(8, False, "ok"), (3, False, "warning"), (1, False, "failure"), (1, True, "warning")],
)
def test_memory_is_compared_with_the_run(monkeypatch: Patch, gibibytes: int, is_peer_running: bool, level: str) -> None:
    monkeypatch.setattr(memory, "free_memory_bytes", lambda: gibibytes << 30)
    assert check_memory(RUN, devices=["cpu"], is_peer_running=is_peer_running).level == level


@pytest.mark.slow
@pytest.mark.parametrize(("num_gpus", "ram_gib", "level"), [(1, 32, "failure"), (1, 1024, "warning"), (16, 1024, "ok")])
def test_the_memory_of_several_gpus_counts_together(
    monkeypatch: Patch, num_gpus: int, ram_gib: int, level: str
) -> None:
    """One GPU needs offloading."""
    monkeypatch.setattr(memory, "free_memory_bytes", lambda: ram_gib << 30)
    plug_in(monkeypatch, *(FakeGpu(total_memory=38 << 30) for _ in range(num_gpus)))
    gpus = [f"cuda:{number}" for number in range(num_gpus)]
    assert check_memory(planned_run("8b"), devices=gpus, is_peer_running=False).level == level


@pytest.mark.parametrize(("free_bytes", "level"), [(20e9, "ok"), (7e9, "warning"), (1e9, "failure")])
def test_disk_space_is_compared_with_the_run(tmp_path: Path, monkeypatch: Patch, free_bytes: float, level: str) -> None:
    set_free_bytes(monkeypatch, free_bytes)
    assert check_disk(RUN, home=Home(tmp_path / "new"), folder=None).level == level


def test_a_home_that_join_would_refuse_is_a_failure(tmp_path: Path) -> None:
    home = Home(tmp_path)
    Identity.load_or_create(home.identity)
    assert check_home(home)[0].level == "ok"
    assert check_home(Home(home.identity / "below-a-file"))[0].level == "failure"
    home.identity.chmod(0o644)
    assert "chmod 600" in check_home(home)[0].remedy


@pytest.mark.parametrize(
    ("line", "level", "word"),
    [
        ("upload_mbit = 50.0", "ok", "upload at most 50"),
        ("upload_mbit = 1.0", "failure", "--upload-mbit"),
        ("download_mbit = 1.0", "failure", "--download-mbit"),
        ("disk_gb = 1.0", "failure", "--disk-gb"),
        ("monthly_gb = 0.01", "failure", "--monthly-gb"),
        ("duty = 'high'", "failure", "duty"),
    ],
)
async def test_limits_that_would_pause_the_peer_are_named(tmp_path: Path, line: str, level: str, word: str) -> None:
    home = Home(tmp_path)
    home.limits.write_text(f"pause_on_battery = false\n{line}")
    finding, _ = await check_limits(home, RUN)
    assert finding.level == level
    assert word in finding.text + finding.remedy
    assert os.listdir(tmp_path) == [home.limits.name]


async def test_the_owners_pause_is_a_warning(tmp_path: Path) -> None:
    pause(Home(tmp_path).pause)
    finding, _ = await check_limits(Home(tmp_path), None)
    assert finding.level == "warning"
    assert "llm-node resume" in finding.remedy


def test_a_disk_without_a_size_is_not_called_full(tmp_path: Path, monkeypatch: Patch) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(total=0, free=0))
    assert check_disk(RUN, home=Home.at(tmp_path), folder=None).level == "warning"


@pytest.mark.parametrize(
    ("error", "remedy"),
    [
        (torch.OutOfMemoryError("out of memory"), "close the programs"),
        (RuntimeError("lost"), "update its driver"),
        (KeyError("bug"), "report this as a bug"),
    ],
)
def test_an_error_during_the_report_becomes_a_finding(monkeypatch: Patch, error: Exception, remedy: str) -> None:
    monkeypatch.setattr(worker, "check_packages", lambda: Finding("packages", "ok", ""))
    monkeypatch.setattr(worker, "reply", reply := Mock())
    monkeypatch.setattr(worker, "asyncio", Mock(run=run_virtual))
    monkeypatch.setattr(report, "logging", Mock())  # it would turn off the warnings of later tests
    monkeypatch.setattr(report, "candidates", Mock(side_effect=error))
    worker.check({"home": "", "link": "", "addresses": [], "port": 0, "is_report": True})
    *_, before, last = (call.args[0] for call in reply.call_args_list)
    assert before["text"] == cpu_description()
    assert last["remedy"].startswith(remedy)


@pytest.mark.expects_warning("bitsandbytes fails")
def test_the_report_names_the_kernels_that_fail(monkeypatch: Patch) -> None:
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    monkeypatch.setattr(report, "logging", Mock())
    monkeypatch.setattr(report, "_of_recipe", lambda *_: Finding("cpu", "ok", ""))
    with nothing_checked():
        warnings = [finding.text.partition(":")[0] for finding in report.report() if finding.level == "warning"]
    assert sorted(warnings) == ["bitsandbytes dequantize_8bit", "bitsandbytes quantize_8bit"]
