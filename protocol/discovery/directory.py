"""The directory: which peers take part in a run.

Every few seconds each peer publishes its record (protocol/run/records.py) in the DHT, under the key
`<run>/peers/<level>/<bucket>` and the subkey `<peer id>`, and reads its own bucket (buckets.py). Speed groups
(speed_groups.py) work in the same way, with their name instead of `peers` in the key.

The *surveyors* are the bootstrap node and a few trusted peers. They read all buckets, and publish in all of them. So they see the
whole swarm, and every peer sees them. One of them also publishes the census (node/swarm/census.py).

A peer counts as gone when its `sequence` has not grown for GONE_AFTER_S on our own clock. Records stay in the DHT a
minute longer, because the clocks of the machines that set and check the expiry may differ. Peers that are gone are
remembered until no node can hold their records, so that an attacker cannot make them appear alive with their last one.
"""

import asyncio
import contextlib
import logging
import math
import re
from collections.abc import Callable, Iterable, Mapping, MutableMapping
from dataclasses import dataclass
from functools import cached_property

from protocol.deadlines import FORGET_AFTER_S, GONE_AFTER_S, MAX_SILENCE_S, MAX_TTL_S, RECORD_TTL_S
from protocol.discovery.buckets import ALL_PEERS, Bucket, Layout, digest_of
from protocol.errors import ProtocolError, TransportError
from protocol.helpers.bounded_table import BoundedTable, Priority
from protocol.identity import Identity, PeerId, RunId
from protocol.run.membership import Membership
from protocol.run.records import (
    MAX_LEVEL,
    CensusRecord,
    MachineRecord,
    PeerRecord,
    StageRecord,
    TrainerRecord,
    of_role,
    pack_record,
    unpack_record,
)
from protocol.run.rollbacks import RunHistory, same_history
from protocol.wire.transport import Dht, RecordVersion

logger = logging.getLogger(__name__)
NUM_SURVEYING_PEERS = 3
"""Besides the bootstrap node."""
MAX_FEW_TRUSTED = 32
"""So few trusted trainers would seldom meet in a public crowd. So they also average with surveyors from other buckets."""
MAX_LIFE_S = RECORD_TTL_S + MAX_SILENCE_S
"""A DHT entry may expire at most this long after its record was made, by the clock of the peer that made it."""
_MAX_SIGHTINGS = 2048
_FORGET_SIGHTING_S = max(FORGET_AFTER_S, MAX_TTL_S) + GONE_AFTER_S
_SHARED_READ_S = 1.0
"""The stage peers of a machine share a read of the directory for this long."""
_KEY = re.compile(r"([0-9a-f]{64})/([a-z0-9]{1,8})/(0|[1-9][0-9]?)/(0|[1-9][0-9]{0,5})")


def speed_groups_of(record: PeerRecord) -> list[str]:
    """The names of the two speed groups in which a record may be published; none if it has no speed."""
    if not isinstance(record, TrainerRecord) or record.tokens_per_s <= 0.0:
        return []
    number = math.floor(math.log2(max(record.tokens_per_s, 1.0)))
    return [f"speed{number}", f"speed{number + 1}"]


def validate_entry(key: str, subkey: str, value: bytes, expires_at_s: float) -> RecordVersion | None:
    """The `Validator` of the directory. A DHT entry must be a valid record under the right key. Never raises.

    The expiry is not signed. So it may be at most MAX_LIFE_S after the time in the record, or the records of peers that
    are gone could be kept forever.
    """
    place = _KEY.fullmatch(key)
    if place is None:
        return None
    try:
        record = unpack_record(value, run=RunId(place[1]))
    except ProtocolError:
        return None
    is_in_place = _belongs_in(record, Bucket(int(place[3]), int(place[4])), group=place[2])
    is_valid = is_in_place and subkey == _subkey(record) and expires_at_s <= record.sent_at_s + MAX_LIFE_S
    return (record.sent_at_s, record.sequence) if is_valid else None


def _belongs_in(record: PeerRecord, bucket: Bucket, *, group: str) -> bool:
    if bucket.level > MAX_LEVEL or bucket.number >> bucket.level or group not in (ALL_PEERS, *speed_groups_of(record)):
        return False
    if isinstance(record, CensusRecord):
        return record.is_trusted and bucket == (record.level, record.bucket)
    return record.is_trusted or bucket == Bucket.of(digest_of(record.machine), bucket.level)  # it may be a surveyor


def _subkey(record: PeerRecord) -> str:
    return f"{record.peer}/census" if record.role == "census" else record.peer


def is_newer_record(record: PeerRecord, *, than: PeerRecord) -> bool:
    """Sequences follow the clock. So a peer whose time has moved back has lower ones after its next start."""
    return record.sequence > than.sequence or record.sent_at_s > than.sent_at_s + GONE_AFTER_S


@dataclass(slots=True)
class _Sighting:
    """What we know about another peer."""

    record: PeerRecord
    grown_at_s: float
    """Loop time at which the record's sequence last grew."""
    bucket: Bucket | None = None
    """Where that record was found."""


@dataclass(frozen=True)
class _View:
    """The live records after one read of the directory. Many tasks need the same selections, so these are cached."""

    alive: Mapping[PeerId, PeerRecord]
    history: RunHistory | None

    def is_current(self, record: PeerRecord) -> bool:
        """Whether a record's weights are of the same history as ours."""
        return self.history is None or same_history(record, self.history) or record.role == "bootstrap"

    @cached_property
    def peers(self) -> dict[PeerId, PeerRecord]:
        return {peer: r for peer, r in self.alive.items() if r.state != "leaving" and self.is_current(r)}

    @cached_property
    def trainers(self) -> dict[PeerId, TrainerRecord]:
        return {peer: r for peer, r in of_role(TrainerRecord, self.peers).items() if r.state == "training"}

    @cached_property
    def trusted_trainers(self) -> dict[PeerId, TrainerRecord]:
        return {peer: record for peer, record in self.trainers.items() if record.is_trusted}

    @cached_property
    def surveyors(self) -> list[PeerRecord]:
        return _surveyors_among(self.alive.values())


def _surveyors_among(records: Iterable[PeerRecord]) -> list[PeerRecord]:
    """Fast peers are preferred, because the surveyors make the audits of a large swarm."""
    nodes = [r for r in records if r.is_trusted and r.state != "leaving" and r.machine == r.peer]
    peers = [record for record in nodes if record.role != "bootstrap"]
    peers.sort(key=lambda r: (r.state not in ("training", "serving"), r.is_throttled, -r.speed_class, r.peer))
    return [*(record for record in nodes if record.role == "bootstrap"), *peers[:NUM_SURVEYING_PEERS]]


class Directory:
    """One peer's view of the swarm, or of one `group` of its peers.

    Args:
        membership: decides whose records count; None accepts all, for tests of the directory itself.
    """

    def __init__(
        self, *, dht: Dht, identity: Identity, run: RunId, group: str = ALL_PEERS, membership: Membership | None = None
    ) -> None:
        self.membership = membership
        self.layout = Layout()
        self.census: CensusRecord | None = None
        """The newest census of our own bucket. It stays when no new one comes; see `has_recent_census`."""
        self.on_census: Callable[[CensusRecord], None] = lambda census: None
        """Called with each new census of any bucket that is read."""
        self.num_failed_reads = 0
        """Reads that failed because of the network. The records found before are kept."""
        self.is_shared_identity = False
        """Whether another machine publishes records with our identity."""
        self._dht = dht
        self._identity = identity
        self._run = run
        self._group = group
        self._own: dict[PeerId, PeerRecord] = {}
        """Our own last record; empty before the first `publish`."""
        self._earlier_sequence = -1
        """The highest sequence under our own id before our first `publish`. It exceeds ours if the clock was set back."""
        self._own_digest = digest_of(identity.peer_id)
        self._alive: Mapping[PeerId, PeerRecord] = {}
        self._cached_view = _View(self._alive, None)
        self._sightings: MutableMapping[PeerId, _Sighting] = BoundedTable(_MAX_SIGHTINGS, priority_of=self._priority)
        self._census_times: dict[Bucket, float] = {}
        """The `sent_at_s` of the last census that was passed to `on_census`."""
        self._read_at_s: dict[Bucket, float] = {}
        self._surveyed_at_s = -math.inf
        self._visited_digest = self._own_digest
        self._refreshed_at_s = -math.inf
        self._refreshing = asyncio.Lock()
        """Held by the stage peer that reads the directory for all of them."""

    @property
    def level(self) -> int:
        """The level of the trusted and verified peers; 0 if they share one bucket."""
        return self.layout.levels.verified

    @property
    def sees_all(self) -> bool:
        """Whether `peers` has all trusted and verified peers of the swarm. A surveyor also sees all others."""
        return not self.level or asyncio.get_running_loop().time() <= self._surveyed_at_s + 2 * MAX_SILENCE_S

    @property
    def has_recent_census(self) -> bool:
        """False while no trusted node is online."""
        return self.census is not None and self.layout.has_recent_census(asyncio.get_running_loop().time())

    @property
    def surveyors(self) -> list[PeerId]:
        """The bootstrap node if it is online, and then the first trusted peers. This node may be one of them.

        A node surveys unless it sees enough others that come before it. All peers see these, so all get the same list.
        """
        return [PeerId(record.peer) for record in _surveyors_among([*self._view.surveyors, *self._own.values()])]

    @property
    def is_surveyor(self) -> bool:
        return self._group == ALL_PEERS and self._identity.peer_id in self.surveyors

    @property
    def own_record(self) -> PeerRecord | None:
        """None before the first `publish`."""
        return self._own.get(self._identity.peer_id)

    @property
    def ledger_records(self) -> list[PeerRecord]:
        """The records whose ledgers add up to that of the swarm. The census stands in for the peers that we do not see."""
        return [*self.peers.values(), *([] if self.census is None or self.sees_all else [self.census])]

    @property
    def _view(self) -> _View:
        history = None if self.membership is None else RunHistory(self.membership.facts.control.num_rollbacks)
        if self._cached_view.alive is not self._alive or self._cached_view.history != history:
            self._cached_view = _View(self._alive, history)
        return self._cached_view

    @property
    def all_records(self) -> Mapping[PeerId, PeerRecord]:
        """The newest record of every live peer, including those that are leaving and ourselves."""
        return {**self._own, **self._alive}

    @property
    def peers(self) -> Mapping[PeerId, PeerRecord]:
        """The newest record of every other peer that is alive and not leaving."""
        return self._view.peers

    @property
    def trainers(self) -> dict[PeerId, TrainerRecord]:
        """The `peers` that are training now."""
        return dict(self._view.trainers)

    @property
    def trusted_trainers(self) -> dict[PeerId, TrainerRecord]:
        """The `trainers` that may vouch for snapshots, the time and the final model."""
        return dict(self._view.trusted_trainers)

    @property
    def handing_over(self) -> dict[PeerId, TrainerRecord]:
        """The trusted peers that stop training, and may still offer their newest weights."""
        return {peer: r for peer, r in of_role(TrainerRecord, self.peers).items() if r.is_handing_over and r.is_trusted}

    @property
    def neighbours(self) -> Mapping[PeerId, PeerRecord]:
        """The `peers` that share a bucket with us, and the bootstrap node.

        The peers of a pipeline need each other's records, and a peer from another bucket may not have ours.
        """
        if not (level := self.level):
            return self.peers
        own = Bucket.of(self._own_digest, level)
        return {
            peer: record
            for peer, record in self.peers.items()
            if record.role == "bootstrap" or Bucket.of(digest_of(record.machine), level) == own
        }

    @property
    def machines(self) -> dict[PeerId, MachineRecord]:
        """The `peers` that are machines of a pipeline."""
        return of_role(MachineRecord, self.peers)

    @property
    def stage_peers(self) -> dict[PeerId, StageRecord]:
        """The `peers` that have a stage, in any state."""
        return of_role(StageRecord, self.peers)

    @property
    def neighbourhood(self) -> Mapping[PeerId, PeerRecord]:
        """The neighbours and ourselves."""
        return self._own | dict(self.neighbours)

    @property
    def departed(self) -> Mapping[PeerId, PeerRecord]:
        """The last record of every member that left or vanished within the last FORGET_AFTER_S."""
        now_s = asyncio.get_running_loop().time()
        present = self.peers
        return {
            peer: sighting.record
            for peer, sighting in self._sightings.items()
            if now_s - sighting.grown_at_s <= FORGET_AFTER_S
            and peer not in present
            and self._view.is_current(sighting.record)
            and self._is_still_valid(sighting.record)
        }

    @property
    def candidates(self) -> dict[PeerId, TrainerRecord]:
        """The `trainers` with which this peer may average now. They have our record, and follow the same rule.

        They are in our bucket or in the visited one. That also holds for surveyors, or all peers would propose to them at once.
        """
        if not (self.layout.levels.unverified and self.has_recent_census):
            return self.trainers
        return {peer: record for peer, record in self._view.trainers.items() if self._is_candidate(record)}

    def _is_candidate(self, record: TrainerRecord) -> bool:
        has_few_trusted = self.census is not None and self.census.num_trusted <= MAX_FEW_TRUSTED
        if has_few_trusted and all(r.is_trusted for r in (record, *self._own.values())):
            return True
        level = max(self.layout.own_level, self._level_of(record))
        ours = (Bucket.of(self._own_digest, level), Bucket.of(self._visited_digest, level))
        return Bucket.of(digest_of(record.machine), level) in ours

    def _level_of(self, record: PeerRecord) -> int:
        """The level at which another peer publishes, not counting those of a survey."""
        seen = None if record.is_trusted else self._sightings.get(PeerId(record.peer))
        return self.level if seen is None or seen.bucket is None else seen.bucket.level

    def peers_in(self, bucket: Bucket) -> dict[PeerId, PeerRecord]:
        """The peers whose ids belong in this bucket, which may include this one; none if its level is not in use.

        It does not matter where their records were found, because any member can copy a record to another level.
        """
        if bucket.level not in self.layout.read_levels:
            return {}
        records = {**self._own, **self.peers}
        return {peer: r for peer, r in records.items() if Bucket.of(digest_of(r.machine), bucket.level) == bucket}

    def silence_s(self, machine: PeerId) -> float:
        """The time since the last new record from a machine or one of its stage peers."""
        grown_at_s = (seen.grown_at_s for seen in self._sightings.values() if seen.record.machine == machine)
        return asyncio.get_running_loop().time() - max(grown_at_s, default=-math.inf)

    def count_as_gone(self, machine: PeerId) -> None:
        """Do not wait GONE_AFTER_S for a machine and its stage peers. Their next records bring them back."""
        for peer, seen in self._sightings.items():
            if seen.record.machine == machine and peer in self._alive:
                seen.grown_at_s -= GONE_AFTER_S
        self._alive = {peer: record for peer, record in self._alive.items() if record.machine != machine}

    def note_answer(self, peer: PeerId, value: bytes) -> None:
        """Use the record that a peer has just sent on request. Raises ProtocolError unless it is valid and its own."""
        if _subkey(record := self._validate(value)) != peer:
            raise ProtocolError("has sent another record than its own", peer=peer)
        now_s = asyncio.get_running_loop().time()
        if (known := self._sightings.get(peer)) is not None and is_newer_record(record, than=known.record):
            self._sightings[peer] = _Sighting(record, now_s, known.bucket)
            self._update_alive(now_s)

    async def publish(self, record: PeerRecord) -> bool:
        """Publish our own record; returns whether any peer has stored it. Network failures are not raised."""
        assert record.run == self._run
        self._own = {self._identity.peer_id: record}
        self.layout.is_verified |= record.is_trusted
        now_s = asyncio.get_running_loop().time()
        if record.state == "leaving" and now_s <= self._surveyed_at_s + GONE_AFTER_S:
            return await self._store(record, self.layout.all_buckets(now_s))
        return await self._store(record, self._own_buckets(self.layout.published_levels))

    async def refresh(self, *, extra: bytes | None = None) -> Mapping[PeerId, PeerRecord]:
        """Read the directory again, and return the new `peers`. `extra` is one more bucket, from `bucket_to_visit`.

        Network failures are counted in `num_failed_reads` and not raised.
        """
        loop = asyncio.get_running_loop()
        layout = self.layout
        buckets = self._own_buckets(layout.read_levels)
        if extra is not None:
            self._visited_digest = extra
            buckets |= {Bucket.of(extra, level) for level in layout.read_levels}
        now_s = loop.time()
        await self._update_from(
            bucket
            for bucket in buckets
            if now_s >= self._read_at_s.get(bucket, -math.inf) + layout.read_pause_s(bucket.level, now_s)
        )
        if self._group == ALL_PEERS and layout.is_search_due(loop.time()):
            await self._search_all_levels()
        elif new := self._own_buckets(layout.read_levels) - buckets:  # a census has named other levels
            await self._update_from(new)
        self._refreshed_at_s = loop.time()
        return self.peers

    async def survey(self) -> None:
        """Read all buckets that a heartbeat leaves out. A trusted node also publishes its last record there."""
        loop = asyncio.get_running_loop()
        buckets = set(self.layout.all_buckets(loop.time())) - self._own_buckets(self.layout.published_levels)
        if buckets and (own := self.own_record) is not None:
            await asyncio.gather(self._store(own, buckets if own.is_trusted else ()), self._update_from(buckets))
        self._surveyed_at_s = loop.time()

    async def publish_census(
        self, census: CensusRecord, *, for_bucket: Callable[[CensusRecord, Bucket], CensusRecord]
    ) -> None:
        """Publish a census in all buckets of its levels and of the former ones. `for_bucket` completes each version."""
        now_s = asyncio.get_running_loop().time()
        self.layout.follow(census, now_s)
        async with asyncio.TaskGroup() as tasks:
            for bucket in self.layout.all_buckets(now_s):
                version = for_bucket(census.model_copy(update={"level": bucket.level, "bucket": bucket.number}), bucket)
                self._note_census(version, now_s)
                tasks.create_task(self._store(version, [bucket]))

    async def read_other_buckets(self) -> list[PeerRecord]:
        """The records in all buckets that a heartbeat leaves out, which may include old ones.

        They are not added to `peers`, because those peers do not have our record and would refuse to exchange weights.
        """
        now_s = asyncio.get_running_loop().time()
        buckets = set(self.layout.all_buckets(now_s)) - self._own_buckets(self.layout.read_levels)
        return [record for found in await asyncio.gather(*map(self._read, sorted(buckets))) for record in found]

    @property
    def _own_bucket(self) -> Bucket:
        return Bucket.of(self._own_digest, self.layout.own_level)

    def _own_buckets(self, levels: Iterable[int]) -> set[Bucket]:
        """Surveyors also use level 0, so that they meet even if they disagree about the levels."""
        return {Bucket.of(self._own_digest, level) for level in (*levels, *[0] * self.is_surveyor)}

    async def _search_all_levels(self) -> None:
        found = await self._update_from(self._own_buckets(range(MAX_LEVEL + 1)))
        num_others = {
            bucket.level: sum(record.peer in self.peers for record in records) for bucket, records in found.items()
        }
        self.layout.note_search(num_others, asyncio.get_running_loop().time())

    async def _update_from(self, buckets: Iterable[Bucket]) -> dict[Bucket, list[PeerRecord]]:
        """Read these buckets, and update `peers`."""
        ordered = sorted(buckets)
        found = dict(zip(ordered, await asyncio.gather(*map(self._read, ordered)), strict=True))
        now_s = asyncio.get_running_loop().time()
        for bucket, records in found.items():
            for record in records:
                self._note_record(record, bucket, now_s)
            self._read_at_s[bucket] = now_s
        self._update_alive(now_s)
        return found

    def _update_alive(self, now_s: float) -> None:
        for peer in [peer for peer, seen in self._sightings.items() if now_s - seen.grown_at_s > _FORGET_SIGHTING_S]:
            del self._sightings[peer]
        self._alive = {
            peer: sighting.record
            for peer, sighting in self._sightings.items()
            if now_s - sighting.grown_at_s <= GONE_AFTER_S and self._is_still_valid(sighting.record)
        }
        if self.census is not None and not self._is_still_valid(self.census):
            self.census = None
        if self.membership is not None:
            self.membership.facts.changes.notify()

    def _is_still_valid(self, record: PeerRecord) -> bool:
        """Whether the certificate in a record still counts. It is not enough that its peer has another valid one."""
        return self.membership is None or not self.membership.problem(PeerId(record.peer), record.certificate)

    def _validate(self, value: bytes) -> PeerRecord:
        """Decode a record. Raises ProtocolError unless it is valid and its peer belongs to the run."""
        record = unpack_record(value, run=self._run)
        if self.membership is not None:
            self.membership.check(PeerId(record.peer), record.certificate)
            if record.role == "bootstrap" and record.peer != self.membership.facts.bootstrap_node:
                raise ProtocolError("only the organiser has a bootstrap node")
            stages = self.membership.facts.manifest.stages
            if isinstance(record, MachineRecord) and not stages:
                raise ProtocolError("only a run with stages has machines")
            if isinstance(record, TrainerRecord) and record.stage not in (stages or [None]):
                raise ProtocolError("no peer of this run trains that part of the model")
        return record

    async def _store(self, record: PeerRecord, buckets: Iterable[Bucket]) -> bool:
        """Returns whether any node has stored the record."""
        value = pack_record(record, self._identity)

        async def store_in(bucket: Bucket) -> bool:
            try:
                return await self._dht.store(
                    bucket.key(self._run, self._group), _subkey(record), value, ttl_s=RECORD_TTL_S
                )
            except TransportError as error:
                logger.debug("could not publish the record: %s", error)
                return False

        return any(await asyncio.gather(*map(store_in, sorted(buckets))))

    async def _read(self, bucket: Bucket) -> list[PeerRecord]:
        """The valid records of the nodes in a bucket. Its census is used at once."""
        try:
            entries = await self._dht.get(bucket.key(self._run, self._group))
        except TransportError as error:
            self.num_failed_reads += 1
            logger.debug("could not read the directory: %s", error)
            return []
        records = []
        for entry in entries:
            # This is normal: the DHT keeps a peer's last record after its invitation was revoked or has expired.
            with contextlib.suppress(ProtocolError):
                if _subkey(record := self._validate(entry.value)) == entry.subkey:
                    records.append(record)
        censuses = [record for record in records if isinstance(record, CensusRecord) and record.is_trusted]
        if censuses:
            now_s = asyncio.get_running_loop().time()
            self._note_census(max(censuses, key=lambda census: census.sent_at_s), now_s)
            self.layout.note_other_censuses(censuses, now_s)
        return [record for record in records if record.role != "census"]

    def _note_census(self, census: CensusRecord, now_s: float) -> None:
        bucket = Bucket(census.level, census.bucket)
        if self.layout.follow(census, now_s) and bucket == self._own_bucket:
            self.census = census
        if self._census_times.get(bucket) != census.sent_at_s:
            self._census_times[bucket] = census.sent_at_s
            self.on_census(census)

    def _note_record(self, record: PeerRecord, bucket: Bucket, now_s: float) -> None:
        peer = PeerId(record.peer)
        known = self._sightings.get(peer)
        if peer == self._identity.peer_id:
            if (own := self.own_record) is None:
                self._earlier_sequence = max(self._earlier_sequence, record.sequence)
            elif record.sequence > max(own.sequence, self._earlier_sequence) and record.sent_at_s >= own.sent_at_s:
                self.is_shared_identity = True
        elif known is None or is_newer_record(record, than=known.record):
            self._sightings[peer] = _Sighting(record, now_s - self._age_s(record, bucket, now_s), bucket)
        else:
            return
        if self.membership is not None and self._is_still_valid(record):
            self.membership.admit(peer, record.certificate)

    def _priority(self, peer: PeerId, seen: _Sighting) -> Priority:
        return Priority() if self.membership is None else self.membership.priority(peer, seen.record.certificate)

    def _age_s(self, record: PeerRecord, bucket: Bucket, now_s: float) -> float:
        """A record that is new to us is fresh, whatever its peer's clock says, if we read its bucket regularly. In any other
        bucket, it may be the last record of a peer that is gone."""
        if self.own_record is None or now_s <= self._read_at_s.get(bucket, -math.inf) + GONE_AFTER_S:
            return 0.0
        return max(self.own_record.sent_at_s - record.sent_at_s, 0.0)


class StageDirectory(Directory):
    """The directory of a stage peer. It has the same records as that of its machine, which reads the DHT for it."""

    membership: Membership

    def __init__(self, machine: Directory, *, identity: Identity, membership: Membership) -> None:
        super().__init__(dht=machine._dht, identity=identity, run=machine._run, membership=membership)
        self._machine = machine
        self._own_digest = machine._own_digest
        self.layout = machine.layout

    async def publish(self, record: PeerRecord) -> bool:
        machine = self._machine
        peer = self._identity.peer_id
        now_s = asyncio.get_running_loop().time()
        if machine.membership is not None and machine._is_still_valid(record):
            machine.membership.admit(peer, record.certificate)
        machine._sightings[peer] = _Sighting(record, grown_at_s=now_s)
        machine._alive = {**machine._alive, peer: record}
        return await super().publish(record)

    async def refresh(self, *, extra: bytes | None = None) -> Mapping[PeerId, PeerRecord]:
        machine = self._machine
        own = self._identity.peer_id
        async with machine._refreshing:
            is_old = asyncio.get_running_loop().time() >= machine._refreshed_at_s + _SHARED_READ_S
            if is_old or (extra is not None and machine.level):
                await machine.refresh(extra=extra)
        self.census = machine.census
        self._visited_digest = machine._visited_digest
        self._sightings = {peer: seen for peer, seen in machine._sightings.items() if peer != own}
        self._alive = {peer: r for peer, r in machine.all_records.items() if peer != own and self._is_still_valid(r)}
        for peer, record in self._alive.items():
            self.membership.admit(peer, record.certificate)
        self.membership.facts.changes.notify()
        return self.peers
