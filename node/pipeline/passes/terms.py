"""The settings that all stage peers of a run share."""

from dataclasses import dataclass

from node.pipeline.passes.codec import ActivationCodec
from protocol.deadlines import SLOW_REPLY_S
from protocol.identity import RunId


@dataclass(slots=True, kw_only=True)
class StageTerms:
    """Settings of the run that are the same for all stage peers.

    Args:
        slots: most micro-batches that a peer holds between their forward and backward pass.
        has_conversations: whether micro-batches may contain any.
        per_origin: most micro-batches of one first-stage peer that a peer holds at the same time.
        hop_timeout_s: how long a holder waits until the next peer has computed a task, including the time in its queue.
            This changes with the speed of the peers.
    """

    run: RunId
    codec: ActivationCodec
    slots: int
    has_conversations: bool = True
    per_origin: int = 64
    hop_timeout_s: float = SLOW_REPLY_S
