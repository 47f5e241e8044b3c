"""The learning-rate schedule: a linear rise, a plateau, and in the last two fifths of a run a linear fall to a tenth.

All results are shares of the peak learning rate. node/rounds/schedule.py measures the progress of a run.
"""

MAX_RISE_SHARE = 0.1
_FALL_SHARE = 0.4
_FINAL_SHARE = 0.1
_LEARNT_LOSS = 0.1


def lr_share(done: float, *, num_steps: int, warmup_steps: int) -> float:
    """The share for the next step.

    Args:
        done: the share of the run that is done; 0 in a run without end.
        num_steps: steps taken so far.
        warmup_steps: steps of the rise. It ends earlier if a tenth of the run is done.
    """
    rise = max((num_steps + 1) / max(warmup_steps, 1), done / MAX_RISE_SHARE)
    return min(rise, 1.0) * falling_share((1.0 - done) / _FALL_SHARE)


def loss_factor(loss: float) -> float:
    """A further factor for a batch that the model already knows: below 0.1 nats per token, the rate falls with the loss.

    Muon normalises its steps, so they keep their size when the gradient vanishes. Such steps destroy what a published model
    knew (docs/decisions.md). An unknown loss (NaN) gives 1.
    """
    return max(loss, 0.0) / _LEARNT_LOSS if loss < _LEARNT_LOSS else 1.0


def falling_share(left: float) -> float:
    """The share while `left` of the fall is still to come. More than 1 means that the fall has not begun."""
    return _FINAL_SHARE + (1.0 - _FINAL_SHARE) * min(max(left, 0.0), 1.0)
