"""Estimates the time that a run still needs, for its steps and besides them."""

import math
from typing import NamedTuple

from protocol.deadlines import AGREEMENT_S
from protocol.run.run_facts import RunFacts
from protocol.run.sizes import exchange_plan, num_trained_per_peer

NUM_CURVE_PARTS = 5
"""The held-out loss is measured after each of this many equal parts of a run (node/rounds/evaluation.py)."""
FORWARD_FRACTION = 0.5
"""Evaluating a token takes up to this fraction of the time of training on it. Adapters come close to that."""


class WorkLeft(NamedTuple):
    """The tokens and the seconds after which a run ends, and the speed of the other peers together."""

    tokens: float = math.inf
    limit_s: float = math.inf
    others_tokens_per_s: float = 0.0

    def training_s(self, tokens_per_s: float) -> float:
        """How long a peer of this speed would still train."""
        return min(self.limit_s, self.tokens / max(tokens_per_s + self.others_tokens_per_s, 1e-9))


ENDLESS = WorkLeft()


def curve_part(done_fraction: float) -> int:
    """The number of the part in progress, from 0."""
    return min(int(NUM_CURVE_PARTS * done_fraction), NUM_CURVE_PARTS - 1)


def overhead_left_s(facts: RunFacts, *, tokens_per_s: float, payload_s: float) -> float:
    """The remaining evaluations and the ending, for a peer with these values in its record."""
    manifest = facts.manifest
    num_evaluations = 2  # of the final model, by the peer and by the bootstrap node
    if not facts.total_rounds:  # otherwise the rounds end at fixed wall-clock times, whatever is done in them
        num_evaluations += NUM_CURVE_PARTS - 1 - curve_part(facts.ledger.used_fraction)
    heldout_tokens = 0 if manifest.kind == "custom" else manifest.data.heldout_tokens
    evaluation_s = FORWARD_FRACTION * heldout_tokens / tokens_per_s if tokens_per_s else 0.0
    plan = exchange_plan(manifest)
    # Each slice is averaged once more, and then the result is sent in fp32.
    num_payloads = plan.num_slices + 4 * num_trained_per_peer(manifest) / plan.payload_bytes
    return num_evaluations * evaluation_s + num_payloads * payload_s + AGREEMENT_S
