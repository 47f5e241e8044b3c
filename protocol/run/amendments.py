"""Changes of a running run's settings (`llm-node amend`). They are part of the signed control record.

Only the fields below and the pace (round_times.py) can change. So no amendment can alter who may join, whose data is
read, or the most averaging traffic that volunteers were told to expect.
"""

from collections.abc import Sequence
from typing import Annotated

from pydantic import Field

from protocol.run.manifest import MAX_TOTAL_EPOCHS, MAX_TOTAL_S, MAX_TOTAL_TOKENS, Manifest
from protocol.run.records import LedgerState, Round
from protocol.wire.messages import Hash, Message

MAX_RATE_CHANGES = 32
MAX_LENGTH_CHANGES = 16
MAX_DATA_NOTES = 16

NumTokens = Annotated[int, Field(ge=0, le=MAX_TOTAL_TOKENS)]


class RateChange(Message):
    """Replaces `inner.lr` from `from_round` until the next change."""

    from_round: Round
    lr: Annotated[float, Field(gt=0.0, le=1.0)]


class TokenWorth(Message):
    """The progress of a run with an automatic length (bootstrap/amendments/length_setter.py)."""

    used_tokens: Annotated[float, Field(ge=0.0, le=MAX_TOTAL_TOKENS)]
    missing_tokens: Annotated[float, Field(ge=0.0, le=MAX_TOTAL_TOKENS)]
    """What one peer would still have to train."""
    efficiency: Annotated[float, Field(gt=0.0, le=1.0)] = 1.0
    """What a token of the swarm is worth, relative to one of a single peer."""

    def advance(self, used_tokens: float, *, efficiency: float) -> TokenWorth:
        """The progress at a later time. The tokens in between count with the lower of the two efficiencies."""
        used_tokens = max(used_tokens, self.used_tokens)  # the swarm's ledger falls back while peers are out of sight
        gained = (used_tokens - self.used_tokens) * min(efficiency, self.efficiency)
        missing_tokens = max(self.missing_tokens - gained, 0.0)
        return TokenWorth(used_tokens=used_tokens, missing_tokens=missing_tokens, efficiency=efficiency)


class LengthChange(Message):
    """Replaces the three lengths of `SyncSpec`. The other fields say where the run stood then, so that the
    learning rate goes on without a jump."""

    from_round: Round
    total_tokens: NumTokens
    total_s: Annotated[int, Field(ge=0, le=MAX_TOTAL_S)]
    total_epochs: Annotated[float, Field(ge=0.0, le=MAX_TOTAL_EPOCHS)] = 0.0
    num_steps: Round
    done_fraction: Annotated[float, Field(ge=0.0, le=1.0)]
    """The fraction of the new length that was done."""
    lr_scale: Annotated[float, Field(ge=0.0, le=1.0)]
    """What the decay had left of the peak learning rate."""
    worth: TokenWorth | None = None
    """None if the organiser has chosen this length."""

    @property
    def warms_up(self) -> bool:
        """Whether the learning rate may rise again. That loosens the check of checkpoints, so peers must not cause it."""
        return self.lr_scale < 1.0 and self.worth is None


class DataChange(Message):
    """The run's present data."""

    plan: Hash
    """The blob with the `DataPlan`."""
    epoch_units: Annotated[int, Field(ge=1, le=MAX_TOTAL_TOKENS)]
    """`DataPlan.epoch_units`, for nodes that do not read the plan."""
    since: LedgerState = LedgerState()
    """No mixture of the plan begins later than this. A rollback moves it back."""


class DataNote(Message):
    """One use of `llm-node amend --data`."""

    from_round: Round
    added_tokens: NumTokens


def rate_factor(manifest: Manifest, changes: Sequence[RateChange], *, round: int) -> float:
    """The peak learning rate in a round, divided by that of the manifest."""
    rates = [change.lr for change in changes if change.from_round <= round]
    return rates[-1] / manifest.inner.lr if rates and manifest.kind != "custom" else 1.0


def with_rate_change(changes: Sequence[RateChange], new: RateChange) -> list[RateChange]:
    """The newest changes before `new`, and `new`."""
    return [*(change for change in changes if change.from_round < new.from_round), new][-MAX_RATE_CHANGES:]
