"""What `train`, `init` and `join` say about a run with stages: its split, speed and traffic."""

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from model.training.memory_estimate import MemoryEstimate
from node.pipeline.forecast import PipelineForecast, Upload, flops_with_optimizations
from node.pipeline.memory import StageEstimate
from node.swarm.missing_stages import machine_bytes, machines_text, num_machines
from node.units import duration, gibibytes, needed_gibibytes, rate, size, speed_text
from protocol.run.manifest import Manifest
from protocol.run.records import MAX_STAGES, StageMemory

STAGES_PER_MACHINE = 2
"""If this machine has room for this many stages, a friend with less memory can still hold one."""
ASSUMED_MACHINES = 3


def suitable_split(drafts: Callable[[dict[str, Any]], Manifest], machine: MemoryEstimate) -> StageEstimate:
    """The estimate for the number of stages that needs the fewest friends with a machine like this one.

    Each stage costs memory and time. So a tie goes to the lowest number with which this machine can hold STAGES_PER_MACHINE.

    Raises:
        ValueError: the run cannot have stages.
    """

    def rank(split: StageEstimate) -> tuple[float, ...]:
        own = split.offer
        friend = _friend(split)
        num_held = min(own.room_bytes // max(own.stage_bytes[1:]), STAGES_PER_MACHINE)
        num_friends = num_machines(friend, present=[own])
        excess_bytes = max(0, own.stage_bytes[0] - friend.room_bytes)  # a friend then needs a larger machine
        holds_none = min(own.stage_bytes) > own.room_bytes
        checks_on_cpu = own.is_vram and not split.bootstrap_gpu_bytes
        return holds_none, excess_bytes, checks_on_cpu, math.inf if num_friends is None else num_friends, -num_held

    numbers = range(2, min(machine.manifest.model.num_layers, MAX_STAGES) + 1)
    return min(
        (StageEstimate.like(machine, manifest=drafts({"pipeline.stages": number})) for number in numbers), key=rank
    )


def _friend(split: StageEstimate) -> StageMemory:
    """The offer of an equal machine that runs no bootstrap node."""
    own = split.offer
    alone_bytes = replace(split, has_bootstrap_node=False).program_bytes
    freed_bytes = split.bootstrap_gpu_bytes if own.is_vram else split.program_bytes - alone_bytes
    return own.model_copy(update={"room_bytes": own.room_bytes + freed_bytes})


def offered_command(split: StageEstimate) -> str:
    """The command for this split, and the machines that it needs."""
    own = split.offer
    command = f"run `llm-node ... --stages {len(own.stage_bytes)}`"
    if num_machines(own, present=[own]) == 0:
        return f"To train the full model, {command}"
    text = f"To train the full model with friends, {command}; besides this one, that needs {machines_text(own, present=[own])}"
    if own.is_vram:
        vram_bytes = own.overhead_bytes + own.room_bytes + split.bootstrap_gpu_bytes
        text += f", and {needed_gibibytes(split.ram_bytes(vram_bytes))} of RAM for {gibibytes(vram_bytes)} of VRAM"
    return text


def offered_speed(split: StageEstimate, *, flops: float) -> str:
    """The speed on the fewest machines like this one, which reaches `flops` without optimizations."""
    manifest = split.manifest
    num_friends = num_machines(_friend(split), present=[split.offer])
    number = 2 if num_friends is None else 1 + num_friends
    uplink = manifest.sync.uplink_bytes_per_s
    forecast = PipelineForecast(
        manifest, number, flops_with_optimizations(split, flops=flops, num_machines=number), uplink
    )
    where = f"{number} machines as fast as this one, with uplinks of {rate(uplink)}" if number > 1 else "this machine"
    return f"{speed_text(forecast.tokens_per_s)} tokens/s on {where}"


def estimate_for_any_cpu(manifest: Manifest) -> StageEstimate:
    """The estimate for the kind of CPU that needs the most memory."""
    return max(StageEstimate.on_any_cpu(manifest), key=lambda estimate: machine_bytes(estimate.offer, 1))


def pipeline_lines(manifest: Manifest, *, flops: Mapping[str, float]) -> list[str]:
    """The memory, speed and traffic of a run; empty without stages.

    Args:
        flops: the speeds of example machines, by a name such as "CPUs".
    """
    if not (stages := manifest.stages):
        return []
    number = min(ASSUMED_MACHINES, len(stages))
    uplink = manifest.sync.uplink_bytes_per_s
    examples = {name: PipelineForecast(manifest, number, speed, uplink) for name, speed in flops.items()}
    forecast = next(iter(examples.values()))
    return [
        f"Split into {len(stages)} stages; a machine can hold several",
        f"With CPUs, all stages need {machines_text(estimate_for_any_cpu(manifest).offer)}",
        f"Examples, calculated for uplinks of {rate(uplink)}:",
        *(f"  {number} {name} {_example_text(example)}" for name, example in examples.items()),
        f"A machine with one stage sends {upload_text(manifest, *(forecast.upload([stage]) for stage in stages))}",
        f"The bootstrap node receives {size(4 * manifest.num_trained)} for each backup and at the end",
    ]


def _example_text(forecast: PipelineForecast) -> str:
    speed = f"{speed_text(forecast.tokens_per_s)} tokens/s"
    return f"of {forecast.flops / 1e12:.2g} TFLOPS: {speed}, with up to {size(forecast.daily_bytes)} a day each way"


def upload_text(manifest: Manifest, *uploads: Upload) -> str:
    """The four parts of an upload. For several uploads, each part is a range or a maximum."""
    per_token, per_s, per_backup, once = zip(*uploads, strict=True)
    return (
        f"{size(1e6 * max(per_token))} per million tokens, plus {size(3600 * max(per_s))} an hour, "
        f"{_size_range(*per_backup)} for backups every {duration(manifest.sync.snapshot_interval_s)}, "
        f"and {_size_range(*once)} once"
    )


def _size_range(*sizes: float) -> str:
    return " to ".join(dict.fromkeys([size(min(sizes)), size(max(sizes))]))
