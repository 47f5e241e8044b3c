"""What the status page knows about the peers: the newest record of each, with its last losses, and the last exchanges.

Everything is in memory, so that the page works while the disk is full. The peers are also written to an SQLite file, which
is read after a restart and by commands such as `export`. The loss curve is in timeline.py.

Anyone can publish records for many peers and rounds, so all numbers of entries are limited. For the same reason, the
losses of public peers are kept only while no trusted peer trains.
"""

import contextlib
import math
import sqlite3
import weakref
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Self

from pydantic import TypeAdapter

from node.runtime.home import MAX_STATUS_FILE_BYTES
from node.status.document import MAX_EXCHANGES
from protocol.deadlines import GONE_AFTER_S
from protocol.discovery.directory import is_newer_record
from protocol.errors import UserError, one_line
from protocol.helpers.state_files import report_damage, set_aside
from protocol.identity import PeerId
from protocol.run.records import (
    ExchangeNote,
    FullModelRecord,
    Loss,
    PeerRecord,
    Round,
    SiteNote,
    TrainerRecord,
    record_from_json,
)

STATUS_FILE = "status.db"
MAX_RECORDS_BYTES = MAX_STATUS_FILE_BYTES // 4
"""The size of all kept records, which suffices for about 5,000 peers. Those that have been silent longest are dropped first.
SQLite's pages may be half empty, and its write-ahead log may repeat all of them."""
NUM_LOSSES = 16
"""How many held-out losses of a peer are kept. They are needed until slower peers have measured the same round."""

# With these settings, SQLite does not flush each record to the disk. A crash may lose the last seconds, but cannot damage
# the file.
_SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS peers (peer TEXT PRIMARY KEY, seen_at_s REAL NOT NULL, record TEXT NOT NULL, losses TEXT NOT NULL);
"""
_LOSSES: TypeAdapter[Mapping[int, float]] = TypeAdapter(Mapping[Round, Loss])


@dataclass(frozen=True, slots=True, kw_only=True)
class SeenRecord:
    """The newest record of a peer."""

    record: PeerRecord
    seen_at_s: float
    """Unix time of its arrival by our clock."""
    losses: Mapping[int, float] = field(default_factory=dict)
    """The held-out losses of this record and of earlier ones, by round."""

    @property
    def exchanges(self) -> list[ExchangeNote]:
        """The exchanges in the peer's record."""
        return self.record.recent if isinstance(self.record, TrainerRecord) else []


class StatusStore:
    """The records of one run.

    Args:
        path: the database file, created if missing, or ":memory:".

    Raises:
        UserError: the file cannot be opened or is not a status history.
    """

    def __init__(self, path: Path | str) -> None:
        self.latest: dict[PeerId, SeenRecord] = {}
        """The newest record of each peer."""
        self._record_bytes: dict[PeerId, int] = {}
        self.exchanges: deque[tuple[PeerId, ExchangeNote]] = deque(maxlen=2 * MAX_EXCHANGES)
        """The last exchanges and the peers that reported them, newest last. Both partners report each exchange."""
        self.problem: str | None = None
        """Why the last write failed, or None."""
        self.new_site_note: SiteNote | None = None
        """In a run on local data, the note for a trainer that has never published one. It says when the wait for it began."""
        self._watching_since_s = math.inf
        try:
            self._db = sqlite3.connect(str(path), timeout=1.0, check_same_thread=False)
            weakref.finalize(self, self._db.close)  # for a node that never starts; any thread may collect it
            try:
                self._load()
            except sqlite3.Error:
                self._db.close()
                raise
        except sqlite3.Error as error:
            remedy = "check free space and permissions, and start the node again"
            raise UserError(f"status history {path} is not usable ({one_line(error)}); {remedy}") from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the file. Afterwards the store can only be read."""
        self._db.close()

    def observe(self, records: Iterable[PeerRecord], *, now_s: float) -> None:
        """Store those of the records that are new. If writing fails, this sets `problem` and raises no error.

        Args:
            records: records of this run, which the directory has already checked.
            now_s: Unix time.
        """
        self._watching_since_s = min(self._watching_since_s, now_s)
        fresh = [record for record in records if self._is_new(record)]
        if not fresh:
            return
        recent = (seen.record for seen in self.latest.values() if now_s - seen.seen_at_s <= GONE_AFTER_S)
        needs_trust = any(record.is_trusted and record.state == "training" for record in (*fresh, *recent))
        for record in fresh:
            self._add(record, now_s, with_loss=record.is_trusted or not needs_trust)
        self._write([PeerId(record.peer) for record in fresh] + self._drop_oldest_peers())

    def has_watched_long_enough(self, now_s: float) -> bool:
        """Whether a silent peer is really missing. After a restart, all stored records are old until the peers find this node."""
        return now_s - self._watching_since_s > GONE_AFTER_S

    def forget_rounds_after(self, round: int) -> None:
        """Delete the losses and exchanges of later rounds, because the run has been rolled back."""
        for peer, seen in self.latest.items():
            self.latest[peer] = replace(seen, losses={at: loss for at, loss in seen.losses.items() if at <= round})
        kept = [(peer, note) for peer, note in self.exchanges if note.round <= round]
        self.exchanges = deque(kept, maxlen=self.exchanges.maxlen)
        self._write(list(self.latest))

    def _is_new(self, record: PeerRecord) -> bool:
        known = self.latest.get(PeerId(record.peer))
        return known is None or is_newer_record(record, than=known.record)

    def _add(self, record: PeerRecord, now_s: float, *, with_loss: bool) -> None:
        peer = PeerId(record.peer)
        known = self.latest.get(peer)
        losses = dict(known.losses) if known else {}
        if isinstance(record, TrainerRecord):
            if with_loss and record.heldout_loss is not None and record.heldout_round is not None:
                losses[record.heldout_round] = record.heldout_loss
            if len(losses) > NUM_LOSSES:
                del losses[next(iter(losses))]
            reported = [*map(vars, known.exchanges)] if known else []  # pydantic's own comparison is slow
            self.exchanges.extend((peer, note) for note in record.recent if vars(note) not in reported)
        last_note = known.record.site if known and isinstance(known.record, FullModelRecord) else self.new_site_note
        if last_note is not None and isinstance(record, FullModelRecord) and record.site is None:
            record = record.model_copy(update={"site": last_note})  # it has not loaded its checkpoint yet
        self.latest[peer] = SeenRecord(record=record, seen_at_s=now_s, losses=losses)
        self._record_bytes[peer] = len(record.model_dump_json().encode())

    def _drop_oldest_peers(self) -> list[PeerId]:
        """Returns the peers that were dropped."""
        excess_bytes = sum(self._record_bytes.values()) - MAX_RECORDS_BYTES
        if excess_bytes <= 0:
            return []
        dropped = []
        for peer in sorted(self.latest, key=lambda peer: self.latest[peer].seen_at_s):
            if excess_bytes <= 0:
                break
            excess_bytes -= self._record_bytes.pop(peer)
            del self.latest[peer]
            dropped.append(peer)
        return dropped

    def _load(self) -> None:
        self._db.executescript(_SCHEMA)
        for seen_at_s, text, losses in self._db.execute("SELECT seen_at_s, record, losses FROM peers"):
            with contextlib.suppress(ValueError):  # the row is damaged
                record = record_from_json(text)
                seen = SeenRecord(record=record, seen_at_s=seen_at_s, losses=_LOSSES.validate_json(losses))
                self.latest[PeerId(record.peer)] = seen
                self._record_bytes[PeerId(record.peer)] = len(text.encode())
        notes = ((peer, note) for peer, seen in self.latest.items() for note in seen.exchanges)
        self.exchanges.extend(sorted(notes, key=lambda item: item[1].round))

    def _write(self, peers: Sequence[PeerId]) -> None:
        """Update or delete the rows of these peers. An error only sets `problem`, because it must not stop the node."""
        try:
            with self._db:
                for peer in peers:
                    if (seen := self.latest.get(peer)) is None:
                        self._db.execute("DELETE FROM peers WHERE peer = ?", (peer,))
                    else:
                        row = (peer, seen.seen_at_s, seen.record.model_dump_json(), _LOSSES.dump_json(seen.losses))
                        self._db.execute("INSERT OR REPLACE INTO peers VALUES (?, ?, ?, ?)", row)
        except sqlite3.Error as error:
            self.problem = one_line(error)
        else:
            self.problem = None


def stored_records(folder: Path) -> list[SeenRecord]:
    """The records in a run's folder; none if it has no history. Raises UserError if the history is not usable."""
    if not (folder / STATUS_FILE).exists():
        return []
    with StatusStore(folder / STATUS_FILE) as store:
        return list(store.latest.values())


def set_aside_if_damaged(path: Path) -> None:
    """Check the file of a history, so that a new one can take the place of a damaged one."""
    try:
        if path.stat().st_size:
            with contextlib.closing(sqlite3.connect(path, timeout=1.0)) as db:
                if db.execute("PRAGMA integrity_check(1)").fetchall() == [("ok",)]:
                    return
    except (OSError, sqlite3.OperationalError):  # it is missing or locked, or the disk is full
        return
    except (sqlite3.DatabaseError, UnicodeDecodeError):
        pass
    for suffix in ("", "-wal", "-shm"):
        set_aside(path.with_name(path.name + suffix))
    report_damage(path, "the history of the status page begins again")
