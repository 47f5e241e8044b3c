"""Measures how much of a source is lost, so that a large loss gets a warning.

Each step of reading counts in its own unit, because the size of what it cannot read is unknown in the other units.
"""

from collections import Counter
from dataclasses import dataclass, field

from model.data.documents import Conversation, Document, plain_text
from protocol.helpers.safe_text import escaped

LARGE_FRACTION = 0.2
_MAX_REASONS = 40
_MAX_REASON_CHARS = 400


def size_text(num_bytes: int) -> str:
    """A size for the report."""
    return f"{num_bytes / 1e6:,.1f} MB" if num_bytes >= 1e5 else f"{num_bytes / 1e3:.1f} kB"


@dataclass
class LossCount:
    """What one step has received, and what it has lost. `unit` completes "30 % of …", and may name the lost `{size}`."""

    unit: str
    total: int = 0
    _lost: Counter[str] = field(default_factory=Counter, repr=False)

    @property
    def fraction(self) -> float:
        return min(self._lost.total() / self.total, 1.0) if self.total else 0.0

    def lose(self, reason: str, amount: int = 1) -> None:
        """Count a part of `total` as lost."""
        reason = reason[:_MAX_REASON_CHARS]
        self._lost[reason if reason in self._lost or len(self._lost) < _MAX_REASONS else "various"] += amount

    def add(self, amount: int = 1, *, lost_because: str = "") -> None:
        """Add to `total`. With a reason, the same amount is lost."""
        self.total += amount
        if lost_because:
            self.lose(lost_because, amount)

    def warning(self, source: str) -> str:
        reason = escaped(self._lost.most_common(1)[0][0], _MAX_REASON_CHARS)
        unit = self.unit.format(size=size_text(self._lost.total()))
        return f"warning: {source} loses {100 * self.fraction:.0f} % of {unit}. The main reason: {reason}"


class DataLosses:
    """The counts of one source. The last three include only what was tokenised, which may be a sample."""

    def __init__(self) -> None:
        self.file_bytes = LossCount("its files by size ({size}), wholly or in part")
        self.pages = LossCount("its PDF pages")
        self.lines = LossCount("its lines")
        self.records = LossCount("its records")
        self.documents = LossCount("its examples")
        self.chars = LossCount("its text")
        self.answers = LossCount("its answers")

    def count_tokenised(self, document: Document) -> None:
        """Count a document that is given to the encoder."""
        self.documents.add()
        self.chars.add(len(plain_text(document)))
        if isinstance(document, Conversation):
            self.answers.add(len(document.answers))

    def lose_conversation(self, reason: str, conversation: Conversation) -> None:
        """Count one that the encoder drops. A few long conversations can have most of the text."""
        self.documents.lose(reason)
        self.chars.lose(reason, len(plain_text(conversation)))
        self.answers.lose(reason, len(conversation.answers))

    @property
    def fraction(self) -> float:
        """The largest lost fraction of the records, examples or answers."""
        return max(count.fraction for count in (self.lines, self.records, self.documents, self.answers))

    def warnings(self, source: str) -> list[str]:
        """One line for each step with a large loss. They are safe to print."""
        tokenising = max(self.documents, self.chars, self.answers, key=lambda count: count.fraction)
        counts = self.file_bytes, self.pages, self.lines, self.records, tokenising
        return [count.warning(source) for count in counts if count.fraction >= LARGE_FRACTION]
