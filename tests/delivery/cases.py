"""The factors of a run, and a short list of cases that has every valid pair of their levels.

The export format needs no cases of its own, because each run is exported in every format that it allows.
"""

from dataclasses import dataclass

from protocol.run.sync_methods import DEFAULT_OUTER_OPTIMIZER, OUTER_METHODS
from tests.delivery.small_base import NUM_LAYERS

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
PAIRWISE_CASES = (
    "adapters,decoder,4bit,memorized,two,noloco,gpu,auto,resumed",
    "adapters,decoder,4bit,shared,stages,noloco,gpu,auto,resumed",
    "adapters,decoder,bf16,shared,two,local-momentum,gpu,int8,undisturbed",
    "adapters,wrapped,4bit,local,one,local-momentum,ample,auto,undisturbed",
    "adapters,wrapped,4bit,memorized,one,diloco,little,auto,resumed",
    "all,decoder,bf16,local,two,noloco,ample,auto,resumed",
    "all,decoder,bf16,memorized,stages,local-momentum,little,int8,resumed",
    "all,decoder,bf16,shared,one,diloco,ample,auto,undisturbed",
    "all,decoder,bf16,shared,two,diloco,gpu,auto,undisturbed",
    "all,wrapped,bf16,local,one,noloco,little,int8,undisturbed",
    "scratch,decoder,bf16,memorized,stages,diloco,ample,int8,undisturbed",
    "scratch,wrapped,bf16,local,one,diloco,gpu,auto,resumed",
    "scratch,wrapped,bf16,memorized,one,noloco,little,int8,resumed",
    "scratch,wrapped,bf16,shared,two,local-momentum,little,int8,resumed",
)
"""A test fails if a valid pair of levels is in none of these cases."""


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
