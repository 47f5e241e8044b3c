"""The swarms that the benchmark `speedup` trains, and their settings."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

from protocol.manifest import UPLINK_BYTES_PER_S
from tests.benchmarks import small_model

ROUNDS = 80
TINY_MODEL = {
    "model.vocab_size": 512,
    "model.hidden_size": 64,
    "model.intermediate_size": 192,
    "model.num_layers": 2,
    "model.num_heads": 2,
    "model.num_kv_heads": 2,
    "inner.sequence_tokens": 64,
    "inner.step_sequences": 8,
    "inner.lr": 7e-3,
}
"""140,000 parameters. No preset is this small, so the learning rate is given. A single peer does as well with it as
with 1e-2, and worse with 5e-3."""


@dataclass(frozen=True, kw_only=True)
class Row:
    """One swarm.

    Args:
        steps: for each peer, the inner steps that it can take in a round.
        method: peers: real peers; diloco and synchronous: the reference versions in references.py.
        model: as for `llm-node init --model`.
        shape: settings of the manifest that define the model and the size of a step.
        settings: further settings of the manifest. All others have their defaults.
        offline_share: the share of the run in which each peer is offline.
    """

    steps: tuple[float, ...]
    method: Literal["peers", "diloco", "synchronous"] = "peers"
    rounds: int = ROUNDS
    model: str = "1m"
    shape: Mapping[str, Any] = field(default_factory=TINY_MODEL.copy)
    settings: Mapping[str, Any] = field(default_factory=dict)
    heldout_tokens: int = 65_537
    offline_share: float = 0.0
    uplink_bytes_per_s: float = UPLINK_BYTES_PER_S
    seed: int = 0

    @property
    def relative_work(self) -> float:
        """The steps of all peers together, divided by those of `single1`."""
        return sum(self.steps) / 8 * self.rounds / ROUNDS * (1.0 - self.offline_share)


_CROWD = (8,) * 2 + (2,) * 8 + (1,) * 8
_EQUAL8 = Row(steps=(8,) * 8)

SINGLE_PEER = {
    f"single{length}": Row(steps=(8,), rounds=length * ROUNDS, settings={"inner.lr": rate})
    for length, rate in {1: 1e-2, 2: 1e-2, 4: 7e-3, 8: 5.6e-3}.items()
}
"""One peer that trains 1, 2, 4 and 8 times as long as the swarms, each time with the best learning rate that was tried."""

DEFAULT = {
    "fast2": Row(steps=(8, 8)),
    "equal8": _EQUAL8,
    "crowd": Row(steps=_CROWD),
    "churn": replace(_EQUAL8, offline_share=1 / 3),
    "diloco8": replace(_EQUAL8, method="diloco", settings={"inner.lr": 14e-3, "inner.weight_decay": 0.04}),
    "synchronous8": replace(_EQUAL8, method="synchronous", settings={"inner.lr": 14e-3}),
}
FULL = DEFAULT | {"equal32": Row(steps=(8,) * 32)}

OTHER_SETTINGS = {
    "crowd_1m": Row(
        steps=_CROWD,
        rounds=30,
        shape={f"model.{name}": value for name, value in small_model.MODEL.model_dump().items()}
        | {"inner.sequence_tokens": small_model.SEQUENCE_TOKENS, "inner.step_sequences": small_model.SEQUENCES},
        heldout_tokens=8192,
    ),
    "adamw4": Row(steps=(8,) * 4, settings={"inner.optimizer": "adamw", "inner.lr": 1.5e-3}),
    "adamw4_high_rate": Row(steps=(8,) * 4, settings={"inner.optimizer": "adamw", "inner.lr": 3e-3}),
    "short32": Row(steps=(8,) * 32, rounds=24),
    "lora4": Row(
        steps=(2,) * 4,
        rounds=16,
        model="HuggingFaceTB/SmolLM2-135M",
        shape={"inner.lora_rank": 8, "inner.sequence_tokens": 64, "inner.step_sequences": 2},
        settings={"sync.snapshot_rounds": 1000},  # checking snapshots would take longer than the training
        heldout_tokens=1025,
    ),
    "stages8": Row(
        steps=(200,) * 8,  # single passes; an iteration needs about twenty
        rounds=24,
        settings={"pipeline.stages": 2, "pipeline.microbatches": 2},
    ),
    "slow_links4": Row(
        steps=(8,) * 4,
        settings={"sync.round_s": 16.0, "sync.snapshot_rounds": 1000},
        uplink_bytes_per_s=6000.0,  # one payload takes three quarters of a round
    ),
}
"""Checks that the averaging rule also works beyond the settings that it was tuned on. Their losses cannot be compared with
those of SINGLE_PEER."""
