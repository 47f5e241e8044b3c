"""A crowd that only chooses data: the real choice and the real dealer, with delayed records and without a network."""

import random
from collections import Counter
from types import SimpleNamespace
from typing import Any, cast

from node.data.public_order import tokens_between
from node.data.work_unit_choice import WorkUnitChoice
from node.swarm.lease_dealer import LeaseDealer
from protocol.deadlines import GONE_AFTER_S, HEARTBEAT_S
from protocol.identity import Identity, PeerId
from protocol.run.manifest import Manifest
from protocol.run.membership import Membership
from protocol.run.records import Commitment, Levels, SwarmCount
from protocol.run.run_facts import RunFacts
from tests.protocol.samples import ORGANISER, manifest

SHARD_TOKENS = 1 << 19
BEATS_PER_SURVEY = 3


def one_epoch(num_shards: int) -> Manifest:
    tokens = num_shards * SHARD_TOKENS
    data = manifest().data.model_dump() | {"train_tokens": tokens, "num_shards": num_shards}
    return manifest(ORGANISER, data=data, sync={"total_tokens": tokens})


class DataReader:
    """Stands in for a peer's `RunState`. It takes one step per heartbeat, and sees nothing but the census."""

    stage = None
    follows_crowd = True

    def __init__(self, crowd: ReadingCrowd, number: int, *, tokens_per_s: float, is_trusted: bool) -> None:
        self.peer = Identity.generate(number.to_bytes(32)).peer_id
        self.manifest = crowd.facts.manifest
        self.facts = RunFacts(self.manifest)
        self.member = SimpleNamespace(is_trusted=is_trusted)
        self.directory = SimpleNamespace(census=None, level=1, trusted_trainers={})
        self.unix_time = lambda: crowd.now_s
        self.tokens_per_s = tokens_per_s
        self._crowd = crowd
        self._choice = WorkUnitChoice(cast(Any, self), heartbeat_s=HEARTBEAT_S)
        self._wanted_units = 0
        self._unread_tokens = 0.0
        self._commitment: Commitment | None = None

    def ask_for_units(self, num_units: int) -> None:
        self._wanted_units = num_units

    def step(self) -> None:
        step_tokens = int(HEARTBEAT_S * self.tokens_per_s)
        self._unread_tokens -= step_tokens
        while self._unread_tokens < 0.0 and (unit := self._choice.take()) is not None:
            self._unread_tokens += SHARD_TOKENS / unit.num_parts
            self._crowd.reads.append((self._choice.seed, unit))
        assert self._unread_tokens >= 0.0 or not self._choice.awaits_next_part, "the owner would get a false warning"
        self._unread_tokens = max(self._unread_tokens, 0.0)
        self._choice.renew_lease(step_tokens=step_tokens, unread_tokens=self._unread_tokens)
        start = 0.0 if self._commitment is None else self._commitment.end
        end = self._choice.public_position
        tokens = tokens_between(start, end, self._choice.units)
        if self._choice.public is not None and tokens >= 60.0 * self.tokens_per_s:
            leases = [placed for placed in self._choice.public.leases if placed.start < end and start < placed.end]
            self._commitment = Commitment(start=start, end=end, leases=leases, proof="ff" * 32)
            self._crowd.facts.ledger.public_tokens += int(tokens)

    def record(self) -> Any:
        return SimpleNamespace(
            run=self.facts.run,
            peer=self.peer,
            sent_at_s=self._crowd.now_s,
            num_rollbacks=0,
            is_trusted=self.member.is_trusted,
            is_cut_off=False,
            ledger=self.facts.trained.state,
            tokens_per_s=self.tokens_per_s,
            wanted_units=self._wanted_units,
            commitment=self._commitment,
        )


class ReadingCrowd:
    """Peers with these speeds read one epoch. The first ones are trusted, and the others verified. They arrive during the
    first five minutes, and every eighth vanishes five minutes later. A census is published one survey late."""

    def __init__(self, speeds: list[float], *, num_trusted: int, num_shards: int) -> None:
        self.facts = RunFacts(one_epoch(num_shards))
        self.now_s = 0.0
        self.reads: list[tuple[str, Any]] = []
        """Each work unit that was read, with the seed of its sequences."""
        self._readers = [
            DataReader(self, number, tokens_per_s=speed, is_trusted=number < num_trusted)
            for number, speed in enumerate(speeds)
        ]
        self._records: dict[PeerId, Any] = {}
        self._censuses: dict[PeerId, Any] = {}
        self.replace_dealer()

    def replace_dealer(self) -> None:
        speeds = {reader.peer: 1.5 * reader.tokens_per_s for reader in self._readers}
        reputations: Any = SimpleNamespace(
            max_tokens_per_s=speeds.get,
            audited_tokens_per_s=lambda peer: speeds[peer] / 1.5,
            last_verdict=lambda peer: "verified",
            is_verified=lambda peer: True,
        )
        membership = Membership(self.facts, unix_time=lambda: self.now_s)
        self._dealer = LeaseDealer(membership, identity=ORGANISER, reputations=reputations)

    def read(self, *, until_s: float) -> None:
        """Stops earlier when the peers know that the data is used up."""
        arrivals_s = [random.Random(number).uniform(0.0, 300.0) for number in range(len(self._readers))]
        while self.now_s < until_s and not self._readers[0].facts.ledger.is_used_up:
            online = [
                reader
                for number, (reader, at_s) in enumerate(zip(self._readers, arrivals_s, strict=True))
                if at_s <= self.now_s and not (number % 8 == 7 and self.now_s > at_s + 300.0)
            ]
            for _ in range(BEATS_PER_SURVEY):
                self.now_s += HEARTBEAT_S
                for reader in online:
                    reader.step()
            self._records |= {reader.peer: reader.record() for reader in online}
            self._survey()

    def _survey(self) -> None:
        for reader in self._readers if self._censuses else ():
            reader.directory.census = self._censuses[reader.peer]
            reader.facts.ledger.merge(reader.directory.census.ledger)
        alive = {peer: r for peer, r in self._records.items() if self.now_s <= r.sent_at_s + GONE_AFTER_S}
        for record in alive.values():
            self.facts.ledger.merge(record.ledger)
        self._dealer.deal(alive, last=self._readers[0].directory.census, now_s=self.now_s)
        for first in range(0, len(self._readers), 24):
            bucket = [reader.peer for reader in self._readers[first : first + 24]]
            census = SimpleNamespace(
                num_rollbacks=0,
                levels=Levels(verified=1),
                count=SwarmCount(tokens_per_s=sum(record.tokens_per_s for record in alive.values())),
                ledger=self.facts.ledger.state,
                leases=self._dealer.leases_of(bucket),
            )
            self._censuses |= dict.fromkeys(bucket, census)

    @property
    def duplicate_fraction(self) -> float:
        """The expected value, because parts of a shard with different seeds overlap by chance."""
        parts = Counter((seed, unit._replace(part=0)) for seed, unit in set(self.reads))
        unread: dict[int, float] = {}
        for (_, unit), num_read in parts.items():
            unread[unit.shard] = unread.get(unit.shard, 1.0) * (1.0 - num_read / unit.num_parts)
        return float(1.0 - (len(unread) - sum(unread.values())) / sum(1 / unit.num_parts for _, unit in self.reads))
