"""Counts, for each invitation, what became of the updates of this peer's recent partners.

A trusted peer publishes the counts in its record, and node/status/reports.py adds them up.

An honest peer on a slow connection can miss every proposal for a long time, for example while it downloads a snapshot. So a
missing answer counts as `silent` only if all our exchanges with that invitation have ended this way. Otherwise it is `broken`.
"""

from collections import Counter, deque
from collections.abc import Iterable, Mapping
from typing import Literal, NamedTuple, get_args

from protocol.identity import PeerId
from protocol.run.records import MAX_INVITATION_NOTES, ExchangeNote, InvitationNote, PeerRecord

NUM_ROUNDS = 64
"""Older exchanges are forgotten, so a long good history does not hide an attack."""

Result = Literal["used", "refused", "broken", "silent"]
"""The counts of an `InvitationNote`."""

_RESULTS: Mapping[str, Result] = {
    "averaged": "used",
    "clipped": "used",
    "refused": "refused",
    "timeout": "broken",
    "lost": "broken",
}


def _result(note: ExchangeNote) -> Result | None:
    """An outcome that is not in the table counts neither for nor against an invitation."""
    return "silent" if note.is_silent else _RESULTS.get(note.outcome)


class _CountedExchange(NamedTuple):
    invitation: str
    is_trusted: bool
    result: Result


class PartnerCounts:
    """The exchanges of the last NUM_ROUNDS rounds."""

    def __init__(self) -> None:
        self._rounds: deque[list[_CountedExchange]] = deque(maxlen=NUM_ROUNDS)
        self._responsive: set[str] = set()
        """The invitations that have had another result than `silent`. Only the organiser can make this set grow large."""
        self.notes: list[InvitationNote] = []
        """For the record. Public invitations come first, and then those with the most exchanges."""

    def count_round(self, notes: Iterable[ExchangeNote], partners: Mapping[PeerId, PeerRecord]) -> None:
        """Count the exchanges of one round. Those with a partner that has no record in `partners` are left out."""
        exchanges = []
        for note in notes:
            record = partners.get(PeerId(note.partner or ""))
            if record is not None and (result := _result(note)) is not None:
                exchanges.append(_CountedExchange(record.invitation, record.is_trusted, result))
        self._rounds.append(exchanges)
        self._responsive |= {each.invitation for each in exchanges if each.result != "silent"}
        groups: dict[str, list[_CountedExchange]] = {}
        for exchange in (each for round in self._rounds for each in round):
            groups.setdefault(exchange.invitation, []).append(exchange)
        ranked = sorted(groups.values(), key=lambda group: (group[0].is_trusted, -len(group)))
        self.notes = [self._note(group) for group in ranked[:MAX_INVITATION_NOTES]]

    def _note(self, exchanges: list[_CountedExchange]) -> InvitationNote:
        invitation = exchanges[0].invitation
        results = Counter(each.result for each in exchanges)
        if invitation in self._responsive:
            results["broken"] += results.pop("silent", 0)
        return InvitationNote(key=invitation[-8:], **{name: results[name] for name in get_args(Result)})
