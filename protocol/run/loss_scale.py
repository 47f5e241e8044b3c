"""How to judge the size of a run's loss, and what to do if it is too high."""

import math

from protocol.run.manifest import Manifest

MEMORIZED_LOSS = 0.1
"""Above this loss, a model gets some answers wrong. Below it, a loss that does not fall is no reason for a warning."""
MAX_RISE = 0.02
"""The loss of good weights varies by up to this fraction from round to round."""
MIN_RISE = 0.01
"""Losses that differ by less than this are equally good, also if they are near zero."""
MAX_PUBLIC_RISE = 0.5
MIN_PUBLIC_RISE_NATS = 1.0
FEW_TOKENS = 1000
TOKENS_PER_PAIR = 4
"""The DPO loss of a pair varies by about half a nat, and so like the mean loss of this many tokens."""


def has_known_loss_scale(manifest: Manifest) -> bool:
    """Whether the loss is in nats per token or pair. Otherwise it may have any size and sign."""
    return manifest.kind != "custom"


def guessing_loss(manifest: Manifest) -> float:
    """The loss of random guessing; infinite if it is not known."""
    if manifest.dpo_beta:
        return math.log(2)
    return math.log(manifest.model.vocab_size) if has_known_loss_scale(manifest) else math.inf


def loss_margin(manifest: Manifest, *, nats: float, at: float) -> float:
    """A tolerance for comparing with the loss `at`. If the scale of the loss is not known, it grows with `at`."""
    return nats if has_known_loss_scale(manifest) else nats * max(1.0, abs(at))


def loss_tolerance(loss: float) -> float:
    """Weights whose loss is higher by at most this much are equally good."""
    return max(MAX_RISE * abs(loss), MIN_RISE)


def loss_noise(num_tokens: int) -> float:
    """A loss on n < FEW_TOKENS tokens is too noisy to rank similar checkpoints, so it may be 1 / √n nats higher.
    Otherwise a small run could end, by chance, with a checkpoint that has not yet learnt its answers."""
    return 1 / math.sqrt(num_tokens) if 0 < num_tokens < FEW_TOKENS else 0.0


def heldout_noise(manifest: Manifest, num_tokens: int = 0) -> float:
    """The `loss_noise` of a language model on this many tokens; by default, on its held-out set."""
    if manifest.dpo_beta:
        return loss_noise(TOKENS_PER_PAIR * manifest.data.heldout_pairs)
    return loss_noise(num_tokens or manifest.data.heldout_tokens)


def damage_margin(loss: float, guessing_loss: float) -> float:
    """Training on other data can raise this loss a lot. Only a rise of half the way to random guessing shows damage."""
    return max(MAX_PUBLIC_RISE * (guessing_loss - loss), MIN_PUBLIC_RISE_NATS)


def divergence_remedy(manifest: Manifest) -> str:
    """What to do if the run has diverged. Volunteers read it too, so its command is not completed for their home.
    It names no organiser, because the reader may be training alone."""
    how = "in the script" if manifest.kind == "custom" else "(amend --lr)"
    return f"The remedy is a lower learning rate {how} and a rollback, or a new run"
