"""The learning-rate schedule: a linear warmup, a plateau, and in the last two fifths of a run a linear decay to a tenth.

All results are shares of the peak learning rate. node/rounds/schedule.py measures the progress of a run.
"""

MAX_WARMUP_SHARE = 0.1
_DECAY_SHARE = 0.4
_FINAL_SHARE = 0.1


def lr_share(done: float, *, num_steps: int, warmup_steps: int) -> float:
    """The share for the next step.

    Args:
        done: the share of the run that is done; 0 in a run without end.
        num_steps: steps taken so far.
        warmup_steps: steps of the warmup. It ends earlier if a tenth of the run is done.
    """
    warmup = max((num_steps + 1) / max(warmup_steps, 1), done / MAX_WARMUP_SHARE)
    return min(warmup, 1.0) * decay_share((1.0 - done) / _DECAY_SHARE)


def decay_share(left: float) -> float:
    """The share while `left` of the decay is still to come. More than 1 means that the decay has not begun."""
    return _FINAL_SHARE + (1.0 - _FINAL_SHARE) * min(max(left, 0.0), 1.0)
