"""The bootstrap node cannot measure a script's loss, so a script judges between finished weights (choice.py).

Each script lists its losses of the results that it has measured. Scripts may have different data, and each one's own weights
fit its data best. So only two kinds of script may judge:

    the host's script        its loss is the one that the organiser wants
    a script that agrees     it measures the same loss for a model as that model's publisher, so it has the same data
"""

import math
from collections.abc import Iterable

from protocol.run.invitations import is_organisers_peer
from protocol.run.records import MAX_LOCAL_LOSSES, MAX_LOSS, ROOT_PREFIX_CHARS, FullModelRecord, LocalLosses

SAME_LOSS_FRACTION = 1e-3
"""Two devices that compute the same loss differ by less than this."""


def is_same_loss(loss: float | None, other: float | None) -> bool:
    """Whether two scripts seem to have measured the same weights on the same data."""
    return loss is not None and other is not None and math.isclose(loss, other, rel_tol=SAME_LOSS_FRACTION)


def listed_loss(record: FullModelRecord, root: str) -> float | None:
    """A script's loss of these weights; None if it has not measured them."""
    return record.local_losses.of(root) if record.local_losses else None


def with_loss(listed: LocalLosses | None, root: str, loss: float) -> LocalLosses:
    """The list with one more loss. One that is not finite counts as the highest."""
    loss = max(min(loss, MAX_LOSS), -MAX_LOSS) if math.isfinite(loss) else MAX_LOSS
    losses = (listed.losses if listed else {}) | {root[:ROOT_PREFIX_CHARS]: loss}
    return LocalLosses(losses=dict([*losses.items()][-MAX_LOCAL_LOSSES:]))


def judged_losses(
    trusted: Iterable[FullModelRecord], *, new_root: str, final_root: str, final_loss: float | None
) -> tuple[float, float] | None:
    """A judge's losses of new weights and of the final model, whose publisher has measured `final_loss`. None without a judge."""
    for record in sorted(trusted, key=lambda record: (not is_organisers_peer(record.certificate), record.peer)):
        new, final = listed_loss(record, new_root), listed_loss(record, final_root)
        may_judge = is_organisers_peer(record.certificate) or is_same_loss(final, final_loss)
        if may_judge and new is not None and final is not None:
            return new, final
    return None
