"""Refuses a run that does not fit into this machine's memory, and offers the commands that would work instead."""

import contextlib
import functools
from collections.abc import Iterator
from dataclasses import replace

from bootstrap.creation.data_defaults import USUAL_SEQUENCE_TOKENS
from bootstrap.creation.new_run import Drafts
from llm_node.estimate.forecast import ADAPTERS_REMEDY, expected_speed
from model.data.sequence_length import length_to_fit
from model.training.memory_messages import shortage
from node.choose_devices import memory_problem
from node.computing.device_choice import usable_device
from node.peer.memory_budget import when_idle
from node.peer.options import PeerOptions
from node.pipeline.advice import offered_command, offered_speed, suitable_split
from node.pipeline.memory import trial_flops
from node.units import speed_text
from protocol.errors import UserError

LORA_RANK = 16


def check_memory(drafts: Drafts, *, options: PeerOptions) -> None:
    """Raise UserError if this machine can train neither the model nor any of its stages. Its notes are the offers."""
    draft = drafts({})
    if (problem := memory_problem(draft, options=options)) is None:
        return
    error = UserError(f"{problem}; {ADAPTERS_REMEDY}" if draft.inner.lora_rank else str(problem))
    for line in [*_length_offer(drafts, options), *([] if draft.inner.lora_rank else _offers(drafts, options))]:
        error.add_note(line)
    raise error


def _length_offer(drafts: Drafts, options: PeerOptions) -> Iterator[str]:
    """If the sequences are longer than usual, name their length, and halve it until the run fits."""
    needed = length = drafts({}).sequence_tokens
    while length > USUAL_SEQUENCE_TOKENS:
        length = max(length_to_fit(length // 2), USUAL_SEQUENCE_TOKENS)
        if memory_problem(drafts({"inner.sequence_tokens": length}), options=options) is None:
            yield (
                f"That memory is for sequences of {needed:,} tokens. To use shorter ones, and skip the answers that do not "
                f"fit into them, add --set inner.sequence_tokens={length}"
            )
            return


def _offers(drafts: Drafts, options: PeerOptions) -> Iterator[str]:
    """Each command, and its speed after a short trial of this machine. A trial that fails only leaves out the speed."""
    estimate = replace(options, device=usable_device(options.device)).estimate_memory
    machine = when_idle(estimate(drafts({})))
    flops = functools.cache(lambda: trial_flops(machine))
    with contextlib.suppress(ValueError):  # this run cannot have adapters
        adapters = drafts({"inner.lora_rank": LORA_RANK})
        if memory_problem(adapters, options=options) is None:
            yield f"To train only adapters, run `llm-node ... --lora {LORA_RANK}`"
            if shortage(memory := when_idle(estimate(adapters))) is None:  # otherwise other devices would train
                yield f"  Expected speed: {speed_text(expected_speed(memory, flops=flops()))} tokens/s on this machine alone"
    with contextlib.suppress(ValueError):  # this run cannot have stages
        if shortage(split := suitable_split(drafts, machine)) is None:
            yield offered_command(split)
            yield f"  Expected speed: {offered_speed(split, flops=flops())}"
