"""The learning-rate schedule: a linear rise, a plateau, and in the last two fifths of a run a linear fall to a tenth.

All results are shares of the peak learning rate. node/rounds/schedule.py measures the progress of a run.
"""

MAX_RISE_SHARE = 0.1
_FALL_SHARE = 0.4
_FINAL_SHARE = 0.1


def lr_share(done: float, *, num_steps: int, warmup_steps: int) -> float:
    """The share for the next step.

    Args:
        done: the share of the run that is done; 0 in a run without end.
        num_steps: steps taken so far.
        warmup_steps: steps of the rise. It ends earlier if a tenth of the run is done.
    """
    rise = max((num_steps + 1) / max(warmup_steps, 1), done / MAX_RISE_SHARE)
    return min(rise, 1.0) * falling_share((1.0 - done) / _FALL_SHARE)


def falling_share(left: float) -> float:
    """The share while `left` of the fall is still to come. More than 1 means that the fall has not begun."""
    return _FINAL_SHARE + (1.0 - _FINAL_SHARE) * min(max(left, 0.0), 1.0)
