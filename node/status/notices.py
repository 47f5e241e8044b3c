"""Notices about the whole run, which tell its organiser what to do."""

from collections.abc import Sequence
from itertools import pairwise
from statistics import median
from typing import NamedTuple

from averaging.scaling_law import CAVEAT, is_saturated, speedup
from averaging.standby import FixedLength
from node.status.attendance import attendance_text
from node.status.document import Attendance, Curve, InvitationStatus, Notice, notice
from node.status.sentences import Name
from node.swarm.scaling import SwarmScaling
from node.units import count
from protocol.deadlines import DAY_S
from protocol.run.control import Control
from protocol.run.loss_scale import divergence_remedy
from protocol.run.manifest import Manifest
from protocol.run.membership import why_no_audits
from protocol.run.records import PeerRecord
from protocol.run.sizes import exchange_plan
from protocol.version import checked_version, is_older

MIN_RISE = 0.02
"""A fraction of the best loss. Smaller changes are noise."""
MIN_WINDOW, NUM_WINDOWS = 3, 20
"""Losses are compared as medians of at least 3 measurements, and of a twentieth of all in a long run."""
UNVERIFIED_FACTOR = 20
"""How long a run may lack verified peers, in multiples of `ExchangePlan.planned_period_s`. The first audits need a model that
has learnt something."""
MIN_LENGTH_FRACTION = 0.8
"""A run with this fraction of the tokens that its swarm needs is long enough. The scaling law has errors of this size."""


NONE_VERIFIED = notice(
    "none_verified",
    "Only public peers are training, and none of them is verified. Their tokens do not count until one passes an audit "
    "by a trusted node. The organiser should start a trusted peer.",
)
NO_AUDITS = notice(
    "no_audits",
    "Only public peers are training, and this run has no audits. Their work does not count towards the run's length, so "
    "the run gets no closer to its end. The organiser should start a trusted peer.",
)
_TOO_SHORT = "The run is too short for this many peers, so its model will probably be worse than that of one peer."
_CROWD_HARMS = "In a run of this length, so many peers would make the model worse"


def overfitting_notices(manifest: Manifest, curve: Curve, *, max_round: int) -> list[Notice]:
    """A notice if the held-out loss of the trusted peers is rising. Rounds after `max_round` are ignored."""
    best = _best_before_rise(_trusted_losses(curve, max_round))
    if best is None or manifest.memorizes or manifest.has_local_data:
        return []
    # The bootstrap node cannot measure the loss of a custom model, so it does not know the best checkpoint.
    lowest = f"{best.loss:.4g}" if manifest.kind == "custom" else f"{best.loss:.3f}"
    keeps_best = "" if manifest.kind == "custom" else ", which keeps the best checkpoint"
    text = (
        f"The held-out loss has begun to rise; it was lowest in round {best.round}, at {lowest}. The model may "
        f"be overfitting. The organiser can end the run with `llm-node finish`{keeps_best}."
    )
    return [notice("overfitting", text)]


def unverified_notices(manifest: Manifest, *, unverified_s: float, total_tokens: int) -> list[Notice]:
    """A notice for a run in which no trusted or verified peer has trained for `unverified_s`, but others have.

    Args:
        total_tokens: the present length of the run; 0 if it has none in tokens.
    """
    if why_no_audits(manifest):
        return [NO_AUDITS] if total_tokens else []
    return [NONE_VERIFIED] if unverified_s >= UNVERIFIED_FACTOR * exchange_plan(manifest).planned_period_s else []


def scaling_notices(swarm: SwarmScaling, *, manifest: Manifest, control: Control) -> list[Notice]:
    """A notice if further peers add little. If they also make the model worse, a second one says so."""
    length = control.length(manifest)
    planned = manifest.sync.total_tokens or next((c.total_tokens for c in control.length_changes if c.total_tokens), 0)
    needed = planned * swarm.length_factor(planned)
    tokens = min(needed, manifest.sync.max_tokens) if control.has_automatic_length(manifest) else length.total_tokens
    num_averages = swarm.num_averages(tokens) or length.total_s / swarm.period_s
    if control.last_round or not num_averages or not is_saturated(swarm.num_peers, num_averages=num_averages):
        return []
    text = (
        f"Further volunteers add little: the swarm learns about {speedup(swarm.speeds, num_averages=num_averages):.1f} "
        f"times as fast as its fastest peer, {CAVEAT}."
    )
    if not 0 < tokens < MIN_LENGTH_FRACTION * needed:
        return [notice("saturated", text)]
    epochs = needed / max(manifest.train_tokens, 1)
    repeats = f", which reads the data {epochs:,.0f} times" if epochs >= 2.0 and not control.data_notes else ""
    return [
        notice("saturated", text),
        notice("too_short", f"{_TOO_SHORT} The organiser can use {_amend_tokens(needed)}{repeats}."),
    ]


def standby_notice(num_peers: int, *, enough: FixedLength) -> Notice:
    """The notice of a run in which this many peers stand by. With the length `enough`, all would train."""
    days = float(f"{enough.total_s / DAY_S:.2g}")
    command = _amend_tokens(enough.total_tokens) if enough.total_tokens else f"`llm-node amend --days {days:g}`"
    peers = "One of them stands by" if num_peers == 1 else f"{num_peers:,} of them stand by"
    text = f"{_CROWD_HARMS}, {CAVEAT}. {peers}. To let all peers train, the organiser can use {command}."
    return notice("standby", text)


def _amend_tokens(tokens: float) -> str:
    rounded = count(float(f"{tokens:.2g}")).replace(",", "")
    return f"`llm-node amend --tokens {rounded}`"


def divergence_notice(manifest: Manifest, *, has_others: bool) -> Notice:
    """The notice of a run in which most trusted peers have diverged. `has_others` is False if one peer has trained alone."""
    condition = "If an attack or a faulty peer was the cause, " * has_others
    return notice(
        "diverged",
        f"The run has diverged. {divergence_remedy(manifest)}. {condition}`llm-node rollback` returns to a good checkpoint.",
    )


def attendance_notice(attendance: Attendance) -> Notice:
    """The notice of a run that waits for more peers."""
    template = "{attendance}. The organiser can use `llm-node start` to begin now."
    return notice("attendance", template, attendance=attendance_text(attendance))


def harm_notice(invitation: InvitationStatus) -> Notice:
    """The notice about an invitation that harms the run, or that has harmful peers."""
    if invitation.is_harmful:
        total = invitation.num_updates
        problem = (
            f"harms the run: trusted peers refused {100 * invitation.refused / total:.0f} % of its updates, and "
            f"{100 * invitation.waited / total:.0f} % did not arrive. The organiser can revoke it"
        )
    else:
        number = invitation.num_harmful_peers
        problem = (
            f"has {number} harmful peer{'s' * (number != 1)}. The swarm ignores harmful peers, but they can return with "
            "a new key. The organiser can exclude all peers of this invitation"
        )
    template = "Invitation {name} {problem} with `llm-node revoke {key}`."
    name = Name(invitation.name or invitation.key)
    return notice("harm", template, subject=invitation.key, name=name, problem=problem, key=invitation.key)


def version_notices(min_version: str, records: Sequence[PeerRecord]) -> list[Notice]:
    """A notice if some of these peers are too old for the run. Any peer can claim any version, so malformed ones are
    ignored. Then there is no notice unless the organiser has raised `min_version`."""
    versions = [record.version for record in records if checked_version(record.version)]
    num_old = sum(is_older(version, min_version) for version in versions)
    if not num_old:
        return []
    owners = (
        "One computer has an older version. Its owner"
        if num_old == 1
        else f"{num_old} computers have older versions. Their owners"
    )
    return [notice("old_versions", f"The run needs llm-node {min_version} or newer. {owners} must upgrade.")]


class _RoundLoss(NamedTuple):
    round: int
    loss: float


def _trusted_losses(curve: Curve, max_round: int) -> list[_RoundLoss]:
    """One loss for each measured round of the model that goes on, oldest first."""
    losses = {
        point.heldout_round: point.lowest_trusted_loss
        for point in curve.kept_points
        if point.heldout_round is not None and point.lowest_trusted_loss is not None
    }
    return [_RoundLoss(round, loss) for round, loss in sorted(losses.items()) if round <= max_round]


def _best_before_rise(losses: Sequence[_RoundLoss]) -> _RoundLoss | None:
    """The best measurement if the loss has been rising since then; otherwise None.

    A loss that has jumped and falls again is not rising. That happens when the peer with the best weights leaves.
    A short run has too few losses for medians, so two clear rises in a row count there too.
    """
    if MIN_WINDOW < len(losses) < 3 * MIN_WINDOW and all(
        later.loss > earlier.loss + MIN_RISE * abs(earlier.loss) for earlier, later in pairwise(losses[-3:])
    ):
        return min(losses, key=lambda point: point.loss)
    size = max(MIN_WINDOW, len(losses) // NUM_WINDOWS)
    windows = [losses[start : start + size] for start in range(len(losses) % size, len(losses), size)]
    medians = [median(point.loss for point in window) for window in windows]
    if not medians:
        return None
    best = medians.index(min(medians))
    halfway = (best + len(medians) - 1) // 2
    if medians[-1] <= max(medians[best] + MIN_RISE * abs(medians[best]), medians[halfway]):
        return None
    return min(windows[best], key=lambda point: point.loss)
