"""Tells people which stages a machine holds, and which machines a run lacks.

A sum of memory would mislead, because each machine needs some for itself and holds only whole stages. So `train`, `init`,
`estimate` and a waiting run all name a number of machines and the memory of each, which they find by packing the stages.
"""

import bisect
from collections.abc import Iterable, Sequence

from node.units import duration, format_ranges, gibibytes
from protocol.helpers.safe_text import printable
from protocol.run.manifest import Manifest
from protocol.run.records import PeerRecord, StageMemory
from protocol.run.stages import have_room, missing_stages, offers_of

_HUNDREDTH_GIB = 2**30 / 100


def missing_stages_text(records: Iterable[PeerRecord], stages: range) -> str:
    """Why the run waits, without the last full stop; empty if no stage is missing. `records` are those of live nodes."""
    records = list(records)
    if not missing_stages(records, stages):
        return ""
    if not (offers := offers_of(records, stages)):
        return f"The run waits for machines that hold its {len(stages)} stages"
    present = [offer.memory for offer in offers.values()]
    awaited = max(
        filter(None, (offer.awaited for offer in offers.values())), key=lambda machine: machine.wait_s, default=None
    )
    absent = awaited and f"{printable(awaited.name)}, which has the newest weights of a missing stage"
    if not have_room(present, stages):
        lacking = machines_text(max(present, key=lambda memory: memory.room_bytes), present=present)
        return f"The run waits for {absent or 'more machines'}. The swarm lacks {lacking}"
    if awaited is not None:
        return f"The run waits for {absent}. After {duration(awaited.wait_s)} in all, it continues from older weights"
    return "The machines have enough memory. The run waits until they have loaded all stages"


def machines_text(like: StageMemory, *, present: Sequence[StageMemory] = ()) -> str:
    """The machines that a run needs, such as "1 machine with 3.0 GiB of memory, or 2 with 1.8 GiB each". See
    `machine_bytes` for the arguments."""
    numbers = sorted({1, 2, 3, num_machines(like, present=present) or 1}, reverse=True)
    fewest = {machine_bytes(like, number, present=present): number for number in numbers}
    (alone, _), *others = sorted(fewest.items(), key=lambda item: item[1])
    first = f"1 machine with {gibibytes(alone)} of {'VRAM' if like.is_vram else 'memory'}"
    return ", or ".join([first, *(f"{number} with {gibibytes(size)} each" for size, number in others)])


def num_machines(like: StageMemory, *, present: Sequence[StageMemory] = ()) -> int | None:
    """How many machines of this size are needed besides the present ones; None if a stage is too large for them."""
    stages = range(len(like.stage_bytes))
    found = bisect.bisect(
        range(len(stages) + 1), False, key=lambda number: have_room([*present, *[like] * number], stages)
    )
    return found if found <= len(stages) else None


def machine_bytes(like: StageMemory, number: int, *, present: Sequence[StageMemory] = ()) -> int:
    """The memory that `join` needs on each of `number` machines, so that they and the present ones hold all stages.

    They have a device like that of `like`. The result is one that `gibibytes` prints without rounding.
    """

    def total_bytes(step: int) -> int:
        return int(_HUNDREDTH_GIB * max(step, 100 + 10 * (step - 100)))

    def is_enough(step: int) -> bool:
        new = like.model_copy(update={"room_bytes": total_bytes(step) - like.overhead_bytes})
        return have_room([*present, *[new] * number], range(len(like.stage_bytes)))

    last_step = int((like.overhead_bytes + sum(like.stage_bytes)) / _HUNDREDTH_GIB) + 1
    return total_bytes(bisect.bisect(range(last_step), False, key=is_enough))


def held_stages_text(manifest: Manifest, stages: Sequence[int]) -> str:
    """A machine's stages as text, such as "stages 0–2 of 6 (layers 0–9)"."""
    if not stages:
        return "no stages"
    layers = manifest.decoder.stage_layers(len(manifest.stages))
    held = (layer for stage in stages for layer in layers[stage])
    return f"{format_ranges('stage', stages)} of {len(layers)} ({format_ranges('layer', held)})"
