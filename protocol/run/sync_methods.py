"""The outer optimizers and codecs that a manifest can name, and what a node without torch must know about each.

Their code is in averaging/rule/outer_optimizers.py and averaging/rule/codecs.py.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

NumPartners = int | Literal["auto", "all"]


@dataclass(frozen=True, kw_only=True)
class OuterMethod:
    """What a run needs to know about an outer optimizer.

    Args:
        defaults: its hyperparameters. `--set sync.outer.NAME=VALUE` changes one.
        short_run: the values that `init` sets instead in a short run (bootstrap/creation/defaults.py).
        state_bytes: the size of its state for each weight.
        partners: what `sync.partners = "auto"` stands for.
        is_adaptive: whether peers raise their inner learning rate in a larger swarm (averaging/rule/swarm_size.py),
            and the pace is automatic even in a long run (averaging/pace.py). The papers' methods assume that both are fixed.
        allows_public_peers: whether the limits on bad updates hold. They do not if a partner's update enters the momentum.
    """

    defaults: Mapping[str, float]
    short_run: Mapping[str, float] | None = None
    state_bytes: int
    partners: NumPartners = "auto"
    is_adaptive: bool = False
    allows_public_peers: bool = False


_SHORT_RUN = {"lr": 1.0, "momentum": 0.4}
"""With few outer steps, a lower rate discards training before the momentum has built up, and a high momentum overshoots."""
DEFAULT_OUTER_OPTIMIZER = "local-momentum"
OUTER_METHODS = {
    "local-momentum": OuterMethod(
        defaults={"momentum": 0.85}, state_bytes=2, is_adaptive=True, allows_public_peers=True
    ),
    "noloco": OuterMethod(
        defaults={"lr": 0.7, "momentum": 0.5, "pull": 1.0}, short_run=_SHORT_RUN, state_bytes=8, partners=1
    ),
    "diloco": OuterMethod(defaults={"lr": 0.7, "momentum": 0.9}, short_run=_SHORT_RUN, state_bytes=8, partners="all"),
}


def check_hyperparameters(optimizer: str, given: Mapping[str, float]) -> None:
    """Raise ValueError, with the remedy, if the outer optimizer cannot use these values."""
    defaults = OUTER_METHODS[optimizer].defaults
    for name, value in given.items():
        if name not in defaults:
            raise ValueError(f"{optimizer} has no hyperparameter {name}; choose from {', '.join(defaults)}")
        if name == "momentum" and not 0.0 <= value < 1.0:
            raise ValueError("sync.outer.momentum must be at least 0, and less than 1")
        if name in ("lr", "pull") and not 0.1 <= value <= 10.0:
            raise ValueError(f"sync.outer.{name} must be between 0.1 and 10")


@dataclass(frozen=True, kw_only=True)
class CodecFormat:
    """What a run needs to know about a codec.

    Args:
        allows_public_peers: whether the exact weights stay secret. The defences take their random seeds from them.
    """

    bytes_per_weight: float
    allows_public_peers: bool = False


CODEC_FORMATS = {
    "4bit": CodecFormat(bytes_per_weight=132 / 256, allows_public_peers=True),
    "fp32": CodecFormat(bytes_per_weight=4.0),
}
