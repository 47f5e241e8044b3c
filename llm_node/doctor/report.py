"""`llm-node doctor --report`: what the developers need to know about a volunteer's hardware.

For the CPU and for each model of GPU, every precision is timed and gets a peer's check, and so does QLoRA with streaming.
The report has no names of users or machines, no addresses and no paths.
"""

import logging
import platform
import re
from collections.abc import Iterator
from dataclasses import replace
from importlib import metadata

import torch

from kernels.checks import failed_checks, has_graphs, ignore_stored_results
from kernels.operation import triton_devices
from llm_node.doctor.finding import Finding
from model.architectures.layers.precision import DTYPES, Precision
from model.hardware.devices import (
    all_gpus,
    cpu_description,
    gpu_model,
    gpu_software,
    has_bf16,
    has_fused_attention,
    has_own_memory,
    is_cpu,
    total_bytes,
)
from model.hardware.torch_builds import gpu_remedy
from model.hardware.wsl import is_wsl
from model.training.choose_precision import allow_triton, candidates, likely_precision
from model.training.memory_optimizations import MemoryOptimizations
from model.training.moments import MEAN, Moments
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial
from model.training.speed_trial import TRIAL_PRESET, standard_trial
from node.units import gibibytes
from protocol.errors import is_out_of_memory, one_line

_MAX_SLOWDOWN = 5.0
"""A dtype whose matmul takes this many times as long as in fp32 is not tried."""
_PATH = re.compile(r"\S*[/\\]\S*")


def report() -> Iterator[Finding]:
    """The lines of the report."""
    logging.disable(logging.WARNING)  # the findings say the same
    system = "WSL" if is_wsl() else platform.system()
    versions = [f"{system} {platform.machine()}", *gpu_software(), *_versions("bitsandbytes", "triton")]
    yield Finding("system", "ok", ", ".join(versions))
    yield Finding("trial", "ok", f"the {TRIAL_PRESET} preset, shrunken, with packing; a CPU is timed on one core")
    for device in (torch.device("cpu"), *{gpu_model(gpu): gpu for gpu in reversed(all_gpus())}.values()):
        try:
            yield from _of_device(device)
        except (RuntimeError, AssertionError) as error:
            remedy = "close the programs that use it" if is_out_of_memory(error) else gpu_remedy(device)
            yield Finding("gpu", "warning", _without_paths(f"{device} fails: {one_line(error)}"), remedy)


def _versions(*packages: str) -> Iterator[str]:
    for package in packages:
        for found in metadata.distributions(name=package):
            yield f"{package} {found.version}"


def _of_device(device: torch.device) -> Iterator[Finding]:
    trial = standard_trial(device)
    check = "cpu" if is_cpu(device) else "gpu"
    yield Finding(check, "ok", cpu_description() if is_cpu(device) else _gpu_description(device))
    ignore_stored_results(device)
    allow_triton(device)
    cases = [
        (trial, Recipe(precision=precision))
        for precision in dict.fromkeys([*map(Precision, DTYPES.values()), *candidates(trial, "int8")])
    ]
    streaming = MemoryOptimizations(checkpointing=True, num_streamed_layers=trial.model.num_layers)
    cases += [
        (replace(trial, lora_rank=16, base_bits=4), Recipe(precision=likely_precision(device), optimizations=streaming))
    ]
    for trial, recipe in cases:
        yield _of_recipe(check, trial, replace(recipe, device=device))
    yield from _of_kernels(check, device)


def _of_kernels(check: str, device: torch.device) -> Iterator[Finding]:
    """The checks that the cases have caused, and that of 8-bit optimizer state."""
    moments = Moments(device, bits=8)
    state = moments.zeros(MEAN, torch.Size([1 << 12]))
    moments.write(state, MEAN, moments.read(state, MEAN))
    problems = {
        " ".join(name[:2]) if isinstance(name, tuple) else name: problem
        for name, problem in failed_checks(device).items()
    }
    for name, problem in problems.items():
        yield Finding(check, "warning", _without_paths(f"{name}: {problem}"), "none; slower code replaces it")
    if not problems:
        yield Finding(
            check, "ok", f"{'Triton, ' * (device in triton_devices)}bitsandbytes and the other fast kernels: correct"
        )


def _of_recipe(check: str, trial: RecipeTrial, recipe: Recipe) -> Finding:
    mode = recipe.mode + ", adapters on a 4-bit base" * (trial.base_bits == 4)
    if _is_too_slow(trial, recipe.precision):
        return Finding(check, "ok", f"{mode}: not tried, since a matmul is much slower than in fp32")
    if (found := trial.check(recipe)).problem:
        return Finding(check, "warning", _without_paths(f"{mode}: {found.problem}"), "none; it is not used")
    if trial.lora_rank:  # `speeds` leaves out the optimizations
        return Finding(check, "ok", f"{mode}: error {100 * found.error:.2f} %")
    if has_graphs(trial.device) and (problem := trial.check_replay(recipe).problem):
        return Finding(check, "warning", _without_paths(f"{mode}, in graphs: {problem}"), "none; its steps run eagerly")
    speed = trial.speeds([recipe.precision])[recipe.precision] / trial.model.num_parameters
    return Finding(check, "ok", f"{mode}: {speed:,.0f} tokens/s, error {100 * found.error:.2f} %")


def _gpu_description(device: torch.device) -> str:
    abilities = {
        "bf16": has_bf16(device),
        "fused attention": has_fused_attention(device, likely_precision(device).dtype),
    }
    memory = gibibytes(total_bytes(device)) if has_own_memory(device) else "shares RAM"
    return f"{gpu_model(device)}, {memory}; " + ", ".join(
        f"{name}: {'yes' if is_there else 'no'}" for name, is_there in abilities.items()
    )


def _is_too_slow(trial: RecipeTrial, precision: Precision) -> bool:
    dtype = torch.int8 if precision.int8 else precision.dtype
    return is_cpu(trial.device) and trial.matmul_s(dtype) > _MAX_SLOWDOWN * trial.matmul_s(torch.float32)


def _without_paths(text: str) -> str:
    return _PATH.sub("PATH", text)
