"""The swarms that the benchmark `methods` trains, and their settings.

The main rows train the `1m` preset with the settings that `llm-node init` chooses. Each peer has the
speed of one CPU core, an uplink of 20 Mbit/s, and a latency of 50 ms.

The rows `gpu…` train `10m` on a real GPU, with the same links. Each peer has the simulated speed of an RTX 4090.

The other rows train a *scale model* of 140,000 parameters. Their uplink is to that model what
20 Mbit/s are to one of 300M parameters, so the product chooses that model's partners and slices.
Speeds and lengths are given per period. Here that is always `ExchangePlan.planned_period_s`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Self

from protocol.run.manifest import SyncSpec
from protocol.run.sync_methods import DEFAULT_OUTER_OPTIMIZER, OUTER_METHODS
from tests.benchmarks.methods_runs.texts import KINDS, PACKAGES

NUM_PEERS = 8
TOKENS = 10_800_000
"""The tokens of all peers of a main row: a little over ten per parameter."""
CORE_TOKENS_PER_S = 6000
GPU_TOKENS = 100_000_000
RTX_4090_TOKENS_PER_S = 750_000
"""For `10m`, which needs 75 MFLOP per token. This is a third of the card's 165 TFLOP/s, and is not measured."""
PERIODS = 80
FAST = 4096
"""The speed of a fast peer with the scale model, in tokens per period."""
TINY_MODEL = {
    "model.vocab_size": 512,
    "model.hidden_size": 64,
    "model.intermediate_size": 192,
    "model.num_layers": 2,
    "model.num_heads": 2,
    "model.num_kv_heads": 2,
    "model.tie_embeddings": True,
}
_BATCHES = {"inner.sequence_tokens": 64, "inner.step_sequences": 8, "inner.steps_grow": True}
"""No preset is this small, so the smallest batch size is given. A fast peer can take 8 such steps in a period."""
_RATE = 7e-3
"""For Muon and 8 sequences. A single peer does as well with it as with 1e-2, and worse with 5e-3."""
_LESS_TRAFFIC_ROUND_S = 5.0
"""Three partners in such a round cause less traffic than `diloco`, which has seven in about eight seconds."""


@dataclass(frozen=True, kw_only=True)
class Row:
    """One swarm.

    Args:
        speeds: for each peer, the tokens that it can train on in a period.
        tokens: of all peers. With 0, the run lasts for `periods` instead.
        model: the preset, unless the run fine-tunes.
        device: on which all peers really compute.
        text: one of KINDS, PACKAGES, or a folder with the subfolders "train" and "heldout".
        local_data: the kind of text of each peer, instead of `text`.
        pretraining_steps: above 0, the run fine-tunes a model that has taken these steps on Python code.
        settings: as for `--set`. All others have their defaults.
        grows: whether `tokens` counts as a default length, which the bootstrap node fits to the swarm.
        seed: of the initial weights and the order of the data. Defaults are tuned with 0.
        offline_fraction: the fraction of the run in which each peer is offline.
        home_weights: the number of trained weights that a scale model stands for; 0 for those of the 300M model.
        may_stand_by: False keeps all peers training, as the measurements of the scaling law need.
        finds_pace: whether a bootstrap node runs, and chooses the pace.
        baseline: the key in BASELINES of the lone runs from which the speed-up is read; empty for none.
    """

    speeds: tuple[float, ...]
    tokens: int = 0
    periods: float = PERIODS
    model: str = "1m"
    device: str = "cpu"
    text: str | Path = "python"
    local_data: tuple[str, ...] = ()
    pretraining_steps: int = 0
    settings: Mapping[str, Any] = field(default_factory=lambda: TINY_MODEL | _BATCHES | {"inner.lr": _RATE})
    grows: bool = False
    seed: int = 0
    offline_fraction: float = 0.0
    is_scale_model: bool = True
    home_weights: int = 0
    may_stand_by: bool = True
    finds_pace: bool = True
    baseline: str = "single"

    def with_settings(self, settings: Mapping[str, Any]) -> Self:
        return replace(self, settings={**self.settings, **settings})

    def with_length(self, factor: float) -> Self:
        return replace(self, tokens=round(factor * self.tokens), periods=factor * self.periods)


def alone(swarm: Row, rates: Mapping[float, float]) -> dict[str, Row]:
    """One fast peer that trains 1, 2, 4, … times as long as `swarm`, each time with the best learning rate that was tried."""
    lone = replace(swarm, speeds=swarm.speeds[:1], finds_pace=False).with_settings({"inner.steps_grow": False})
    return {
        f"{swarm.baseline}{length}": lone.with_length(length).with_settings({"inner.lr": rate})
        for length, rate in rates.items()
    }


def _main_row(num_peers: int = NUM_PEERS) -> Row:
    speeds = (CORE_TOKENS_PER_S * SyncSpec().planned_round_s,) * num_peers
    seed = 1 if num_peers > 1 else 0  # the swarm's rules were tuned with 0
    return Row(speeds=speeds, tokens=TOKENS, settings={}, seed=seed, is_scale_model=False, baseline="1m")


def _gpu_row(num_peers: int = NUM_PEERS) -> Row:
    speeds = (RTX_4090_TOKENS_PER_S * SyncSpec().planned_round_s,) * num_peers
    return replace(
        _main_row(), speeds=speeds, tokens=GPU_TOKENS, model="10m", device="cuda", text=PACKAGES, seed=0, baseline="10m"
    )


def _rival(name: str, row: Row) -> Row:
    """As docs/guides/methods.md advises, the manifest names the number of other peers instead of "all"."""
    partners = NUM_PEERS - 1 if OUTER_METHODS[name].partners == "all" else "auto"
    return row.with_settings({"sync.outer_optimizer": name, "sync.partners": partners})


_RIVALS = {name: _rival(name, _main_row()) for name in OUTER_METHODS if name != DEFAULT_OUTER_OPTIMIZER}
EQUAL8 = Row(speeds=(FAST,) * 8)
ADAMW = replace(EQUAL8, settings=TINY_MODEL | _BATCHES | {"inner.optimizer": "adamw"})
_LORA8 = Row(
    speeds=(2 * FAST,) * 8,  # 480 steps; an RTX 4090 would take about 500
    periods=30,  # half an hour, since these adapters have one slice
    text="c++",
    pretraining_steps=2560,
    home_weights=11_000_000,
    settings=_BATCHES | {"inner.lora_rank": 16, "inner.lr": 1e-2},
    baseline="lora_single",
)
MIXES = {
    "crowd_fast": (1, 1),
    "crowd_six": (1, 1) + (1 / 4,) * 4,
    "crowd_all": (1, 1) + (1 / 4,) * 8 + (1 / 8,) * 8,
    "tail": (1,) + (1 / 6,) * 9,
    "spread": tuple(20 ** (-number / 11) for number in range(12)),
    "trio": (1, 1 / 2, 1 / 10),
    "halves": (1,) * 4 + (1 / 5,) * 4,
    "dust": (1, 1, 1) + (1 / 30,) * 7,
}
"""The speeds of unequal swarms, as fractions of FAST."""


def _unequal(mix: str, *, periods: float = PERIODS / 2, seed: int = 0) -> Row:
    row = Row(speeds=tuple(FAST * speed for speed in MIXES[mix]), periods=periods, seed=seed, may_stand_by=False)
    return row.with_settings({"inner.step_sequences": 1, "inner.lr": _RATE / 8**0.5})


GRID = {
    f"{mix}{length}{suffix}": _unequal(mix, periods=periods, seed=seed)
    for length, periods in {"": PERIODS / 2, "_long": 1.5 * PERIODS}.items()
    for seed, suffix in enumerate(("", "_seed1"))
    for mix in ("crowd_fast", "crowd_six", "crowd_all")
}
"""Three mixes, two lengths and two seeds."""

BASELINES = {
    "1m": {
        "ours_1_eighth": _main_row(1).with_length(1 / 8),
        "ours_1_quarter": _main_row(1).with_length(1 / 4),
        "ours_1_half": _main_row(1).with_length(1 / 2),
        "ours_1": _main_row(1),
    },
    "10m": {
        "gpu_1_eighth": _gpu_row(1).with_length(1 / 8),
        "gpu_1_quarter": _gpu_row(1).with_length(1 / 4),
        "gpu_1_half": _gpu_row(1).with_length(1 / 2),
        "gpu_1": _gpu_row(1),
    },
    "single": alone(EQUAL8, {0.5: 1e-2, 1: 1e-2, 2: 1e-2, 4: 7e-3, 8: 5.6e-3}),
    "lora_single": alone(_LORA8, {1: 1e-2, 2: 7e-3, 4: 4e-3, 8: 2.8e-3}),
}
"""Lone runs, the shortest first. Each has a complete learning-rate schedule."""
ROWS = {
    "ours": _main_row(),
    **_RIVALS,
    "ours_less_traffic": _main_row().with_settings({"sync.min_round_s": _LESS_TRAFFIC_ROUND_S}),
    "ours_4": _main_row(4),
    "ours_2": _main_row(2),
    "gpu": _gpu_row(),
    **{f"gpu_{name}": _rival(name, _gpu_row()) for name in _RIVALS},
    **{name: row for rows in BASELINES.values() for name, row in rows.items()},
    "crowd": replace(GRID["crowd_all"], may_stand_by=True),
    "crowd_seed1": replace(GRID["crowd_all_seed1"], may_stand_by=True),
    **GRID,
    "tail": _unequal("tail", seed=2),
    "spread": _unequal("spread", periods=0.75 * PERIODS, seed=3),
    "trio": _unequal("trio", periods=PERIODS, seed=4),
    "halves": _unequal("halves", seed=5),
    "dust": _unequal("dust", periods=0.75 * PERIODS, seed=6),
    "equal8": EQUAL8,
    **{f"fixed{size}": Row(speeds=(FAST,) * size).with_length(NUM_PEERS / size) for size in (2, 4, 16, 32)},
    "equal32": Row(speeds=(FAST,) * 32, tokens=NUM_PEERS * PERIODS * FAST, grows=True),
    "churn": replace(EQUAL8, offline_fraction=1 / 3),
    "lora8": _LORA8,
    "kinds": Row(speeds=(FAST,) * len(KINDS), local_data=KINDS, baseline=""),
    **{f"kinds_{kind}": Row(speeds=(FAST,), local_data=(kind,), baseline="") for kind in KINDS},
}
