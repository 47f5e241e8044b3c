"""Checks of this machine: its devices, memory and disk, the home, and the owner's limits. They change nothing in the home."""

import bisect
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import torch

from bootstrap.creation.new_run import planned_run
from llm_node.doctor.finding import Finding, Level
from model.architectures.presets import PRESETS
from model.architectures.wrapped.trial import check_spec
from model.hardware.devices import all_devices, all_gpus, free_on, gpu_model, has_own_memory, is_cpu, num_cores
from model.hardware.memory import memory_for_training
from model.hardware.torch_builds import compile_problem, may_be_slower_than_cpu, missing_gpu_problem
from model.hardware.wsl import MEMORY_REMEDY, is_on_windows_drive, is_wsl
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_messages import announced_bytes, shortage
from model.training.memory_policy import cheapest_optimizations
from model.training.speed_trial import measure_speed
from node.data.disk_estimate import max_disk_bytes, min_disk_bytes
from node.events import EventLog
from node.learners.cluster.memory import ClusterEstimate
from node.limits.monitor import LimitsMonitor
from node.limits.sensors import Sensors
from node.peer.options import PeerOptions
from node.peer.pausing import run_needs
from node.pipeline.memory import estimate_type
from node.storage.home import OTHER_HOME, Home
from node.units import gibibytes, needed_gibibytes, size
from protocol.errors import OutOfMemoryError, UserError
from protocol.helpers.private_folders import why_never_private
from protocol.identity import Identity, is_identity_held
from protocol.run.manifest import Manifest

USUAL_PRESET = "10m"
"""Memory and disk are compared with this model if there is no run."""
_LASTING = ("quota", "disk", "rate")
"""Reasons for a pause that does not end soon by itself."""


def check_devices(usable: list[str]) -> Iterator[Finding]:
    """Train for a moment on the CPU and on each GPU. The devices that `join` may choose are appended to `usable`."""
    cpu_flops = 0.0
    for device in ["cpu", *map(str, all_gpus())]:
        check = "cpu" if device == "cpu" else "gpu"
        try:
            flops, precision = measure_speed(torch.device(device))
        except UserError as error:
            is_fatal = device == "cpu" and not isinstance(error, OutOfMemoryError)
            yield Finding.of_problem(check, "failure" if is_fatal else "warning", error)
            continue
        text = f"{_name(device)}, {flops / 1e12:.2g} TFLOPS in {precision}"
        if is_cpu(device):
            cpu_flops = flops
        if may_be_slower_than_cpu(device) and flops <= cpu_flops:
            yield Finding(check, "ok", f"{text}; the CPU is faster, so this trains only with --device {device}")
        else:
            usable.append(device)
            yield Finding(check, "ok", f"{text}; {_largest_presets(device)}")
    if problem := missing_gpu_problem():
        yield Finding("gpu", "warning", *problem)
    gpus = [device for device in usable if not is_cpu(device)]
    for problem in dict.fromkeys(filter(None, map(compile_problem, gpus))):
        yield Finding("gpu", "warning", f"{problem.cause}, so training is slower", problem.remedy)


def _name(device: str) -> str:
    if is_cpu(device):
        return f"{num_cores()} core{'s' * (num_cores() > 1)}"
    free = f", {gibibytes(free_on(device, 0))} free" if has_own_memory(device) else ""
    return f"{device}, {gpu_model(device)}{free}"


def _largest_presets(device: str) -> str:
    usual = _largest_preset(device, lambda estimate: shortage(estimate) is None and estimate.fits())
    saving = _largest_preset(device, lambda estimate: shortage(estimate) is None)
    if saving == usual:
        return f"largest preset: {usual}"
    return f"largest preset: {usual}, or {saving} with --save-memory"


def _largest_preset(device: str, fits: Callable[[MemoryEstimate], bool]) -> str:
    def is_too_large(name: str) -> bool:
        return not fits(PeerOptions(device=device, precision="auto").estimate_memory(planned_run(name)))

    return ["none", *PRESETS][bisect.bisect_left(list(PRESETS), True, key=is_too_large)]


def check_memory(manifest: Manifest, *, devices: list[str], is_peer_running: bool) -> Finding:
    """Whether the model fits on the `devices`. Like `join`, this prefers all GPUs together, and then one GPU."""
    if manifest.transformers:
        try:
            check_spec(manifest.transformers)
        except UserError as error:
            return Finding.of_problem("model", "failure", error)
    options = (PeerOptions(device=device, precision="auto") for device in sorted(devices, key=is_cpu))
    estimates = [choice.estimate_memory(manifest, estimate_type(manifest)) for choice in options]
    estimates = estimates or [PeerOptions().estimate_memory(manifest, estimate_type(manifest))]
    if sum(map(has_own_memory, devices)) > 1 and not manifest.stages:
        num_gpus = len(all_devices(torch.device(estimates[0].device).type))
        if num_gpus > 1:
            estimates.insert(0, ClusterEstimate.like(estimates[0], num_ranks=num_gpus, num_local_ranks=num_gpus))
    estimate = next((estimate for estimate in estimates if shortage(estimate) is None), estimates[-1])
    needed_bytes = announced_bytes(estimate, estimate.needed_bytes())
    # As in `join`, the memory of the program counts as free, because this process has already taken it.
    free_bytes = free_on(estimate.device, estimate.program_bytes + memory_for_training())
    free = f"{gibibytes(free_bytes)} free on {estimate.device}"
    text = f"{free}; {manifest.name} needs about {needed_gibibytes(needed_bytes)}"
    if shortage(estimate) is None and estimate.fits():
        return Finding("memory", "ok", text)
    if is_peer_running:
        return Finding("memory", "warning", text, "your running peer uses memory too; stop it for an exact answer")
    if (problem := shortage(estimate)) is not None:
        return Finding.of_problem("memory", "failure", problem)
    optimizations = cheapest_optimizations(estimate)
    names = ", ".join(optimizations.names())
    return Finding(
        "memory", "warning", f"{text}, so the peer saves memory and is slower, with {names}", "close other programs"
    )


def check_disk(manifest: Manifest, *, home: Home, folder: Path | None) -> Finding:
    """Whether the run fits on the home's disk. `folder` is that of the run, if the home has joined it."""
    disk = shutil.disk_usage(_existing_folder(home.root))
    stored_bytes = 0 if folder is None else Sensors().folder_bytes(folder)
    text = f"{size(disk.free)} free; {manifest.name} may need up to {size(max_disk_bytes(manifest))}"
    if not disk.total:  # some network drives report no sizes
        return Finding("disk", "warning", "the disk does not report its size", "check its free space yourself")
    if disk.free + stored_bytes >= max_disk_bytes(manifest):
        return Finding("disk", "ok", text)
    remedy = "free some space, or choose another --home"
    if disk.free + stored_bytes >= min_disk_bytes(manifest):
        return Finding("disk", "warning", text, remedy)
    return Finding("disk", "failure", f"{text}, and at least {size(min_disk_bytes(manifest))}", remedy)


def _existing_folder(path: Path) -> Path:
    """`path`, or the nearest of its parents that exists."""
    return next(folder for folder in (path, *path.parents) if os.path.exists(folder))


def check_wsl(home: Home) -> Iterator[Finding]:
    """Name WSL's memory limit, and warn of a home on a Windows drive. Other systems get no finding."""
    if not is_wsl():
        return
    limit = f"limited to {gibibytes(psutil.virtual_memory().total)} of memory, by default half of the computer's"
    yield Finding("wsl", "ok", f"{limit}; if that is too little, {MEMORY_REMEDY}")
    if is_on_windows_drive(home.root):
        yield Finding(
            "wsl",
            "warning",
            f"{home.root} is on a Windows drive, where files are much slower and may delay training",
            "move this folder into Linux, for example to ~/.llm-node, and give that as --home",
        )


def check_home(home: Home) -> tuple[Finding, Identity | None]:
    """Whether `join` could use the home; also returns its key, if it has a usable one."""
    folder = _existing_folder(home.root)
    if not (folder.is_dir() and os.access(folder, os.W_OK | os.X_OK)):
        return Finding("home", "failure", f"{folder} is not a writable folder", "choose another with --home"), None
    if folder == home.root and (problem := why_never_private(folder)):
        return Finding("home", "failure", f"cannot use {folder}: {problem}", OTHER_HOME), None
    if not home.identity.exists():
        return Finding("home", "ok", f"{home.root} is new"), None
    try:
        identity = Identity.load(home.identity)
    except UserError as error:
        return Finding.of_problem("home", "failure", error), None
    return Finding("home", "ok", f"{home.root}{'; its node is running' * is_identity_held(home.identity)}"), identity


async def check_limits(home: Home, manifest: Manifest | None) -> tuple[Finding, LimitsMonitor | None]:
    """Whether the owner's limits would pause the peer now; also returns their monitor, unless the file has a mistake."""
    try:
        monitor = LimitsMonitor(home, EventLog())
    except UserError as error:
        return Finding.of_problem("limits", "failure", error), None
    if manifest is not None:
        monitor.needs = run_needs(manifest)
    async with monitor.running():  # it has seen no traffic yet, so it writes nothing
        pause = monitor.pause
    if pause is None:
        return Finding("limits", "ok", "; ".join(monitor.limits.lines()) or "none"), monitor
    cause, _, remedy = pause.sentence.partition("; ")
    level: Level = "failure" if pause.reason in _LASTING else "warning"
    remedy = remedy or "wait, or see `llm-node limits --help` and `llm-node resume`"
    return Finding("limits", level, f"the peer would pause: {cause}", remedy), monitor
