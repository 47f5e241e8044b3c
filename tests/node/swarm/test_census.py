"""The census: all peers agree on the levels and on the swarm's numbers, and false keys change neither."""

import asyncio
import itertools
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from node.data.work_unit_choice import WorkUnitChoice
from node.events import EventLog
from node.swarm.session import Session
from node.swarm.swarm_node import LocalResources
from protocol.blobs.store import BlobStore
from protocol.deadlines import GONE_AFTER_S, HEARTBEAT_S, LONG_PATIENCE_S, RECORD_TTL_S, SURVEY_S
from protocol.discovery.buckets import Bucket, bucket_to_visit, digest_of, next_levels
from protocol.discovery.directory import NUM_SURVEYING_PEERS, Directory
from protocol.identity import Identity
from protocol.run.invitations import Ticket
from protocol.run.records import MAX_LEVEL, Levels, SwarmCount
from protocol.run.signed_manifest import SignedManifest
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.node.virtual_swarm import VirtualCompute
from tests.protocol.discovery.table import TableDht
from tests.protocol.samples import ORGANISER, identity, manifest, record, ticket, virtual

SIGNED = SignedManifest.sign(manifest(ORGANISER), ORGANISER)
SPEED = 100.0


def public_ticket() -> Ticket:
    return ticket("crowd", kind="public", run=SIGNED.manifest.run_id)


class Crowd:
    """Nodes that only read and write the directory. A bucket has room for four."""

    def __init__(self, folder: Path) -> None:
        self.online: list[Session] = []
        self.dht = TableDht()
        self._folder = folder
        self._numbers = itertools.count(1)

    def add(self, num_peers: int, *, is_public: bool = False) -> list[Session]:
        keys = [identity(next(self._numbers)) for _ in range(num_peers)]
        return [
            self._add(key, certificate=(public_ticket() if is_public else ticket()).certify(key.peer_id))
            for key in keys
        ]

    def add_organiser(self) -> Session:
        session = self._add(ORGANISER)
        session.announcement.role = "bootstrap"
        session.announcement.state = "serving"
        return session

    def remove(self, sessions: Iterable[Session]) -> None:
        for session in sessions:
            self.online.remove(session)

    async def run(self, seconds: float = 3 * SURVEY_S, *, beat_s: float = SURVEY_S) -> None:
        for _ in range(round(seconds / beat_s)):
            for session in self.online:
                await session.node.beat()
                await session.node._surveyor.poll()
            await asyncio.sleep(beat_s)

    def _add(self, key: Identity, **fields: Any) -> Session:
        network = MemoryNetwork()
        transport: Any = MemoryTransport(network, key.peer_id)
        transport.dht = self.dht
        transport.addresses = transport.learn = no_addresses
        resources = LocalResources(
            identity=key,
            transport=transport,
            store=BlobStore(self._folder / "blobs"),
            events=EventLog(),
            folder=self._folder,
            clock=network.new_clock(),
            **fields,
        )
        session = Session.create(SIGNED, resources, compute=VirtualCompute(seconds_per_call=0.0))
        session.announcement.state = "training"
        self.online.append(session)
        return session


async def no_addresses(*_: object) -> list[str]:
    return []


@pytest.fixture
def crowd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Crowd:
    monkeypatch.setattr("protocol.discovery.buckets.BUCKET_RECORDS", 4)
    for name in ("tokens_per_s", "current_tokens_per_s"):
        monkeypatch.setattr(
            f"node.swarm.progress.Progress.{name}", property(lambda _: SPEED, lambda *_: None), raising=False
        )
    return Crowd(tmp_path)


def verify(auditor: Session, peers: Iterable[Session]) -> None:
    for peer in peers:
        auditor.node.reputations._decide(peer.run.peer, "verified", lasts_s=1000.0, tokens_per_s=SPEED)


def assert_agree(peers: Sequence[Session], *, levels: tuple[int, int], num_trainers: int) -> None:
    for peer in peers:
        assert peer.node.directory.layout.levels == Levels(verified=levels[0], unverified=levels[1])
        assert peer.run.swarm == SwarmCount(num_trainers=num_trainers, tokens_per_s=SPEED * num_trainers)


@virtual
async def test_all_peers_know_the_exact_size_and_always_see_the_bootstrap_node(crowd: Crowd) -> None:
    organiser = crowd.add_organiser()
    peers = crowd.add(13)
    await crowd.run(GONE_AFTER_S + 3 * SURVEY_S)
    assert_agree(peers, levels=(2, 2), num_trainers=13)
    assert len(organiser.node.directory.peers) == 13
    assert sum(peer.node.directory.sees_all for peer in peers) == NUM_SURVEYING_PEERS
    assert min(len(peer.node.directory.peers) for peer in peers) < 8
    for peer in peers:
        assert peer.run.bootstrap_record is not None
        assert peer.run.num_other_machines == 12
        assert peer.node.directory.surveyors == organiser.node.directory.surveyors
    (newcomer,) = crowd.add(1)
    await newcomer.node.directory.refresh()
    assert_agree([newcomer], levels=(2, 2), num_trainers=13)


@virtual
async def test_the_end_of_a_visit_causes_no_requests_for_the_control_record(
    crowd: Crowd, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.swarm.control_gossip.exchange_control", exchange := AsyncMock())
    peers = crowd.add(13)
    await crowd.run(GONE_AFTER_S + 3 * SURVEY_S)
    node = next(peer.node for peer in peers if not peer.node.directory.sees_all)
    hidden = next(peer.run.peer for peer in peers if peer.run.peer not in node.directory.all_records)
    assert hidden in await node.directory.refresh(extra=digest_of(hidden))
    await node.control_gossip.poll()
    exchange.reset_mock()
    await crowd.run(GONE_AFTER_S + 2 * SURVEY_S)
    await node.control_gossip.poll()
    assert hidden in node.directory.departed
    exchange.assert_not_called()


@virtual
async def test_the_count_and_the_ledger_go_on_when_the_organiser_and_all_other_surveyors_vanish(crowd: Crowd) -> None:
    organiser = crowd.add_organiser()
    peers = crowd.add(14)
    await crowd.run()
    crowd.remove([organiser, *(peer for peer in peers if peer.node.directory.is_surveyor)])
    await crowd.run(GONE_AFTER_S + 2 * SURVEY_S)
    for unit, peer in enumerate(crowd.online):
        peer.run.facts.trained.mark(unit)
    await crowd.run()
    assert_agree(crowd.online, levels=(2, 2), num_trainers=11)
    assert {peer.run.facts.ledger.num_used for peer in crowd.online} == {11}


@virtual
async def test_a_swarm_that_has_shrunk_uses_one_bucket_again(crowd: Crowd) -> None:
    peers = crowd.add(9)
    await crowd.run()
    assert_agree(peers, levels=(2, 2), num_trainers=9)
    crowd.remove(peers[2:])
    await crowd.run(GONE_AFTER_S + 4 * SURVEY_S)
    assert_agree(peers[:2], levels=(0, 0), num_trainers=2)


@virtual
async def test_groups_that_were_separated_find_each_other_again(crowd: Crowd) -> None:
    large = crowd.add(9)
    await crowd.run()
    crowd.remove(large)
    crowd.dht.table.clear()
    small = crowd.add(2)
    await crowd.run()
    assert_agree(small, levels=(0, 0), num_trainers=2)
    crowd.online += large
    await crowd.run(GONE_AFTER_S)
    assert_agree(crowd.online, levels=(2, 2), num_trainers=11)


@virtual
async def test_the_organiser_counts_all_peers_at_once_after_a_network_failure(crowd: Crowd) -> None:
    peers = crowd.add(9)
    organiser = crowd.add_organiser()
    await crowd.run()
    organiser.node.directory._dht = TableDht()
    await crowd.run(2 * GONE_AFTER_S + 2 * SURVEY_S)
    organiser.node.directory._dht = crowd.dht
    crowd.online.reverse()  # so that it finds no census that is newer than its own
    await crowd.run(2 * SURVEY_S)
    assert_agree(peers, levels=(2, 2), num_trainers=9)


@virtual
async def test_unverified_peers_neither_count_nor_divide_the_others_until_they_are_verified(crowd: Crowd) -> None:
    trusted = crowd.add(2)
    public = crowd.add(10, is_public=True)
    await crowd.run()
    assert_agree(crowd.online, levels=(0, 2), num_trainers=2)
    auditor = next(peer for peer in trusted if peer.node.directory.surveyors[0] != peer.run.peer)
    verify(auditor, public)
    await crowd.run(GONE_AFTER_S + 2 * SURVEY_S)
    assert_agree(crowd.online, levels=(2, 2), num_trainers=12)


@virtual
async def test_a_crowd_of_newcomers_reads_the_verified_bucket_rarely_but_keeps_seeing_its_peers(crowd: Crowd) -> None:
    (auditor,) = crowd.add(1)
    verified, newcomer, *_ = crowd.add(17, is_public=True)
    verify(auditor, [verified])
    await crowd.run()
    num_reads = 0
    for _beat in range(18):
        await auditor.node.beat()
        await auditor.node._surveyor.poll()
        await verified.node.beat()
        crowd.dht.num_reads = 0
        assert verified.run.peer in await newcomer.node.directory.refresh()
        num_reads += crowd.dht.num_reads
        await asyncio.sleep(HEARTBEAT_S / 2)
    assert num_reads <= 18 + 2


@virtual
async def test_a_visitor_learns_the_verdicts_on_a_bucket_and_forgets_them_with_their_auditor(crowd: Crowd) -> None:
    (auditor,) = crowd.add(1)
    public = crowd.add(14, is_public=True)
    verify(auditor, public)
    await crowd.run()
    (visitor,) = crowd.add(1, is_public=True)
    for round in range(16):
        await visitor.node.directory.refresh(extra=bucket_to_visit(SIGNED.manifest.run_id, round, visitor.run.peer))
    reputations, facts = visitor.node.reputations, visitor.run.facts
    assert all(reputations.is_verified(peer.run.peer) for peer in public)
    facts.control = facts.control.model_copy(update={"revoked": [auditor.run.member.invitation]})
    reputations.read([])
    assert not any(reputations.is_verified(peer.run.peer) for peer in public)


@virtual
async def test_a_copy_of_a_record_at_another_level_does_not_divert_the_verdict_on_its_peer(crowd: Crowd) -> None:
    (auditor,) = crowd.add(1)
    peer, *_ = crowd.add(5, is_public=True)
    await crowd.run()
    verify(auditor, [peer])
    await peer.node.beat()
    run = SIGNED.manifest.run_id
    entry = crowd.dht.table[Bucket.of(digest_of(peer.run.peer), 1).key(run)][peer.run.peer]
    crowd.dht.table[Bucket(0, 0).key(run)][peer.run.peer] = entry
    await crowd.run(SURVEY_S)
    census = peer.node.directory.census
    assert census is not None
    assert [verdict.peer for listed in census.verdicts for verdict in listed.verdicts] == [peer.run.peer]


@virtual
async def test_candidates_are_mutual_and_only_trusted_peers_propose_to_surveyors_of_other_buckets(crowd: Crowd) -> None:
    trusted = crowd.add(2)
    verify(trusted[0], crowd.add(7, is_public=True))
    crowd.add(9, is_public=True)
    await crowd.run(GONE_AFTER_S)
    assert_agree(crowd.online, levels=(2, 3), num_trainers=9)
    for peer in crowd.online:
        await peer.node.directory.refresh(extra=bucket_to_visit(SIGNED.manifest.run_id, 1, peer.run.peer))
    candidates = {peer.run.peer: peer.node.directory.candidates for peer in crowd.online}
    assert all(peer in candidates[other] for peer, others in candidates.items() for other in others)
    assert trusted[1].run.peer in candidates[trusted[0].run.peer]
    assert len(candidates[trusted[0].run.peer]) < 12


async def publish_keys_near(victim: Session, dht: TableDht, *, level: int) -> None:
    bucket = Bucket.of(digest_of(victim.run.peer), level)
    near = (key for key in map(identity, itertools.count(1000)) if Bucket.of(digest_of(key.peer_id), level) == bucket)
    for key in itertools.islice(near, 5):
        directory = Directory(dht=dht, identity=key, run=SIGNED.manifest.run_id)
        directory.layout.levels = Levels(verified=level, unverified=level)
        await directory.publish(
            record(
                key, run=SIGNED.manifest.run_id, sent_at_s=dht.now_s(), certificate=public_ticket().certify(key.peer_id)
            )
        )


@pytest.mark.parametrize("num_trusted", [0, 1])
@virtual
async def test_idle_keys_at_a_high_level_cannot_hide_a_volunteer(crowd: Crowd, num_trusted: int) -> None:
    crowd.add(num_trusted)
    friend, victim = crowd.add(2, is_public=True)
    await publish_keys_near(victim, crowd.dht, level=MAX_LEVEL)
    await crowd.run(LONG_PATIENCE_S + SURVEY_S, beat_s=HEARTBEAT_S)
    assert_agree(crowd.online, levels=(0, 0), num_trainers=num_trusted)
    assert victim.run.peer in friend.node.directory.peers
    assert friend.run.peer in victim.node.directory.peers


@virtual
async def test_without_trusted_nodes_a_newcomer_finds_the_swarm_and_so_does_the_returning_organiser(
    crowd: Crowd, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("protocol.discovery.buckets.MIN_NEIGHBOURS", 0)
    organiser = crowd.add_organiser()
    peers = crowd.add(12, is_public=True)
    await crowd.run()
    crowd.remove([organiser])
    await crowd.run(RECORD_TTL_S + 20.0, beat_s=20.0)
    (newcomer,) = crowd.add(1, is_public=True)
    await crowd.run()
    assert any(newcomer.run.peer in peer.node.directory.peers for peer in peers)
    organiser = crowd.add_organiser()
    await crowd.run(SURVEY_S)
    assert len(organiser.node.directory.peers) == 13
    assert organiser.node.directory.layout.levels.unverified == 2


@virtual
async def test_the_last_public_peers_of_a_large_swarm_meet_without_a_census(crowd: Crowd) -> None:
    crowd.add_organiser()
    peers = crowd.add(9, is_public=True)
    await crowd.run()
    crowd.online = list({Bucket.of(digest_of(peer.run.peer), 2): peer for peer in peers}.values())
    await crowd.run(GONE_AFTER_S + LONG_PATIENCE_S + 2 * SURVEY_S)
    assert all(len(peer.node.directory.peers) == len(crowd.online) - 1 > 0 for peer in crowd.online)


@pytest.mark.parametrize(
    ("level", "num_peers", "expected"), [(0, 32, 0), (0, 33, 1), (1, 22, 1), (1, 21, 0), (0, 10**6, 6)]
)
def test_the_level_does_not_change_with_each_peer_that_comes_or_goes(level: int, num_peers: int, expected: int) -> None:
    levels = next_levels(Levels(verified=level, unverified=level), num_verified=num_peers, num_peers=num_peers)
    assert levels == Levels(verified=expected, unverified=expected)


@virtual
async def test_peers_in_all_buckets_get_different_work_units_without_the_organiser(crowd: Crowd) -> None:
    peers = crowd.add(9)
    for peer in peers:
        peer.run.ask_for_units(2)
    await crowd.run(5 * SURVEY_S)
    assert peers[0].node.directory.level
    units = [unit for peer in peers for unit in WorkUnitChoice(peer.run, heartbeat_s=HEARTBEAT_S).upcoming(3)]
    assert len(units) == len(set(units)) == 2 * len(peers)


@virtual
async def test_the_fastest_trusted_peer_surveys_and_stays_first_while_speeds_vary(
    crowd: Crowd, monkeypatch: pytest.MonkeyPatch
) -> None:
    *cpus, gpu = sorted(crowd.add(NUM_SURVEYING_PEERS + 2), key=lambda peer: peer.run.peer)
    speeds = {id(cpu.progress): SPEED for cpu in cpus}
    monkeypatch.setattr("node.swarm.progress.Progress.tokens_per_s", property(lambda progress: speeds[id(progress)]))
    for gpu_speed in (30 * SPEED, 0.0):
        speeds[id(gpu.progress)] = gpu_speed
        await crowd.run()
        for peer in crowd.online:
            assert peer.node.directory.surveyors == [gpu.run.peer, cpus[0].run.peer, cpus[1].run.peer]
