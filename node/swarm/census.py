"""The one source of the numbers about the whole swarm: its size, its speed, its ledger and the directory's levels.

In a large swarm, a peer sees only its bucket of the directory. But a few trusted nodes, the *surveyors*, read all buckets and
publish their own records in all of them (`Directory.surveyors`). The first of them counts the trusted and verified peers, and
publishes the result in every bucket, with the verdicts on the peers there. That is the *census*. If that node leaves, the
next surveyor goes on, so the count needs the organiser only if no other node is trusted.

A node that sees all these peers, as in any small swarm, makes the same count itself, and need not wait for the census.
"""

import asyncio
import math
from collections.abc import Iterable

from averaging.defence.reputations import Reputations
from node.swarm.lease_dealer import LeaseDealer
from node.swarm.scaling import counted_speed, counted_trainers
from node.swarm.standby_setter import StandbySetter
from protocol.deadlines import SURVEY_S
from protocol.discovery.buckets import Bucket, next_levels
from protocol.discovery.directory import Directory
from protocol.identity import PeerId
from protocol.run.records import (
    MAX_CENSUS_VERDICTS,
    MAX_STANDBY,
    CensusRecord,
    FullModelRecord,
    Levels,
    PeerRecord,
    SwarmCount,
    census_name,
    fits_into_dht,
    of_role,
    without_stage_peers,
)
from protocol.run.run_facts import RunFacts


def count_swarm(records: Iterable[PeerRecord], reputations: Reputations) -> SwarmCount:
    """Count the trusted and verified peers that train."""
    speeds = [counted_speed(record, reputations) for record in counted_trainers(records, reputations)]
    return SwarmCount(num_trainers=len(speeds), tokens_per_s=math.fsum(speeds))


class Surveyor:
    """What a node does while it is one of `Directory.surveyors`."""

    def __init__(self, directory: Directory, *, facts: RunFacts, reputations: Reputations, dealer: LeaseDealer) -> None:
        self._dealer = dealer
        self._directory = directory
        self._facts = facts
        self._reputations = reputations
        self._standby = StandbySetter(facts, reputations=reputations)
        self._due_s = -math.inf

    async def poll(self) -> None:
        """Survey the directory and publish the census, if that is due. Call this after each heartbeat."""
        directory = self._directory
        now_s = asyncio.get_running_loop().time()
        if now_s < self._due_s or not directory.is_surveyor:
            return
        self._due_s = now_s + SURVEY_S
        await directory.survey()
        if (own := directory.own_record) is not None and directory.surveyors[:1] == [own.peer]:
            self._facts.read_ledgers(directory.ledger_records, own=own)
            records = of_role(FullModelRecord, {PeerId(own.peer): own, **directory.trainers})
            trainers = {peer: record for peer, record in records.items() if record.state == "training"}
            self._dealer.deal(trainers, last=directory.census, now_s=now_s)
            self._standby.update([own, *directory.peers.values()], now_s=now_s)
            await directory.publish_census(self._census(own), for_bucket=self._for_bucket)

    def _census(self, own: PeerRecord) -> CensusRecord:
        """The part that is the same in all buckets."""
        return CensusRecord(
            run=own.run,
            peer=own.peer,
            sequence=own.sequence,
            sent_at_s=own.sent_at_s,
            certificate=own.certificate,
            state="serving",
            num_rollbacks=self._facts.control.num_rollbacks,
            levels=self._levels(),
            count=count_swarm([own, *self._directory.peers.values()], self._reputations),
            num_trusted=len(self._directory.trusted_trainers),
            ledger=self._facts.ledger.state,
            end=self._facts.end_note.model_copy(update={"is_finished": False}),
        )

    def _levels(self) -> Levels:
        nodes = without_stage_peers(self._directory.all_records).values()
        machines = [record for record in nodes if record.role != "bootstrap" and record.state != "leaving"]
        num_verified = sum(
            record.is_trusted or self._reputations.is_lately_verified(record.peer) for record in machines
        )
        return next_levels(self._directory.layout.levels, num_verified=num_verified, num_peers=len(machines))

    def _for_bucket(self, census: CensusRecord, bucket: Bucket) -> CensusRecord:
        """Add what concerns the peers of this bucket, with as many verdicts on them as fit. The next census has others."""
        listed = self._directory.peers_in(bucket)
        standby = sorted(census_name(peer) for peer in self._standby.chosen if peer in listed)[:MAX_STANDBY]
        census = census.model_copy(update={"leases": self._dealer.leases_of(listed), "standby": standby})
        peers = self._reputations.by_urgency(listed, seed=census.sequence)
        for num_verdicts in range(min(len(peers), MAX_CENSUS_VERDICTS), 0, -1):
            filled = census.model_copy(update={"verdicts": self._reputations.verdicts_on(peers[:num_verdicts])})
            if fits_into_dht(filled):
                return filled
        return census
