"""The learning-rate schedule.

It follows the time since the run began, not the number of steps, because peers take different numbers of steps per round.
"""

from __future__ import annotations

_FALL_SHARE = 0.4
_FINAL_SHARE = 0.1


def learning_rate(
    position: float, peak: float, *, warmup: float, total: float = 0.0, fall_from: float | None = None
) -> float:
    """The learning rate: a linear rise, a plateau, and in the last two fifths of a finite run a linear fall to a tenth.

    Args:
        position: rounds since the run began, including the fraction of the present one.
        peak: learning rate of the plateau.
        warmup: number of rounds of the rise.
        total: number of rounds of the run; 0 for a run without end.
        fall_from: the position at which the fall begins, if the organiser has ended the run early.
    """
    rise = min(1.0, max(position, 0.01) / warmup) if warmup else 1.0
    if not total:
        return peak * rise
    fall_rounds = _FALL_SHARE * total if fall_from is None else max(total - fall_from, 1.0)
    left = min(1.0, max(0.0, total - position) / fall_rounds)
    return peak * rise * (_FINAL_SHARE + (1.0 - _FINAL_SHARE) * left)
