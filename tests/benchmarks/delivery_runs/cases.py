"""The factors of a run, and a short list of cases that has every valid pair of their levels.

The export format needs no cases of its own, because each run is exported in every format that it allows.
"""

import itertools
import random
from dataclasses import dataclass

from protocol.run.sync_methods import DEFAULT_OUTER_OPTIMIZER, OUTER_METHODS
from tests.benchmarks.delivery_runs.small_base import NUM_LAYERS

REAL_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
FACTORS = {
    "weights": ("scratch", "all", "adapters"),
    "model": ("decoder", "wrapped"),
    "base": ("bf16", "4bit"),
    "data": ("shared", "local", "memorized"),
    "peers": ("one", "two", "stages"),
    "outer": tuple(OUTER_METHODS),
    "machine": ("ample", "little", "gpu"),
    "precision": ("auto", "int8"),
    "course": ("undisturbed", "resumed"),
}
"""No two factors share the name of a level."""
INVALID_PAIRS = (
    {"4bit", "scratch"},  # only frozen weights can have 4 bits
    {"4bit", "all"},
    {"4bit", "int8"},  # 4-bit weights are not quantized again
    {"stages", "wrapped"},  # `init` refuses these two
    {"stages", "local"},
)
_NUM_ATTEMPTS = 10


@dataclass(frozen=True)
class DeliveryCase:
    """One level of each factor. ROWS have four further levels. The last three apply to the first peer."""

    weights: str = "adapters"
    model: str = "decoder"
    base: str = "bf16"
    data: str = "shared"
    peers: str = "one"
    outer: str = DEFAULT_OUTER_OPTIMIZER
    machine: str = "ample"
    precision: str = "auto"
    course: str = "undisturbed"

    def __str__(self) -> str:
        return ",".join(self.levels)

    @classmethod
    def parse(cls, text: str) -> DeliveryCase:
        """The case with these levels, such as "wrapped,4bit". Other factors keep their defaults."""
        factors = {level: factor for factor, levels in FACTORS.items() for level in levels}
        if not {*text.split(",")} <= factors.keys():
            raise ValueError(f"choose from {', '.join(factors)}")
        return cls(**{factors[level]: level for level in text.split(",")})

    @property
    def levels(self) -> tuple[str, ...]:
        return tuple(vars(self).values())

    @property
    def num_layers(self) -> int:
        """The number of layers of the small base. With only two, activation checkpointing may save nothing, and
        `--save-memory` then leaves it off."""
        return 3 if self.machine == "little" else NUM_LAYERS

    @property
    def formats(self) -> tuple[str, ...]:
        return "merged", *["adapter"] * (self.weights == "adapters"), *["gguf"] * (self.model != "real")

    @property
    def pairs(self) -> set[tuple[str, str]]:
        return {*itertools.combinations(self.levels, 2), *itertools.product(self.levels, self.formats)}


ROWS = {
    "qlora": DeliveryCase(model="real", base="4bit", data="memorized", machine="little"),
    "private": DeliveryCase(model="real", data="local"),
    "full": DeliveryCase(model="real", weights="all"),
    "int8": DeliveryCase(model="real", data="memorized", precision="int8"),
    "fp32": DeliveryCase(model="real", data="memorized", precision="fp32"),
    "rounding": DeliveryCase(weights="barely", data="memorized"),
    "offloading": DeliveryCase(weights="all", peers="two", machine="offloading", course="resumed"),
}
"""`fp32` is the control for `int8`. They use the real model, because its activations have outliers. `rounding` changes
all weights of the small base by less than bf16 can store, as a short fine-tune of a real model does. That lowers the
loss, but is too little for the task."""


def pairwise_cases(seed: int = 0) -> list[DeliveryCase]:
    """The cheapest of several greedy choices. Each takes the case with the most new pairs, until none is missing."""
    cases = [
        DeliveryCase(*levels)
        for levels in itertools.product(*FACTORS.values())
        if not any(pair.issubset(levels) for pair in INVALID_PAIRS)
    ]
    candidates = [(case, case.pairs) for case in cases]
    source = random.Random(seed)

    def attempt() -> list[DeliveryCase]:
        source.shuffle(candidates)
        missing = {pair for _, pairs in candidates for pair in pairs}
        chosen = []
        while missing:
            case, pairs = max(candidates, key=lambda candidate: len(candidate[1] & missing))
            chosen.append(case)
            missing.difference_update(pairs)
        return chosen

    return min((attempt() for _ in range(_NUM_ATTEMPTS)), key=lambda chosen: sum(map(_cost, chosen)))


def _cost(case: DeliveryCase) -> int:
    """The approximate relative CPU time."""
    return (2 if case.machine == "gpu" else 1) * {"one": 1, "two": 2, "stages": 3}[case.peers]
