"""The one definition of credit and progress, for the page, `status`, the terminals, `/metrics` and the model card.

Totals come from what has happened, and not from the peers that are online, so they never fall. There are two exceptions:
a rollback resets the progress, and the claims of revoked or harmful peers are removed.

Credit is the sum of the stored records (store.py), whose counters cover all sessions of their peers. Progress is a
high-water mark. The swarm's ledger would not do, because it frees the work units of a peer that is gone.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Self

from pydantic import Field

from node.status.document import MAX_CONTRIBUTORS, Contributor, Count, Seconds, StatusDocument
from protocol.run.control import Control
from protocol.run.ledger import Ledger
from protocol.run.records import CensusRecord, PeerRecord, TrainerRecord, WeightsRecord
from protocol.run.rollbacks import same_history
from protocol.run.run_end import earliest_end
from protocol.run.run_facts import RunFacts
from protocol.run.run_time import run_time
from protocol.wire.messages import Message


class Totals(Message):
    """The sums over all peers. `SwarmStatus` has the same fields."""

    tokens: Count = 0
    claimed_tokens: Count = 0
    exchanges_ok: Count = 0
    exchanges_failed: Count = 0
    sent_bytes: Count = 0
    received_bytes: Count = 0

    def at_least(self, other: Self) -> Self:
        """The larger value of each field."""
        return self.model_copy(update={name: max(value, getattr(other, name)) for name, value in self})


class RunProgress(Message):
    """The furthest that the run has come since its last rollback."""

    num_rollbacks: Count = 0
    position: Seconds = 0.0
    """The run's time, in rounds."""
    elapsed_s: Seconds = 0.0
    """The run's time in seconds. A new pace can shorten a paused round, so this cannot be calculated from `position`."""
    num_units: Count = 0
    public_tokens: Count = 0
    """`Ledger.num_used` and `Ledger.public_tokens`."""

    def advanced(self, facts: RunFacts, records: Collection[PeerRecord], *, now_s: float) -> RunProgress:
        """The progress after these records, which may be old."""
        control = facts.control
        before = self if same_history(self, control) else RunProgress()
        # After a rollback, a peer that is joining may still publish the ledger of its discarded weights.
        current = [record for record in records if same_history(record, control) and record.state != "joining"]
        ledger = Ledger(facts.ledger.units)
        if control.approved is not None:
            ledger.merge(control.approved.ledger)
        for record in current:
            if isinstance(record, WeightsRecord | CensusRecord) and record.is_trusted and record.ledger is not None:
                ledger.merge(record.ledger)
        # The clock runs on for a while after the last peer has vanished, so a peer must have begun the round.
        num_begun = max((record.round + 1 for record in current if isinstance(record, TrainerRecord)), default=0)
        clock = run_time(control, current, manifest=facts.manifest, now_s=now_s).position
        position = max(min(clock, num_begun), control.reached_round)
        position = float(max(before.position, min(position, facts.total_rounds or position)))
        return RunProgress(
            num_rollbacks=control.num_rollbacks,
            position=position,
            elapsed_s=max(before.elapsed_s, facts.times.elapsed_s(position)),
            num_units=max(before.num_units, ledger.num_used, control.final.num_units if control.final else 0),
            public_tokens=max(before.public_tokens, ledger.public_tokens),
        )

    def epochs(self, facts: RunFacts) -> float | None:
        """How often the data has been used; None if the run does not know the size of its data."""
        return self.num_units / facts.ledger.epoch_units if facts.manifest.counts_epochs else None

    def done_fraction(self, facts: RunFacts) -> float | None:
        """How much of the run's present length is done; None if it has no end."""
        fractions = [1.0] * facts.has_ended  # its final model may be an earlier checkpoint
        if num_rounds := earliest_end(facts.control.last_round, facts.planned_rounds):
            is_planned = num_rounds != facts.control.last_round  # then a new pace must not change the fraction
            total_s = facts.control.length(facts.manifest).total_s if is_planned else facts.times.elapsed_s(num_rounds)
            fractions.append(self.elapsed_s / total_s)
        if facts.ledger.units.total:
            fractions.append(self.num_units / facts.ledger.units.total)
        return min(max(fractions), 1.0) if fractions else None


class SavedTotals(Message):
    """The part of the totals that the newest records do not show."""

    progress: RunProgress = RunProgress()
    machine_tokens: Mapping[str, Count] = {}
    """The highest credit that each machine of a pipeline has had. Its share varies with the length of the paths."""
    organisers: Totals = Totals()
    contributors: list[Contributor] = Field(default_factory=list)
    """What the bootstrap node has reported. It also knows the peers that left before this one joined."""
    num_revoked: Count = 0
    """The number of revocations at its last report. After another one, the copy may contain removed claims."""
    num_rollbacks: Count = 0
    num_harmful: Count = 0
    """These numbers at its last report. When one of them grows, fewer of the claimed tokens may count."""
    is_history_lost: bool = False
    """Whether its credit has fallen since the last revocation. Only then are the contributors of its earlier reports
    kept, because a renamed peer would be listed twice."""

    def with_report(self, document: StatusDocument, control: Control) -> Self:
        """Take in the bootstrap node's document. `control` must not be newer than the document."""
        before = self if self.num_revoked == len(control.revoked) else SavedTotals()
        reported = Totals(**document.swarm.model_dump(include=set(Totals.model_fields)))
        totals = reported.at_least(before.organisers)
        credit = totals.model_copy(update={"tokens": reported.tokens})
        is_history_lost = before.is_history_lost or credit != reported
        num_harmful = sum(invitation.num_harmful_peers for invitation in document.invitations)
        may_fall = not same_history(control, before) or num_harmful > before.num_harmful
        return self.model_copy(
            update={
                "organisers": credit if may_fall else totals,
                "contributors": merge_contributors(
                    document.contributors, before.contributors if is_history_lost else []
                ),
                "num_revoked": len(control.revoked),
                "num_rollbacks": control.num_rollbacks,
                "num_harmful": num_harmful,
                "is_history_lost": is_history_lost,
            }
        )


def merge_contributors(rows: Sequence[Contributor], others: Sequence[Contributor]) -> list[Contributor]:
    """The largest contributors of two lists, each from the list that gives it more tokens.

    The rows of one name and invitation are compared together, because an audit moves tokens between them.
    """
    lead = Counter[tuple[str, str]]()
    for sign, contributors in ((1, rows), (-1, others)):
        for row in contributors:
            lead[row.name, row.invitation] += sign * row.tokens
    merged = [row for row in rows if lead[row.name, row.invitation] >= 0]
    merged += [row for row in others if lead[row.name, row.invitation] < 0]
    return sorted(merged, key=lambda row: -row.tokens)[:MAX_CONTRIBUTORS]
