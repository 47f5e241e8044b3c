"""Compares a timed run with two lone runs of different lengths. Each run has `seconds` and a `loss`."""

from collections.abc import Sequence

from tests.benchmarks.harness import cost_of_loss
from tests.benchmarks.results import Figures


def seconds_for(loss: float, lone: Sequence[Figures]) -> tuple[float | None, str]:
    """The time that a lone peer needs for this loss, and what kind of estimate that is."""
    shorter, longer = sorted(lone, key=lambda run: run["seconds"])
    if longer["loss"] >= shorter["loss"]:
        return None, "unknown"
    if loss >= shorter["loss"]:
        return shorter["seconds"], "upper bound"
    if loss < longer["loss"]:
        return longer["seconds"], "lower bound"
    return cost_of_loss(loss, [(run["seconds"], run["loss"]) for run in (shorter, longer)]), "interpolated"


def speedup_at_same_loss(run: Figures, *, lone: Sequence[Figures]) -> Figures:
    """`speedup`, `speedup_at_most` and `estimate`, as tests/benchmarks/clock.py describes them."""
    lone_s, estimate = seconds_for(run["loss"], lone)
    ratio = None if lone_s is None else round(lone_s / run["seconds"], 2)
    if estimate == "upper bound":
        return {"speedup": None, "speedup_at_most": ratio, "estimate": estimate}
    return {"speedup": ratio, "speedup_at_most": None, "estimate": estimate}
