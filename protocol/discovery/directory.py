"""The directory: which peers take part in a run.

Every few seconds each peer publishes its record (protocol/run/records.py) in the DHT, under the key
`<run>/peers/<level>/<bucket>` and the subkey `<peer id>`. Buckets limit the number of records per key: level ℓ has 2^ℓ
buckets, and the first ℓ bits of the SHA-256 of the id of a peer's machine are its bucket. A peer chooses the level ℓ at which its
bucket holds about 32 records. It publishes and reads at ℓ and ℓ + 1, so peers whose levels differ by one still find
each other. A small swarm has one bucket. A peer reads its bucket at all levels the first time, while it finds no
trainer, and every 20th time. So newcomers and separated groups find the other peers. Every peer then also finds the
bootstrap nodes, because these publish at level 0, too. `survey` reads the buckets of the whole swarm, for the status
page. Speed groups (protocol/discovery/speed_groups.py) work in the same way, with their name instead of `peers` in the key.

Peers with a public invitation can create any number of identities. They could fill the buckets, or spread the swarm over
so many buckets that honest peers no longer meet. So in a run with public peers, some trusted nodes also publish under the
key `<run>/trusted/0/0`, which only trusted nodes hold.

A peer counts as gone when its `sequence` has not grown for GONE_AFTER_S on our own clock. Records stay in the DHT a
minute longer, because the clocks of the machines that set and check the expiry may differ. Peers that are gone are
remembered, so that an attacker cannot make them appear alive by storing their last record again.
"""

import asyncio
import contextlib
import functools
import hashlib
import logging
import math
import re
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass

from protocol.deadlines import FORGET_AFTER_S, GONE_AFTER_S, MAX_SILENCE_S, RECORD_TTL_S, REFRESH_S
from protocol.errors import ProtocolError, TransportError
from protocol.identity import Identity, PeerId, RunId
from protocol.run.membership import Membership
from protocol.run.records import (
    MachineRecord,
    PeerRecord,
    StageRecord,
    TrainerRecord,
    of_role,
    pack_record,
    unpack_record,
)
from protocol.wire.transport import Dht, DhtEntry

logger = logging.getLogger(__name__)
BUCKET_RECORDS = 32
"""A peer goes up a level when its bucket holds more records than this."""
MAX_LIFE_S = RECORD_TTL_S + MAX_SILENCE_S
"""A DHT entry may expire at most this long after its record was made, by the clock of the peer that made it."""
_MAX_LEVEL = 16
_FULL_READ_EVERY = 20
"""One in this many calls of `refresh` reads all levels."""
_NUM_VISITED = 8
"""Number of other buckets that a peer remembers."""
_SURVEY_CALLS = 6
"""This many calls of `survey` read the whole swarm. With one per heartbeat, they take less than GONE_AFTER_S."""
_MAX_SURVEYED = 64
"""One call of `survey` reads at most this many buckets of a level, even if false records suggest a huge swarm."""
_MAX_SIGHTINGS = 2048
"""Maximum number of peers in memory. To make room, the peer that has been gone the longest is forgotten, but never a
live one."""
_MAX_SIGHTINGS_PER_INVITATION = 512
"""The part of _MAX_SIGHTINGS that one public invitation may take."""
_MAX_PUBLIC_SIGHTINGS = 1536
"""The part that all public invitations together may take."""
_TRUSTED = "trusted"
_ENOUGH_TRUSTED = 8
"""A peer that has this many trusted peers in its bucket does not use the key of the trusted ones."""
_SHARED_READ_S = 1.0
"""The stage peers of a machine share a read of the directory for this long."""
_ALL_PEERS = "peers"
"""Name of the group that contains all peers of a run. For the other groups, see protocol/discovery/speed_groups.py."""
_KEY = re.compile(r"([0-9a-f]{64})/([a-z0-9]{1,8})/(0|[1-9][0-9]?)/(0|[1-9][0-9]{0,5})")


def speed_groups_of(record: PeerRecord) -> list[str]:
    """The names of the two speed groups in which a record may be published; none if it has no speed."""
    if not isinstance(record, TrainerRecord) or record.tokens_per_s <= 0.0:
        return []
    number = math.floor(math.log2(max(record.tokens_per_s, 1.0)))
    return [f"speed{number}", f"speed{number + 1}"]


def bucket_key(run: RunId, level: int, digest: bytes, *, group: str = _ALL_PEERS) -> str:
    """The DHT key of the bucket whose number is the first `level` bits of `digest`."""
    return f"{run}/{group}/{level}/{int.from_bytes(digest[:8]) >> (64 - level)}"


def bucket_to_visit(run: RunId, round: int, peer: PeerId) -> bytes:
    """A hash whose first bits are the bucket that `peer` reads in `round` besides its own (see `Directory.refresh`).

    Two peers can only exchange weights if each has the other's record. So buckets are paired: if peer a reads the
    bucket of peer b, then b reads the bucket of a. The pairs change each round, so that weights are averaged across the
    whole swarm and not only within buckets.
    """
    drawn = hashlib.sha256(f"{run}/bucket/{round}".encode()).digest()
    return bytes(a ^ b for a, b in zip(drawn, _digest(peer), strict=True))


def validate_entry(key: str, subkey: str, value: bytes, expires_at_s: float) -> bool:
    """The `Validator` of the directory: whether a DHT entry is a valid record under the right key. Never raises.

    The expiry is not signed, and of two entries the DHT keeps the one that expires later. So an entry must expire at
    most MAX_LIFE_S after the time in its record. Otherwise an attacker could store a peer's old record again with a
    later expiry, and it would replace the peer's new records.
    """
    place = _KEY.fullmatch(key)
    if place is None:
        return False
    run, group, level = RunId(place[1]), place[2], int(place[3])
    try:
        record = unpack_record(value, run=run)
    except ProtocolError:
        return False
    if level > _MAX_LEVEL + 1 or key != bucket_key(run, level, _digest(record.machine), group=group):
        return False
    is_member = group == _ALL_PEERS or (group == _TRUSTED and record.is_trusted) or group in speed_groups_of(record)
    return is_member and record.peer == subkey and expires_at_s <= record.sent_at_s + MAX_LIFE_S


def is_newer_record(record: PeerRecord, *, than: PeerRecord) -> bool:
    """Sequences follow the clock. So a peer whose time has moved back has lower ones after its next start."""
    return record.sequence > than.sequence or record.sent_at_s > than.sent_at_s + GONE_AFTER_S


def _digest(peer: str) -> bytes:
    return hashlib.sha256(peer.encode(errors="surrogatepass")).digest()


@dataclass(slots=True)
class _Sighting:
    """What we know about another peer."""

    record: PeerRecord
    grown_at_s: float
    """Loop time at which the record's sequence last grew."""
    near_at_s: float = -math.inf
    """Loop time at which the record was last found in our own bucket."""


class Directory:
    """One peer's view of the swarm, or of one `group` of its peers.

    Args:
        membership: decides whose records count; None accepts all, for tests of the directory itself.
    """

    def __init__(
        self, *, dht: Dht, identity: Identity, run: RunId, group: str = _ALL_PEERS, membership: Membership | None = None
    ) -> None:
        self.membership = membership
        self._trusted_key = bucket_key(run, 0, bytes(8), group=_TRUSTED) if group == _ALL_PEERS else None
        self._read_trusted_at_s = -math.inf
        self._has_room_among_trusted = True
        self.level = 0
        self.num_failed_reads = 0
        """Reads that failed because of the network. The records found before are kept."""
        self.is_shared_identity = False
        """Whether another machine publishes records with our identity."""
        self._dht = dht
        self._identity = identity
        self._run = run
        self._key = functools.partial(bucket_key, run, group=group)
        self._own: dict[PeerId, PeerRecord] = {}
        """Our own last record; empty before the first `publish`."""
        self._own_digest = _digest(identity.peer_id)
        self._alive: dict[PeerId, PeerRecord] = {}
        self._sightings: dict[PeerId, _Sighting] = {}
        self._visited: deque[int] = deque(maxlen=_NUM_VISITED)
        """Number of trainers in each of the other buckets that were read last."""
        self._sees_others = False
        self._num_refreshes = 0
        self._refreshed_at_s = -math.inf
        self._refreshing = asyncio.Lock()
        """Held by the stage peer that reads the directory for all of them."""
        self._next_surveyed = 0

    @property
    def all_records(self) -> Mapping[PeerId, PeerRecord]:
        """The newest record of every live peer, including those that are leaving and ourselves."""
        return self._own | self._alive

    @property
    def peers(self) -> Mapping[PeerId, PeerRecord]:
        """The newest record of every other peer that is alive and not leaving."""
        return {peer: r for peer, r in self._alive.items() if r.state != "leaving" and self._is_current(r)}

    @property
    def trainers(self) -> dict[PeerId, TrainerRecord]:
        """Those of `peers` that are training now."""
        return {peer: r for peer, r in of_role(TrainerRecord, self.peers).items() if r.state == "training"}

    @property
    def trusted_trainers(self) -> dict[PeerId, TrainerRecord]:
        """Those of `trainers` that may vouch for snapshots, the time and the final model."""
        return {peer: record for peer, record in self.trainers.items() if record.is_trusted}

    @property
    def handing_over(self) -> dict[PeerId, TrainerRecord]:
        """The trusted peers that stop training, and may still offer their newest weights."""
        return {peer: r for peer, r in of_role(TrainerRecord, self.peers).items() if r.is_handing_over and r.is_trusted}

    @property
    def neighbours(self) -> Mapping[PeerId, PeerRecord]:
        """The `peers` that share a bucket with us, and therefore have our record, too.

        The peers of a pipeline need each other's records, and a peer from another bucket may not have ours.
        """
        now_s = asyncio.get_running_loop().time()
        near = {peer for peer, seen in self._sightings.items() if now_s - seen.near_at_s <= GONE_AFTER_S}
        return {peer: record for peer, record in self.peers.items() if peer in near}

    @property
    def machines(self) -> dict[PeerId, MachineRecord]:
        """Those of `peers` that are machines of a pipeline."""
        return of_role(MachineRecord, self.peers)

    @property
    def stage_peers(self) -> dict[PeerId, StageRecord]:
        """Those of `peers` that have a stage, in any state."""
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
            and self._is_current(sighting.record)
            and self._is_still_valid(sighting.record)
        }

    def silence_s(self, machine: PeerId) -> float:
        """The time since the last new record from a machine or one of its stage peers."""
        grown_at_s = (seen.grown_at_s for seen in self._sightings.values() if seen.record.machine == machine)
        return asyncio.get_running_loop().time() - max(grown_at_s, default=-math.inf)

    def count_as_gone(self, machine: PeerId) -> None:
        """Do not wait GONE_AFTER_S for a machine and its stage peers. Their next records bring them back."""
        for peer, seen in self._sightings.items():
            if seen.record.machine == machine and peer in self._alive:
                del self._alive[peer]
                seen.grown_at_s -= GONE_AFTER_S

    async def publish(self, record: PeerRecord) -> bool:
        """Publish our own record; returns whether any peer has stored it. Network failures are not raised."""
        assert record.run == self._run
        value = pack_record(record, self._identity)
        self._own = {self._identity.peer_id: record}
        levels = {self.level, self.level + 1} | ({0} if record.role == "bootstrap" else set())
        async with asyncio.TaskGroup() as group:
            stores = [group.create_task(self._store(self._key(level, self._own_digest), value)) for level in levels]
            if record.is_trusted and (self._has_room_among_trusted or record.role == "bootstrap"):
                stores += [group.create_task(self._store(key, value)) for key in self._needed_trusted_keys()]
        return any(store.result() for store in stores)

    async def refresh(self, *, extra: bytes | None = None) -> Mapping[PeerId, PeerRecord]:
        """Read the directory again, and return the new `peers`. `extra` is one more bucket, from `bucket_to_visit`.

        Network failures are counted in `num_failed_reads` and not raised. If this is cancelled, `peers` stays as it was.
        """
        reads_all_levels = not self._sees_others or self._num_refreshes % _FULL_READ_EVERY == 0
        levels = range(_MAX_LEVEL + 1) if reads_all_levels else range(self.level, self.level + 2)
        own = {level: self._key(level, self._own_digest) for level in levels}
        keys = set(own.values())
        visited = [] if extra is None else [self._key(level, extra) for level in (self.level, self.level + 1)]
        keys.update(visited)
        if asyncio.get_running_loop().time() >= self._read_trusted_at_s + REFRESH_S:
            keys.update(self._needed_trusted_keys())
        async with asyncio.TaskGroup() as group:
            reads = {key: group.create_task(self._read(key)) for key in keys}
        now_s = asyncio.get_running_loop().time()
        found = {key: self._update_sightings(read.result(), now_s) for key, read in reads.items()}
        if self._trusted_key in found:
            listed = [entry.subkey for entry in reads[self._trusted_key].result()]
            self._has_room_among_trusted = len(listed) < BUCKET_RECORDS or self._identity.peer_id in listed
            self._read_trusted_at_s = now_s
        self._alive = {
            peer: sighting.record
            for peer, sighting in self._sightings.items()
            if now_s - sighting.grown_at_s <= GONE_AFTER_S and self._is_still_valid(sighting.record)
        }
        self._num_refreshes += 1
        self._refreshed_at_s = now_s
        # Bootstrap nodes do not count, because they publish at level 0 in swarms of any size. A machine counts once.
        trainers = {peer for peer, r in self._alive.items() if r.role != "bootstrap" and r.machine == peer}
        if visited:
            self._visited.append(max(len(found[key].keys() & trainers) for key in visited))
        self._adapt_level({level: len(found[key].keys() & trainers) for level, key in own.items()})
        for level in {self.level, self.level + 1} & own.keys():
            for peer, sequence in found[own[level]].items():
                seen = self._sightings.get(peer)
                # A peer that has changed its level leaves an older record in its previous bucket.
                if seen is not None and seen.record.sequence == sequence:
                    seen.near_at_s = now_s
        if self.membership is not None:
            self.membership.facts.changes.notify()
        return self.peers

    async def survey(self) -> list[PeerRecord]:
        """Read the next few buckets of the whole swarm; returns their records, which may include old ones.

        They are not added to `peers`, because peers in other buckets do not have our record and would refuse to
        exchange weights with us.
        """
        keys = set()
        num_buckets = 2 << self.level  # at the level above ours
        for _ in range(min(math.ceil(num_buckets / _SURVEY_CALLS), _MAX_SURVEYED)):
            self._next_surveyed = (self._next_surveyed + 1) % num_buckets
            start = (self._next_surveyed << (63 - self.level)).to_bytes(8)
            keys |= {self._key(level, start) for level in (self.level, self.level + 1)}
        async with asyncio.TaskGroup() as group:
            reads = [group.create_task(self._read(key)) for key in keys]
        records = []
        for read in reads:
            for entry in read.result():
                with contextlib.suppress(ProtocolError):
                    records.append(self._validate(entry.value))
        return records

    def _is_still_valid(self, record: PeerRecord) -> bool:
        """Whether the certificate in a record still counts. It is not enough that its peer has another valid one."""
        return self.membership is None or not self.membership.problem(PeerId(record.peer), record.certificate)

    def _is_current(self, record: PeerRecord) -> bool:
        """Whether a record's weights are of the same history as ours. A rollback begins a new history."""
        if self.membership is None or record.role == "bootstrap":
            return True
        return record.num_rollbacks == self.membership.facts.control.num_rollbacks

    def _validate(self, value: bytes) -> PeerRecord:
        """Decode a record. Raises ProtocolError unless it is valid and its peer belongs to the run."""
        record = unpack_record(value, run=self._run)
        if self.membership is not None:
            self.membership.admit(PeerId(record.peer), record.certificate)
            if record.role == "bootstrap" and record.peer != self.membership.facts.bootstrap_node:
                raise ProtocolError("only the organiser has a bootstrap node")
            stages = self.membership.facts.manifest.stages
            if isinstance(record, MachineRecord) and not stages:
                raise ProtocolError("only a run with stages has machines")
            if isinstance(record, TrainerRecord) and record.stage not in (stages or [None]):
                raise ProtocolError("no peer of this run trains that part of the model")
        return record

    def _needed_trusted_keys(self) -> list[str]:
        """The key of the trusted nodes if this node needs it, else nothing."""
        if self._trusted_key is None or self.membership is None or not self.membership.has_public_peers:
            return []
        num_trusted = sum(record.is_trusted for record in self.neighbours.values())
        return [self._trusted_key] if num_trusted < _ENOUGH_TRUSTED else []

    async def _store(self, key: str, value: bytes) -> bool:
        try:
            return await self._dht.store(
                key, self._identity.peer_id, value, ttl_s=RECORD_TTL_S, trusted_only=key == self._trusted_key
            )
        except TransportError as error:
            logger.debug("could not publish the record: %s", error)
            return False

    async def _read(self, key: str) -> list[DhtEntry]:
        try:
            return await self._dht.get(key, trusted_only=key == self._trusted_key)
        except TransportError as error:
            self.num_failed_reads += 1
            logger.debug("could not read the directory: %s", error)
            return []

    def _update_sightings(self, entries: list[DhtEntry], now_s: float) -> dict[PeerId, int]:
        """Use the entries of one bucket. Returns the other peers found there, each with its record's sequence number."""
        found = {}
        for entry in entries:
            peer = PeerId(entry.subkey)
            known = self._sightings.get(PeerId(entry.subkey))
            try:
                record = self._validate(entry.value)
            except ProtocolError as error:
                # This is normal: the DHT keeps a peer's last record after its invitation was revoked or has expired.
                logger.debug("ignored a record in the directory: %s", error.reason)
                continue
            if record.peer != peer:
                continue
            if peer == self._identity.peer_id:
                self.is_shared_identity |= any(
                    record.sequence > own.sequence and record.sent_at_s >= own.sent_at_s for own in self._own.values()
                )
            elif known or self._make_room(record, now_s):
                if known is None:
                    self._sightings[peer] = _Sighting(record, now_s)
                elif is_newer_record(record, than=known.record):
                    known.record = record
                    known.grown_at_s = now_s
                found[peer] = record.sequence
        return found

    def _make_room(self, record: PeerRecord, now_s: float) -> bool:
        """Whether a new peer can be remembered. If there is no room, a peer that is gone is forgotten."""
        rivals, limit = list(self._sightings), _MAX_SIGHTINGS
        if not record.is_trusted and len(rivals) >= _MAX_SIGHTINGS_PER_INVITATION:
            alike = [peer for peer in rivals if self._sightings[peer].record.invitation == record.invitation]
            public = [peer for peer in rivals if not self._sightings[peer].record.is_trusted]
            if len(alike) >= _MAX_SIGHTINGS_PER_INVITATION:
                rivals, limit = alike, _MAX_SIGHTINGS_PER_INVITATION
            elif len(public) >= _MAX_PUBLIC_SIGHTINGS:
                rivals, limit = public, _MAX_PUBLIC_SIGHTINGS
        if len(rivals) < limit:
            return True
        oldest = min(rivals, key=lambda peer: self._sightings[peer].grown_at_s)
        if now_s - self._sightings[oldest].grown_at_s <= GONE_AFTER_S:
            return False
        del self._sightings[oldest]
        return True

    def _adapt_level(self, num_others: Mapping[int, int]) -> None:
        """Choose our level from the number of other live peers in our bucket at each level that was read.

        The fullest bucket is at the level that most peers use, so a few attackers at a high level cannot make us move there.
        We move up when this bucket is too full. We move down when it is less than a quarter full, and other buckets are,
        too. Otherwise the peers of a bucket that is small by chance would lose contact with the swarm. Peers at
        neighbouring levels see each other, so we move down by one level at a time.
        """
        self._sees_others = any(num_others.values())
        fullest = max(num_others, key=lambda level: (num_others[level], -level))
        num_records = num_others[fullest] + 1
        target = max(0, min(_MAX_LEVEL, fullest + math.ceil(math.log2(num_records / BUCKET_RECORDS))))
        level = self.level
        can_compare = bool(self._visited) or any(record.role == "bootstrap" for record in self._own.values())
        if fullest not in (level, level + 1):
            level = max(target, fullest)
        elif target > level:
            level = target
        elif fullest == level and can_compare and max([num_records, *self._visited]) < BUCKET_RECORDS / 4:
            level = max(0, level - 1)
        if level != self.level:
            self.level = level
            self._visited.clear()


class StageDirectory(Directory):
    """The directory of a stage peer. It has the same records as that of its machine, which reads the DHT for it."""

    membership: Membership

    def __init__(self, machine: Directory, *, identity: Identity, membership: Membership) -> None:
        super().__init__(dht=machine._dht, identity=identity, run=machine._run, membership=membership)
        self._machine = machine
        self._own_digest = machine._own_digest

    async def publish(self, record: PeerRecord) -> bool:
        machine = self._machine
        peer = self._identity.peer_id
        now_s = asyncio.get_running_loop().time()
        if machine.membership is not None and machine._is_still_valid(record):
            machine.membership.admit(peer, record.certificate)
        machine._sightings[peer] = _Sighting(record, grown_at_s=now_s, near_at_s=now_s)
        machine._alive[peer] = record
        self.level = machine.level
        return await super().publish(record)

    async def refresh(self, *, extra: bytes | None = None) -> Mapping[PeerId, PeerRecord]:
        machine = self._machine
        own = self._identity.peer_id
        async with machine._refreshing:
            is_old = asyncio.get_running_loop().time() >= machine._refreshed_at_s + _SHARED_READ_S
            if is_old or (extra is not None and machine.level):
                await machine.refresh(extra=extra)
        self._sightings = {peer: seen for peer, seen in machine._sightings.items() if peer != own}
        self._alive = {peer: r for peer, r in machine.all_records.items() if peer != own and self._is_still_valid(r)}
        for peer, record in self._alive.items():
            self.membership.admit(peer, record.certificate)
        self.membership.facts.changes.notify()
        return self.peers
