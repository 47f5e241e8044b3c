"""What `train`, `init` and `join` say about a run with stages before it starts: its split, speed and traffic."""

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from model.training.memory_estimate import MemoryEstimate
from node.pipeline.forecast import PipelineForecast, flops_with_savings
from node.pipeline.memory import StageEstimate
from node.swarm.missing_stages import machine_bytes, machines_text, num_machines
from node.units import duration, gibibytes, needed_gibibytes, rate, size, speed_text
from protocol.run.control import Control
from protocol.run.manifest import Manifest
from protocol.run.records import MAX_STAGES, StageMemory

STAGES_PER_MACHINE = 2
"""If this machine has room for this many stages, a friend with less memory can still hold one."""
ASSUMED_MACHINES = 3
_DAY_S = 86_400


def suitable_split(drafts: Callable[[dict[str, Any]], Manifest], machine: MemoryEstimate) -> StageEstimate:
    """The estimate for the number of stages that needs the fewest friends with a machine like this one.

    Of such numbers, it takes the lowest with room for STAGES_PER_MACHINE, because each stage costs memory and time.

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
    return min((StageEstimate.like(machine, manifest=drafts({"pipeline.stages": each})) for each in numbers), key=rank)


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
        return f"To train all weights, {command}"
    text = f"To train all weights with friends, {command}; besides this one, that needs {machines_text(own, present=[own])}"
    if own.is_vram:
        vram_bytes = own.overhead_bytes + own.room_bytes + split.bootstrap_gpu_bytes
        text += f", and {needed_gibibytes(split.ram_bytes(vram_bytes))} of RAM for {gibibytes(vram_bytes)} of VRAM"
    return text


def offered_speed(split: StageEstimate, *, flops: float) -> str:
    """The speed on the fewest machines like this one, which reaches `flops` without savings."""
    manifest = split.manifest
    num_friends = num_machines(_friend(split), present=[split.offer])
    number = 2 if num_friends is None else 1 + num_friends
    uplink = manifest.sync.uplink_bytes_per_s
    forecast = PipelineForecast(manifest, number, flops_with_savings(split, flops=flops, num_machines=number), uplink)
    where = f"{number} machines as fast as this one, with uplinks of {rate(uplink)}" if number > 1 else "this machine"
    return f"{speed_text(forecast.tokens_per_s)} tokens/s on {where}"


def estimate_for_any_cpu(manifest: Manifest) -> StageEstimate:
    """The estimate for the kind of CPU that needs the most memory."""
    return max(StageEstimate.on_any_cpu(manifest), key=lambda each: machine_bytes(each.offer, 1))


def pipeline_lines(manifest: Manifest, control: Control, *, flops: Mapping[str, float]) -> list[str]:
    """The memory, speed and traffic of a run; empty without stages. `flops` has some kinds of machine, by their plural.

    The machines are not known yet. So examples come first, and then the parts from which any other case follows.
    """
    if not (stages := manifest.stages):
        return []
    number = min(ASSUMED_MACHINES, len(stages))
    uplink = manifest.sync.uplink_bytes_per_s
    examples = {name: PipelineForecast(manifest, number, speed, uplink) for name, speed in flops.items()}
    forecast = next(iter(examples.values()))
    single = [range(stage, stage + 1) for stage in stages]
    every = f"every {duration(manifest.sync.snapshot_interval_s)}"
    return [
        f"Split into {len(stages)} stages; a machine can hold several",
        f"With CPUs, all stages need {machines_text(estimate_for_any_cpu(manifest).offer)}",
        f"Speed and traffic, calculated for uplinks of {rate(uplink)}:",
        *(f"  {number} {name} {_example_text(each, control)}" for name, each in examples.items()),
        f"  Activations take up to {size(1e6 * forecast.bytes_per_token)} per million tokens each way",
        f"  For each stage, its machine also sends "
        f"{_size_range(*map(forecast.backup_bytes, single))} {every}, and half of that at the end",
        f"  The bootstrap node receives {size(forecast.snapshot_bytes(stages))} {every} and at the end",
    ]


def _example_text(forecast: PipelineForecast, control: Control) -> str:
    length = control.length(forecast.manifest)
    run_s = length.total_s or length.total_tokens / forecast.tokens_per_s or math.inf
    sent, received = forecast.traffic(min(run_s, _DAY_S), is_whole_run=run_s <= _DAY_S)
    span = f"in the whole run ({duration(run_s)})" if run_s <= _DAY_S else "a day"
    return (
        f"of {forecast.flops / 1e12:.2g} TFLOPS: {speed_text(forecast.tokens_per_s)} tokens/s; "
        f"each sends {_size_range(*sent)} {span}, and receives {size(received)} on average"
    )


def _size_range(*sizes: float) -> str:
    return " to ".join(dict.fromkeys([size(min(sizes)), size(max(sizes))]))
