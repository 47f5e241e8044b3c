"""Refuses a run that does not fit into this machine's memory, and offers the commands that would work instead."""

import contextlib
import math
from dataclasses import replace

from bootstrap.creation.new_run import Drafts
from model.training.memory_estimate import MemoryEstimate
from node.choose_devices import memory_problem
from node.peer.memory_budget import when_idle
from node.peer.options import PeerOptions
from node.pipeline.memory import StageEstimate
from node.runtime.device_choice import usable_device
from node.swarm.missing_stages import machines_text, num_machines
from node.units import gibibytes, needed_gibibytes
from protocol.errors import UserError
from protocol.run.records import MAX_STAGES

LORA_RANK = 16
STAGES_PER_MACHINE = 2
"""If this machine has room for this many stages, a friend with less memory can still hold one."""


def check_memory(drafts: Drafts, *, options: PeerOptions) -> None:
    """Raise UserError if this machine can train neither the model nor any of its stages."""
    draft = drafts({})
    if (problem := memory_problem(draft, options=options)) is None:
        return
    if draft.inner.lora_rank:
        cheaper = "leaving out --stages" if draft.stages else "a lower --lora or --set inner.sequence_tokens=N"
        raise UserError(f"{problem}; {cheaper} needs less")
    sentences = [str(problem)]
    with contextlib.suppress(ValueError):  # this run cannot have adapters
        if memory_problem(drafts({"inner.lora_rank": LORA_RANK}), options=options) is None:
            sentences.append(f"To train only adapters, run `llm-node ... --lora {LORA_RANK}`")
    machine = when_idle(replace(options, device=usable_device(options.device)).estimate_memory(draft))
    with contextlib.suppress(ValueError):  # this run cannot have stages
        if (split := suitable_split(drafts, machine)).problem() is None:
            sentences.append(_stages_advice(split))
    raise UserError(". ".join(sentences))


def suitable_split(drafts: Drafts, machine: MemoryEstimate) -> StageEstimate:
    """The estimate for the number of stages that needs the fewest friends with a machine like this one.

    Of such numbers, it takes the lowest with room for STAGES_PER_MACHINE, because each stage costs memory and time.

    Raises:
        ValueError: the run cannot have stages.
    """

    def rank(split: StageEstimate) -> tuple[float, ...]:
        own = split.offer
        freed_bytes = split.bootstrap_gpu_bytes if own.is_vram else split.program_bytes - alone_bytes
        friend = own.model_copy(update={"room_bytes": own.room_bytes + freed_bytes})
        num_held = min(own.room_bytes // max(own.stage_bytes[1:]), STAGES_PER_MACHINE)
        num_friends = num_machines(friend, present=[own])
        excess_bytes = max(0, own.stage_bytes[0] - friend.room_bytes)  # a friend then needs a larger machine
        holds_none = min(own.stage_bytes) > own.room_bytes
        return holds_none, excess_bytes, math.inf if num_friends is None else num_friends, -num_held

    alone_bytes = replace(machine, has_bootstrap_node=False).program_bytes
    numbers = range(2, min(machine.manifest.model.num_layers, MAX_STAGES) + 1)
    return min((StageEstimate.like(machine, manifest=drafts({"pipeline.stages": each})) for each in numbers), key=rank)


def _stages_advice(split: StageEstimate) -> str:
    own = split.offer
    command = f"run `llm-node ... --stages {len(own.stage_bytes)}`"
    if num_machines(own, present=[own]) == 0:
        return f"To train all weights, {command}"
    text = f"To train all weights with friends, {command}; besides this one, that needs {machines_text(own, present=[own])}"
    if own.is_vram:
        vram_bytes = own.overhead_bytes + own.room_bytes + split.bootstrap_gpu_bytes
        text += f", and {needed_gibibytes(split.ram_bytes(vram_bytes))} of RAM for {gibibytes(vram_bytes)} of VRAM"
    return text
