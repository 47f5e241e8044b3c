"""The outer optimizers and codecs that a manifest can name, and what a node without torch must know about each.

Their code is in averaging/rule/outer_optimizers.py and averaging/rule/codecs.py.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

NumPartners = int | Literal["auto", "all"]


@dataclass(frozen=True, kw_only=True)
class Hyperparameter:
    """A number of an outer optimizer. A manifest with a value outside the bounds is refused."""

    default: float
    min: float
    max: float


@dataclass(frozen=True, kw_only=True)
class OuterMethod:
    """What a run needs to know about an outer optimizer.

    Args:
        hyperparameters: `--set sync.outer.NAME=VALUE` changes one.
        short_run: the values that `init` sets instead in a short run or a pipeline (bootstrap/creation/defaults.py).
        state_bytes: the size of its state for each weight.
        partners: what `sync.partners = "auto"` stands for.
        is_adaptive: whether peers raise their inner learning rate in a larger swarm (averaging/rule/swarm_size.py),
            and the pace is automatic even in a long run (averaging/pace.py). The papers' methods assume that both are fixed.
        allows_public_peers: whether the limits on bad updates hold. They do not if a partner's update enters the momentum.
    """

    hyperparameters: Mapping[str, Hyperparameter]
    short_run: Mapping[str, float] | None = None
    state_bytes: int
    partners: NumPartners = "auto"
    is_adaptive: bool = False
    allows_public_peers: bool = False

    @property
    def defaults(self) -> dict[str, float]:
        """The default of each hyperparameter."""
        return {name: hyperparameter.default for name, hyperparameter in self.hyperparameters.items()}


_SHORT_RUN = {"lr": 1.0, "momentum": 0.4}
"""With few outer steps, a lower rate discards training before the momentum has built up, and a high momentum overshoots."""
DEFAULT_OUTER_OPTIMIZER = "local-momentum"
OUTER_METHODS = {
    "local-momentum": OuterMethod(
        hyperparameters={"momentum": Hyperparameter(default=0.85, min=0.0, max=0.999)},
        state_bytes=2,
        is_adaptive=True,
        allows_public_peers=True,
    ),
    "noloco": OuterMethod(
        hyperparameters={
            "lr": Hyperparameter(default=0.7, min=0.001, max=10.0),
            "momentum": Hyperparameter(default=0.5, min=0.0, max=0.999),
            "pull": Hyperparameter(default=1.0, min=0.1, max=10.0),
        },
        short_run=_SHORT_RUN,
        state_bytes=8,
        partners=1,
    ),
    "diloco": OuterMethod(
        hyperparameters={
            "lr": Hyperparameter(default=0.7, min=0.001, max=10.0),
            "momentum": Hyperparameter(default=0.9, min=0.0, max=0.999),
        },
        short_run=_SHORT_RUN,
        state_bytes=8,
        partners="all",
    ),
}


def check_hyperparameters(optimizer: str, given: Mapping[str, float]) -> None:
    """Raise ValueError, with the remedy, if the outer optimizer cannot use these values."""
    known = OUTER_METHODS[optimizer].hyperparameters
    for name, value in given.items():
        if name not in known:
            raise ValueError(f"{optimizer} has no hyperparameter {name}; choose from {', '.join(known)}")
        if not known[name].min <= value <= known[name].max:
            raise ValueError(f"sync.outer.{name} must be between {known[name].min:g} and {known[name].max:g}")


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
