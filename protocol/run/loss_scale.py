"""How to judge the size of a run's loss, and what to do if it is too high."""

import math

from protocol.run.manifest import Manifest


def has_known_loss_scale(manifest: Manifest) -> bool:
    """Whether the loss is in nats per token. Otherwise it may have any size and sign."""
    return manifest.kind != "custom"


def guessing_loss(manifest: Manifest) -> float:
    """The loss of random guessing; infinite if it is not known."""
    return math.log(manifest.model.vocab_size) if has_known_loss_scale(manifest) else math.inf


def loss_margin(manifest: Manifest, *, nats: float, at: float) -> float:
    """A tolerance for comparing with the loss `at`. If the scale of the loss is not known, it grows with `at`."""
    return nats if has_known_loss_scale(manifest) else nats * max(1.0, abs(at))


def divergence_remedy(manifest: Manifest) -> str:
    """What to do if the run has diverged. Volunteers read it too, so its command is not completed for their home."""
    how = "in the script" if manifest.kind == "custom" else "(amend --lr)"
    return f"The organiser should set a lower learning rate {how} and roll back, or start a new run"
