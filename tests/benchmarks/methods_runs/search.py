"""Tunes a rival by coordinate descent, starting from the values that `llm-node init` chooses.

A trial of a main row has fewer tokens, and peers that are slower by the same factor. So it has as many
outer steps, on which the best momentum depends. Peers then choose smaller batches, and scale their
learning rate with the batch size. So the search is for a factor of that rate.
"""

import math
from collections.abc import Mapping
from dataclasses import replace

from protocol.run.sync_methods import OUTER_METHODS
from tests.benchmarks.methods_runs.rows import Row

Tuning = dict[str, float]

TRIAL_FRACTION = 1 / 8
GRIDS = {
    "inner_lr_factor": (0.125, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0),
    "momentum": (0.0, 0.2, 0.4, 0.6, 0.75, 0.9),
    "lr": (0.35, 0.5, 0.7, 1.0, 1.3),
}


def tuned(row: Row, tuning: Tuning) -> Row:
    """The row with these hyperparameters."""
    outer = {f"sync.outer.{name}": value for name, value in tuning.items() if name != "inner_lr_factor"}
    return replace(row, lr_factor=tuning["inner_lr_factor"]).with_settings(outer)


def as_trial(row: Row) -> Row:
    """The cheaper run that stands for this row in the search. A scale model is cheap already."""
    if row.is_scale_model:
        return row
    return replace(row.with_length(TRIAL_FRACTION), speeds=tuple(TRIAL_FRACTION * speed for speed in row.speeds))


def trial_name(name: str, tuning: Tuning) -> str:
    """The name of the stored row."""
    return f"search/{name}/" + ",".join(f"{setting}={value:g}" for setting, value in tuning.items())


def next_tuning(name: str, row: Row, losses: Mapping[str, float]) -> Tuning:
    """Repeat the search with the known `losses`, by `trial_name`. Returns the first tuning without a loss, or else the best."""
    best = {"inner_lr_factor": 1.0}
    if method := OUTER_METHODS.get(row.settings.get("sync.outer_optimizer", "")):
        best |= method.short_run or method.defaults
    if trial_name(name, best) not in losses:
        return best
    for setting in (setting for setting in GRIDS if setting in best):
        higher = [value for value in GRIDS[setting] if value > best[setting]]
        lower = [value for value in reversed(GRIDS[setting]) if value < best[setting]]
        start = best
        for values in (higher, lower):
            for value in values if best is start else ():
                tried = best | {setting: value}
                if (loss := losses.get(trial_name(name, tried))) is None:
                    return tried
                if math.isnan(loss) or loss >= losses[trial_name(name, best)]:
                    break
                best = tried
    return best
