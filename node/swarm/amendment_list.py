"""A run's amendments in words, for events, the status document and `llm-node amend`."""

from node.events import EventLog
from node.units import count, duration, site_epochs_text
from protocol.run.control import Control
from protocol.run.manifest import Manifest
from protocol.run.round_times import RoundTimes
from protocol.run.run_facts import RunFacts

MAX_REPORTED = 5
"""A node that starts, or was offline, reports only the newest amendments, and the newest length."""
_LENGTH = "The length is now"
AUTOMATIC_PACE = " (automatic pace)"


def describe_amendments(manifest: Manifest, control: Control) -> list[tuple[int, str]]:
    """Each amendment's first round and a short sentence, oldest first.

    Only the newest change of the pace is listed, because automatic ones would outnumber all other amendments.
    """
    found = [(change.from_round, f"The peak learning rate is {change.lr:g}") for change in control.rate_changes]
    if control.pace_changes:
        round_s = RoundTimes(manifest.sync, control.pace_changes).newest_s
        text = f"Rounds last {round(round_s, 1):g} s" + AUTOMATIC_PACE * control.has_automatic_pace(manifest)
        found.append((control.pace_changes[-1].from_round, text))
    for change in control.length_changes:
        time = duration(change.total_s)
        length = f"{count(change.total_tokens)} {manifest.unit}" if change.total_tokens else time
        length = site_epochs_text(change.total_epochs) if change.total_epochs else length
        if change.worth is not None and change.worth.used_tokens and change.total_tokens > manifest.sync.total_tokens:
            planned = count(manifest.sync.total_tokens)
            length += f" (automatic: grown from {planned}, because a swarm learns less per token than one peer)"
        found.append((change.from_round, f"{_LENGTH} {length}"))
    for note in control.data_notes:
        added = f"{count(note.added_tokens)} tokens of data were added"
        found.append((note.from_round, added if note.added_tokens else "The mixture of the data has changed"))
    return sorted(found, key=lambda entry: entry[0])


class AmendmentWatch:
    """Reports each amendment once."""

    def __init__(self, facts: RunFacts, events: EventLog) -> None:
        self._facts = facts
        self._events = events
        self._known: list[tuple[int, str]] = []

    def report(self) -> None:
        """Report what is new since the last call."""
        amendments = describe_amendments(self._facts.manifest, self._facts.control)
        new = [entry for entry in amendments if entry not in self._known]
        lengths = [entry for entry in new if entry[1].startswith(_LENGTH)]  # `join` may have printed an older one
        for from_round, text in [entry for entry in new if entry in new[-MAX_REPORTED:] + lengths[-1:]]:
            # The text does not say "amended", because the bootstrap node changes the pace and the length by itself.
            self._events.info("amended", f"From round {from_round}: {text}", round=from_round, change=text)
        self._known = amendments
