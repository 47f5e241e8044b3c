"""What the status page knows about the peers: the newest record of each, with its last losses, and the last exchanges.

Everything is in memory, so that the page works while the disk is full. The peers are also written to an SQLite file, which
is read after a restart and by commands such as `export`. The loss curve is in timeline.py.
The counters of a stored record cover all sessions of its peer, and never fall (totals.py).

Anyone can publish records for many peers and rounds, so all numbers of entries are limited. For the same reason, the
losses of public peers are kept only while no trusted peer trains. Periodic work uses only the `current` peers, and
the sums over the others (former_peers.py).
"""

import contextlib
import logging
import math
import sqlite3
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple, Self

from pydantic import TypeAdapter

from node.status.document import MAX_EXCHANGES
from node.status.former_peers import FormerPeers
from node.status.totals import SavedTotals
from node.storage.home import MAX_STATUS_FILE_BYTES
from node.storage.layout import RunFile
from protocol.deadlines import FORGET_AFTER_S, GONE_AFTER_S
from protocol.discovery.directory import is_newer_record
from protocol.errors import UserError, one_line
from protocol.helpers.bounded_table import BoundedTable, Priority, Rank
from protocol.helpers.state_files import report_damage, set_aside
from protocol.identity import PeerId
from protocol.run.records import (
    BootstrapRecord,
    Credit,
    ExchangeNote,
    FullModelRecord,
    Loss,
    PeerRecord,
    Round,
    SiteNote,
    TrainerRecord,
    VerdictKind,
    record_from_json,
)
from protocol.run.rollbacks import InHistory, RunHistory, is_undone, same_history
from protocol.run.sites import Sites

logger = logging.getLogger(__name__)

MAX_RECORDS_BYTES = MAX_STATUS_FILE_BYTES // 4
"""The size of all kept records, which suffices for about 5,000 peers.
SQLite's pages may be half empty, and its write-ahead log may repeat all of them."""
NUM_LOSSES = 16
"""How many held-out losses of a peer are kept. They are needed until slower peers have measured the same round."""
NUM_LAST_PEERS = 8
"""The last trusted, verified and other peers stay current, so that the page still shows where a paused run stands."""

# With these settings, SQLite does not flush each record to the disk. A crash may lose the last seconds, but cannot damage
# the file.
_SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS peers (
    peer TEXT PRIMARY KEY, seen_at_s REAL NOT NULL, record TEXT NOT NULL, losses TEXT NOT NULL, verdict TEXT
);
CREATE TABLE IF NOT EXISTS totals (id INTEGER PRIMARY KEY, totals TEXT NOT NULL);
"""
_LOSSES: TypeAdapter[Mapping[int, float]] = TypeAdapter(Mapping[Round, Loss])


@dataclass(frozen=True, slots=True, kw_only=True)
class SeenRecord:
    """The newest record of a peer."""

    record: PeerRecord
    seen_at_s: float
    """Unix time of its arrival by our clock."""
    losses: Mapping[int, float] = field(default_factory=dict)
    """The held-out losses of this record and of earlier ones since the same rollback, by round."""
    verdict: VerdictKind | None = None
    """The last verdict of a trusted node on a public peer."""

    @property
    def was_verified(self) -> bool:
        """Whether this is a public peer that has passed its last audit, however long ago."""
        return self.verdict == "verified"

    def age_s(self, at_s: float | None, *, now_s: float) -> float:
        """The age of a measurement that the record dates to `at_s`; None means the record's own time. An error of the
        peer's clock cancels out."""
        before_s = 0.0 if at_s is None else max(self.record.sent_at_s - at_s, 0.0)
        return before_s + max(now_s - self.seen_at_s, 0.0)

    def in_history(self, history: InHistory) -> Self:
        """A peer that has not followed a rollback yet has discarded weights. So it has no losses, and does not train."""
        record = self.record
        if same_history(record, history) or not isinstance(record, TrainerRecord):
            return self
        changes: dict[str, object] = dict.fromkeys(
            ("train_loss", "gradient_norm", "heldout_loss", "heldout_round", "ending")
        )
        changes |= {"has_diverged": False, "state": "joining" if record.state == "training" else record.state}
        if isinstance(record, FullModelRecord) and record.site is not None:
            changes |= {"site": record.site.model_copy(update={"loss": None})}
        return replace(self, record=record.model_copy(update=changes), losses={})

    @property
    def exchanges(self) -> list[ExchangeNote]:
        """The exchanges in the peer's record."""
        return self.record.recent if isinstance(self.record, TrainerRecord) else []


class SeenExchange(NamedTuple):
    """An exchange, the peer that reported it, and the Unix time at which the report arrived."""

    peer: PeerId
    note: ExchangeNote
    seen_at_s: float


class StatusStore:
    """The records of one run.

    Args:
        path: the database file, created if missing, or ":memory:".

    Raises:
        UserError: the file cannot be opened or is not a status history.
    """

    def __init__(self, path: Path | str) -> None:
        self.latest = BoundedTable[PeerId, SeenRecord](
            MAX_RECORDS_BYTES, priority_of=_priority, size_of=_num_bytes, on_evict=self._note_eviction
        )
        """The newest record of each peer."""
        self.current: dict[PeerId, SeenRecord] = {}
        """The part of `latest` that is not summed up in `former_peers`."""
        self._former = FormerPeers()
        self._unwritten: set[PeerId] = set()
        self.exchanges: deque[SeenExchange] = deque(maxlen=2 * MAX_EXCHANGES)
        """The last exchanges, newest last. Both partners report each exchange."""
        self.saved = SavedTotals()
        """Each write also saves this."""
        self._written = self.saved
        self.problem: str | None = None
        """Why the last write failed, or None."""
        self.new_site_note: SiteNote | None = None
        """In a run on local data, the note for a trainer that has never published one. It says when the wait for it began."""
        self.sites: Sites | None = None
        """In such a run, the sites as of the last heartbeat. They judge the next notes."""
        self._watching_since_s = math.inf
        self._history: InHistory = RunHistory()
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
        recent = (seen.record for seen in self.current.values() if now_s - seen.seen_at_s <= GONE_AFTER_S)
        needs_trust = any(record.is_trusted and record.state == "training" for record in (*fresh, *recent))
        for record in fresh:
            self._add(record, now_s, with_loss=record.is_trusted or not needs_trust)
        self._retire_old_peers(now_s)
        self._write()

    def note_verdicts(self, last_verdict: Callable[[str], VerdictKind | None]) -> None:
        """Update the verdicts on the current peers. A pass is remembered after the reputations have forgotten its peer."""
        for seen in list(self.current.values()):
            verdict = last_verdict(seen.record.peer) or ("verified" if seen.was_verified else None)
            if verdict != seen.verdict:
                self._set(replace(seen, verdict=verdict))
        self._write()

    def former_peers(self, *, revoked: Collection[str]) -> FormerPeers:
        """The sums over the peers that are not `current`."""
        if self._former.revoked != frozenset(revoked):
            self._former = FormerPeers(revoked)
            for peer in self.latest.keys() - self.current.keys():
                self._count_former(self.latest[peer], sign=1)
        return self._former

    def limit_site_rounds(self, round: int) -> None:
        """The wait for a site must begin no later than the present round, whatever the site claims, and after a rollback."""
        for seen in list(self.current.values()):
            if (limited := _with_site_rounds_up_to(round, seen.record)) is not seen.record:
                self._set(replace(seen, record=limited))
        self._write()

    def has_watched_long_enough(self, now_s: float) -> bool:
        """Whether a silent peer is really missing. After a restart, all stored records are old until the peers find this node."""
        return now_s - self._watching_since_s > GONE_AFTER_S

    def roll_back(self, round: int, *, history: InHistory) -> None:
        """Delete the exchanges from this round on, and ignore those that peers still report from before the rollback."""
        self._history = history
        kept = [exchange for exchange in self.exchanges if exchange.note.round < round]
        self.exchanges = deque(kept, maxlen=self.exchanges.maxlen)
        self.limit_site_rounds(round)

    def _is_new(self, record: PeerRecord) -> bool:
        known = self.latest.get(PeerId(record.peer))
        return known is None or is_newer_record(record, than=known.record)

    def _add(self, record: PeerRecord, now_s: float, *, with_loss: bool) -> None:
        peer = PeerId(record.peer)
        known = self.latest.get(peer)
        record = _with_total_credit(record, known.record if known else None)
        losses = dict(known.losses) if known and same_history(known.record, record) else {}
        if isinstance(record, TrainerRecord):
            if known and isinstance(last := known.record, TrainerRecord) and losses and record.heldout_round is None:
                # The peer has returned. The stored losses are those of its last session, and keep their age.
                record = record.model_copy(update={"measured_at_s": last.measured_at_s or last.sent_at_s})
            if with_loss and record.heldout_loss is not None and record.heldout_round is not None:
                losses[record.heldout_round] = record.heldout_loss
            if len(losses) > NUM_LOSSES:
                del losses[next(iter(losses))]
            reported = [*map(vars, known.exchanges)] if known else []  # pydantic's own comparison is slow
            notes = [] if is_undone(record, by=self._history) else record.recent
            self.exchanges.extend(SeenExchange(peer, note, now_s) for note in notes if vars(note) not in reported)
        if isinstance(record, FullModelRecord):
            record = self._with_site_note(record, known.record if known else None)
        self._set(SeenRecord(record=record, seen_at_s=now_s, losses=losses, verdict=known.verdict if known else None))

    def _with_site_note(self, record: FullModelRecord, last: PeerRecord | None) -> FullModelRecord:
        """A site's new `round` counts only if `Sites.restarts_wait`. So its word cannot extend the wait for it."""
        last_note = last.site if isinstance(last, FullModelRecord) else None
        if (note := record.site) is None:  # it has not loaded its checkpoint yet
            note = last_note or self.new_site_note
        elif last_note is not None and self.sites is not None:
            has_trained_more = note.trained_tokens > last_note.trained_tokens
            is_active = has_trained_more or record.state == "training"
            if not (is_active and self.sites.restarts_wait(note, has_trained_more=has_trained_more)):
                note = note.model_copy(update={"round": last_note.round})
        return record if note is record.site else record.model_copy(update={"site": note})

    def _set(self, seen: SeenRecord) -> None:
        peer = PeerId(seen.record.peer)
        if peer in self.latest and peer not in self.current:
            self._count_former(self.latest[peer], sign=-1)
        self._unwritten.add(peer)
        self.current[peer] = seen
        self.latest[peer] = seen

    def _note_eviction(self, peer: PeerId, seen: SeenRecord) -> None:
        self._unwritten.add(peer)
        if self.current.pop(peer, None) is None:
            self._count_former(seen, sign=-1)

    def _retire_old_peers(self, now_s: float) -> None:
        groups = defaultdict[float, list[SeenRecord]](list)
        for peer, seen in self.current.items():
            if now_s - seen.seen_at_s > FORGET_AFTER_S and not _stays_current(seen):
                groups[_priority(peer, seen).rank].append(seen)
        for group in groups.values():
            for seen in sorted(group, key=lambda seen: -seen.seen_at_s)[NUM_LAST_PEERS:]:
                del self.current[PeerId(seen.record.peer)]
                self._count_former(seen, sign=1)

    def _count_former(self, seen: SeenRecord, *, sign: int) -> None:
        assert isinstance(seen.record, FullModelRecord)
        self._former.add(seen.record, was_verified=seen.was_verified, sign=sign)

    def _load(self) -> None:
        self._db.executescript(_SCHEMA)
        rows = self._db.execute("SELECT seen_at_s, record, losses, verdict FROM peers ORDER BY seen_at_s").fetchall()
        num_skipped = 0
        for seen_at_s, text, losses_json, verdict in rows:
            try:
                losses = _LOSSES.validate_json(losses_json)
                self._set(
                    SeenRecord(record=record_from_json(text), seen_at_s=seen_at_s, losses=losses, verdict=verdict)
                )
            except ValueError:
                num_skipped += 1
        self._unwritten -= self.latest.keys()
        for (text,) in self._db.execute("SELECT totals FROM totals").fetchall():
            try:
                self.saved = self._written = SavedTotals.model_validate_json(text)
            except ValueError:
                num_skipped += 1
        if num_skipped:
            logger.warning(
                "skipped %d unreadable rows of %s, so the peers' history is incomplete", num_skipped, RunFile.STATUS
            )
        exchanges = (
            SeenExchange(peer, note, seen.seen_at_s) for peer, seen in self.latest.items() for note in seen.exchanges
        )
        self.exchanges.extend(sorted(exchanges, key=lambda exchange: exchange.note.round))

    def _write(self) -> None:
        """Update or delete the rows that have changed. An error only sets `problem`, because it must not stop the node."""
        peers, self._unwritten = self._unwritten, set()
        if not peers and self.saved == self._written:
            return
        try:
            with self._db:
                self._db.execute("INSERT OR REPLACE INTO totals VALUES (0, ?)", (self.saved.model_dump_json(),))
                for peer in peers:
                    if (seen := self.latest.get(peer)) is None:
                        self._db.execute("DELETE FROM peers WHERE peer = ?", (peer,))
                    else:
                        losses = _LOSSES.dump_json(seen.losses)
                        row = (peer, seen.seen_at_s, seen.record.model_dump_json(), losses, seen.verdict)
                        self._db.execute("INSERT OR REPLACE INTO peers VALUES (?, ?, ?, ?, ?)", row)
        except sqlite3.Error as error:
            self.problem = one_line(error)
            self._unwritten |= peers
        else:
            self._written = self.saved
            self.problem = None


def _with_total_credit(record: PeerRecord, last: PeerRecord | None) -> PeerRecord:
    """The record with its peer's credit in its counters. A peer that could not save its history may report too little.

    Credit from another invitation counts only if the peer reports it, because that invitation may be revoked.
    """
    if last is not None and last.invitation != record.invitation:
        last = None
    names = Credit.model_fields.keys() & type(record).model_fields.keys()
    credit = record.credit
    totals = {name: max(getattr(credit, name), getattr(last, name, 0)) for name in names}
    if record.carried is None and all(getattr(record, name) == total for name, total in totals.items()):
        return record
    return record.model_copy(update={**totals, "carried": None})


def _priority(peer: PeerId, seen: SeenRecord) -> Priority:
    if seen.record.is_trusted:
        return Priority(Rank.TRUSTED, peer)
    return Priority(Rank.VERIFIED, peer) if seen.was_verified else Priority(Rank.OTHER, seen.record.invitation)


def _num_bytes(seen: SeenRecord) -> int:
    return len(seen.record.model_dump_json().encode())


def _stays_current(seen: SeenRecord) -> bool:
    """Sums cannot describe the machines of a pipeline, sites, harmful peers, or the peers that have ended the run."""
    record = seen.record
    if not isinstance(record, FullModelRecord) or seen.verdict == "harmful":
        return True
    if record.site is not None and record.is_trusted:
        return True
    return record.ending is not None and (record.is_trusted or seen.was_verified)


def _with_site_rounds_up_to(round: int, record: PeerRecord) -> PeerRecord:
    """The record itself if no note in it has a later round."""

    def limited(note: SiteNote) -> SiteNote:
        return note.model_copy(update={"round": min(note.round, round)})

    if isinstance(record, FullModelRecord) and record.site is not None and record.site.round > round:
        return record.model_copy(update={"site": limited(record.site)})
    if isinstance(record, BootstrapRecord) and any(site.note.round > round for site in record.lagging_sites):
        sites = [site.model_copy(update={"note": limited(site.note)}) for site in record.lagging_sites]
        return record.model_copy(update={"lagging_sites": sites})
    return record


def stored_records(folder: Path) -> list[SeenRecord]:
    """The records in a run's folder; none if it has no history. Raises UserError if the history is not usable."""
    if not (folder / RunFile.STATUS).exists():
        return []
    with StatusStore(folder / RunFile.STATUS) as store:
        return list(store.latest.values())


def set_aside_if_damaged(path: Path) -> None:
    """Check the file of a history, so that a new one can take the place of a damaged one."""
    try:
        if path.stat().st_size:
            with contextlib.closing(sqlite3.connect(path, timeout=1.0)) as db:
                if db.execute("PRAGMA integrity_check(1)").fetchall() == [("ok",)]:
                    return
    except OSError, sqlite3.OperationalError:  # it is missing or locked, or the disk is full
        return
    except sqlite3.DatabaseError, UnicodeDecodeError:
        pass
    for suffix in ("", "-wal", "-shm"):
        set_aside(path.with_name(path.name + suffix))
    report_damage(path, "the history of the status page begins again")
