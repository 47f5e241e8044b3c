"""What a peer has contributed, as it is reported when the peer ends."""

from dataclasses import dataclass, field


@dataclass(frozen=True, kw_only=True)
class Summary:
    """What a peer contributed in this session. With `--events`, these are the fields of the last event, `summary`."""

    rounds: int
    tokens: int
    exchanges_ok: int
    exchanges_failed: int
    sent_bytes: int
    received_bytes: int
    heldout_loss_start: float | None
    heldout_loss_end: float | None
    time_to_first_step_s: float | None
    finished: bool
    time_s: dict[str, float] = field(default_factory=dict)
    """The seconds since the command began, by activity (protocol/helpers/time_account.py)."""
    stages: list[int] | None = None
    """The pipeline stages that this machine held at the end; None if it trained the full model."""
    agreed: bool | None = None
    """Whether this peer has the same final model as the others; None if it left before the run ended."""
    is_approved: bool = False
    """Whether the bootstrap node has approved this peer's final model."""
    initial_loss: float | None = None
    """`heldout_loss_start`, if that was measured on the weights that the run began with."""
    loss_unit: str = "token"
    evaluation_set: str = "held-out"
    """What the two losses are measured on."""
    unit: str = "tokens"
    """What `tokens` counts."""
    privacy: str = ""
    """A sentence about the protection of the local data; empty without `noise`."""
    divergence: str = ""
    """What to do, if training has diverged; otherwise empty."""
    little_change: str = ""
    """What to do, if the finished run has hardly improved the model; otherwise empty."""
    hand_over_problem: str = ""
    """A sentence, if this peer leaves with training that no other node has; otherwise empty."""
    has_failed_to_save: bool = False
    """Whether the last attempt to save a checkpoint has failed."""
    is_stopped: bool = False
    """Whether the owner has stopped this peer."""
    is_replaced: bool = False
    """Whether this peer left because the organiser has started a new run."""
    is_out_of_quota: bool = False
    """Whether this peer left because the month's traffic is used. Then the command waits, and joins again."""
    has_missed_end: bool = False
    """Whether the run has ended, and this peer does not have its final model."""
