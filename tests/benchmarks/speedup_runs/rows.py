"""The swarms that the benchmark `speedup` trains, and their settings.

All peers are *at home*: their uplink is to the row's model what 20 Mbit/s are to a model of 300M parameters. So the
product chooses the partners and slices that it would choose for that model (see setup.py). Speeds and lengths are given
per period. Here that is always `ExchangePlan.planned_period_s`. The `fibre` rows have five times that uplink, which the
product is not told.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

PERIODS = 80
FAST = 64
"""The speed of a fast peer, in sequences per period."""
TINY_MODEL = {
    "model.vocab_size": 512,
    "model.hidden_size": 64,
    "model.intermediate_size": 192,
    "model.num_layers": 2,
    "model.num_heads": 2,
    "model.num_kv_heads": 2,
    "model.tie_embeddings": True,
    "inner.sequence_tokens": 64,
}
"""140,000 parameters."""
LARGE_BATCHES = {"inner.step_sequences": 8, "inner.steps_grow": True}
SMALL_BATCHES = {"inner.step_sequences": 1, "inner.steps_grow": True}
"""No preset is this small, so the smallest batch size is given. A fast peer could take 8 or 64 such steps in a period."""
ADAMW = LARGE_BATCHES | {"inner.optimizer": "adamw"}
_RATE = 7e-3
"""For Muon and 8 sequences. A single peer does as well with it as with 1e-2, and worse with 5e-3."""


@dataclass(frozen=True, kw_only=True)
class Row:
    """One swarm.

    Args:
        speeds: for each peer, the sequences that it can train on in a period.
        text: Python's standard library, or torch's C++ headers.
        is_fine_tuning: whether to start from the model that the row `pretrained` has trained.
        shape: settings of the manifest that define the model.
        settings: further settings of the manifest. All others have their defaults.
        offline_fraction: the fraction of the run in which each peer is offline.
        uplink_factor: the real uplinks, divided by the one that the manifest assumes.
        home_weights: the number of trained weights that the row stands for; 0 for those of the 300M model.
        finds_pace: whether `init` and a bootstrap node choose the pace. Otherwise all rounds have the planned length.
        counts_tokens: whether the run ends after the tokens of `periods` periods, instead of after their time.
        curve: the name of the rows of a single peer that this row is compared with; empty for none.
    """

    speeds: tuple[float, ...]
    periods: int = PERIODS
    text: Literal["python", "c++"] = "python"
    is_fine_tuning: bool = False
    shape: Mapping[str, Any] = field(default_factory=TINY_MODEL.copy)
    settings: Mapping[str, Any] = field(default_factory=lambda: LARGE_BATCHES | {"inner.lr": _RATE})
    offline_fraction: float = 0.0
    uplink_factor: float = 1.0
    home_weights: int = 0
    finds_pace: bool = False
    counts_tokens: bool = False
    curve: str = "single"
    seed: int = 0

    @property
    def relative_work(self) -> float:
        """Roughly the time that this row takes, in units of `single1`. Each peer's exchanges cost time too."""
        exchanges = 0.7 * self.uplink_factor * (len(self.speeds) > 1)
        return sum(speed / FAST + exchanges for speed in self.speeds) * self.periods / PERIODS


def alone(swarm: Row, rates: Mapping[int, float]) -> dict[str, Row]:
    """One fast peer that trains 1, 2, 4, … times as long as `swarm`, each time with the best learning rate that was tried."""
    return {
        f"{swarm.curve}{length}": replace(
            swarm,
            speeds=swarm.speeds[:1],
            finds_pace=False,
            periods=length * swarm.periods,
            settings={**swarm.settings, "inner.steps_grow": False, "inner.lr": rate},
        )
        for length, rate in rates.items()
    }


def synchronous(swarm: Row, *, rate: float) -> Row:
    """One peer with the speed and the batch of all peers together. That equals averaging their gradients in every step."""
    sequences = len(swarm.speeds) * swarm.settings["inner.step_sequences"]
    return replace(
        swarm,
        speeds=(sum(swarm.speeds),),
        finds_pace=False,
        settings={**swarm.settings, "inner.step_sequences": sequences, "inner.steps_grow": False, "inner.lr": rate},
    )


_EQUAL8 = Row(speeds=(FAST,) * 8, finds_pace=True)
_GPU8 = replace(_EQUAL8, settings=SMALL_BATCHES | {"inner.lr": _RATE / 8**0.5})
_LORA8 = replace(
    _EQUAL8,
    speeds=(2 * FAST,) * 8,  # 480 steps; an RTX 4090 would take about 500
    periods=30,  # half an hour, since these adapters have one slice
    text="c++",
    is_fine_tuning=True,
    shape={"inner.sequence_tokens": 64},
    home_weights=11_000_000,
    settings=LARGE_BATCHES | {"inner.lora_rank": 16, "inner.lr": 1e-2},
    curve="lora_single",
)
_CROWD = replace(_GPU8, speeds=(FAST,) * 2 + (FAST / 4,) * 8 + (FAST / 8,) * 8)

PRETRAINED = Row(speeds=(FAST,), periods=4 * PERIODS, settings=ADAMW, curve="")
"""The model that is fine-tuned. It was trained with AdamW, as most pretrained models were."""

CURVES = {
    "single": alone(_EQUAL8, {1: 1e-2, 2: 1e-2, 4: 7e-3, 8: 5.6e-3}),
    "lora_single": alone(_LORA8, {1: 1e-2, 2: 7e-3, 4: 4e-3, 8: 2.8e-3}),
}

DEFAULT = {
    "fibre_crowd": replace(_CROWD, uplink_factor=5.0),
    "lora8": _LORA8,
    "lora8_sync": synchronous(_LORA8, rate=5.6e-3),
}
"""The synchronous row has twice the rate of the single peer that trains as many tokens. Other rates were not tried."""
FULL = DEFAULT | {
    "fibre32": replace(_EQUAL8, speeds=(FAST,) * 32, uplink_factor=5.0),
    "churn": replace(_EQUAL8, offline_fraction=1 / 3),
}
