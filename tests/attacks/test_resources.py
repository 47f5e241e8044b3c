"""Attackers try to use up a node's stream slots, DHT storage and relay, and to choose their victim as a partner."""

import asyncio
import contextlib
import time
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from averaging.matchmaking.pairing import priority
from protocol.discovery.directory import Directory
from protocol.errors import StreamClosedError, TransportError
from protocol.identity import Identity, PeerId
from protocol.libp2p.relay import HOP, Relay
from protocol.run.control import Control, pack_control
from protocol.run.gate import CERTIFICATE_PROTOCOL, Gate
from protocol.run.invitations import Ticket
from protocol.run.membership import Membership
from protocol.run.records import pack_record
from protocol.run.run_facts import RunFacts
from protocol.simulated.dht import position_of
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.dht import UNCHECKED, DhtRequest
from protocol.wire.dht_storage import MAX_ENTRIES_PER_KEY, BoundedStorage
from protocol.wire.messages import write_frame
from protocol.wire.slots import DAILY_QUOTA_FRACTION, Member
from protocol.wire.transport import MAX_STREAMS, DhtEntry, Stream, Transport
from tests.attacks.sybils import NUM_SYBILS, WAYS, Way, forged_ticket
from tests.averaging.swarm import RUN, limits, make_update, open_swarm
from tests.protocol.nodes import transport_in
from tests.protocol.samples import ORGANISER, identity, manifest, record, ticket, virtual
from tests.protocol.simulated.peers import echo

MANIFEST = manifest(ORGANISER)
SERVICE = "/test/service"
OPEN = "/test/open"


def ticket_for(way: Way) -> Ticket:
    if way == "uninvited":
        return forged_ticket(MANIFEST.run_id)
    return ticket(way, kind="public" if way == "public" else "trusted", run=MANIFEST.run_id)


def guarded(transport: Transport, invited: Ticket) -> Membership:
    membership = Membership(RunFacts(MANIFEST), unix_time=time.time)
    Gate(transport, membership).present(Identity.generate(), invited.certify(transport.peer_id))
    return membership


def revoke(membership: Membership) -> None:
    revoked = [ticket_for("revoked").invitation.key]
    control = Control(run=MANIFEST.run_id, number=1, revoked=revoked)
    membership.facts.update(pack_control(control, ORGANISER))


@pytest.mark.parametrize("way", WAYS)
@virtual
async def test_silent_streams_leave_slots_for_honest_peers(way: Way) -> None:
    network, served = MemoryNetwork(), list[PeerId]()

    async def serve(stream: Stream) -> None:
        served.append(stream.peer)
        try:
            await echo(stream)
        finally:
            served.remove(stream.peer)

    async with contextlib.AsyncExitStack() as stack:
        victim, newcomer, *sybils = [
            await stack.enter_async_context(MemoryTransport(network, identity(number).peer_id))
            for number in range(2 + NUM_SYBILS)
        ]
        membership = guarded(victim, ticket())
        guarded(newcomer, ticket())
        victim.handle(SERVICE, serve)
        for sybil in sybils:
            guarded(sybil, ticket_for(way))
            for _ in range(8):
                await stack.enter_async_context(await sybil.open(victim.peer_id, SERVICE))
        await asyncio.sleep(1.0)
        revoke(membership)
        victim.incoming.close_former_members()
        await asyncio.sleep(1.0)
        assert len(served) == (MAX_STREAMS * 9 // 16 if way == "public" else 0)
        async with asyncio.timeout(1.0), await newcomer.open(victim.peer_id, SERVICE) as stream:
            await stream.write(b"x")
            assert await stream.read_exactly(1) == b"x"


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
@virtual
async def test_attackers_cannot_keep_trusted_peers_out_of_a_bucket_of_the_dht(way: Way) -> None:
    transport = MemoryTransport(MemoryNetwork(), identity(0).peer_id)
    membership = Membership(RunFacts(MANIFEST), unix_time=time.time)
    revoke(membership)
    Gate(transport, membership)

    def store(key: int, number: int, invited: Ticket) -> bool:
        own = identity(number)
        value = pack_record(record(own, run=MANIFEST.run_id, certificate=invited.certify(own.peer_id)), own)
        entry = DhtEntry(subkey=own.peer_id, value=value, expires_at_s=transport.dht.unix_time() + 60)
        return transport.dht.serve(
            DhtRequest(key=str(key), entry=entry), caller=own.peer_id, member=UNCHECKED
        ).is_accepted

    assert store(1, 2, ticket())
    num_accepted = sum(store(1, 100 + number, ticket_for(way)) for number in range(MAX_ENTRIES_PER_KEY + 100))
    assert num_accepted == (MAX_ENTRIES_PER_KEY + 100 if way == "public" else 0)
    assert store(1, 1, ticket())
    assert {identity(1).peer_id, identity(2).peer_id} <= {held.entry.subkey for held in transport.dht.storage.get("1")}
    assert store(10**6, 1, ticket())


@virtual
async def test_a_key_that_was_searched_for_a_high_priority_does_not_become_the_partner() -> None:
    """In each round, the attacker uses the best of its 12 keys. Its invitation has the same chance as the 3 honest ones."""
    num_honest, num_rounds, num_won = 4, 24, 0
    async with open_swarm(num_honest + 12) as swarm:
        victim, sybils = swarm.ids[0], swarm.ids[num_honest:]
        members = {peer: Member(invitation=f"friend {n}", is_trusted=True) for n, peer in enumerate(swarm.ids)}
        members |= dict.fromkeys(sybils, Member(invitation="stolen", is_trusted=True))  # a public one is never a rival
        for round in range(num_rounds):
            ground = max(sybils, key=lambda peer: priority(RUN.encode(), round, victim, peer))
            present = [*swarm.ids[:num_honest], ground]
            (first,), *_ = await asyncio.gather(
                *(
                    swarm.averagers[swarm.ids.index(peer)].exchange(
                        make_update(peer, round=round),
                        candidates=present if peer != ground else [victim],
                        members=members,
                        limits=limits(30.0),
                    )
                    for peer in present
                )
            )
            num_won += first.partner == ground
    assert 0 < num_won <= num_rounds // 2


@pytest.mark.slow
@pytest.mark.net
async def test_the_relay_and_the_dht_serve_only_members(tmp_path: Path) -> None:
    async def reserves(transport: Transport, relay: PeerId) -> bool:
        async with await transport.open(relay, HOP) as request:
            with contextlib.suppress(StreamClosedError):
                await request.write(b"\x02\x08\x00")
                return bool(await request.read_exactly(1))
        return False

    async with (
        transport_in(tmp_path / "relay", relay_service=True) as relay,
        transport_in(tmp_path / "stranger") as stranger,
        transport_in(tmp_path / "member") as member,
    ):
        membership = guarded(relay, ticket())
        guarded(stranger, ticket_for("uninvited"))
        guarded(member, ticket_for("revoked"))
        for transport in (stranger, member):
            await transport.connect((await relay.addresses())[0])
            await transport.join_dht()
        assert not await reserves(stranger, relay.peer_id)
        assert await reserves(member, relay.peer_id)
        assert not relay.dht.knows(stranger.peer_id)
        revoke(membership)
        assert not await reserves(member, relay.peer_id)


async def nodes_on(network: MemoryNetwork, stack: contextlib.AsyncExitStack, num: int) -> list[MemoryTransport]:
    return [await stack.enter_async_context(MemoryTransport(network, identity(n).peer_id)) for n in range(num)]


async def is_answered(caller: Transport, peer: PeerId, protocol: str, *, after_s: float = 0.0) -> bool:
    with contextlib.suppress(TransportError, TimeoutError):
        async with asyncio.timeout(3.0), await caller.open(peer, protocol) as stream:
            await asyncio.sleep(after_s)
            await stream.write(b"x")
            return await stream.read_exactly(1) == b"x"
    return False


@pytest.mark.slow
@pytest.mark.parametrize("flooded", [OPEN, SERVICE])
@pytest.mark.parametrize(("num_sybils", "num_streams"), [(32, 16), (300, 1)])
@virtual
async def test_a_flood_of_streams_pushes_out_neither_a_newcomer_nor_a_member(
    flooded: str, num_sybils: int, num_streams: int
) -> None:
    """The strangers never answer when they are asked for their certificates."""

    async def flood(sybil: Transport, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        for _ in range(12):
            await sybil.open(victim.peer_id, flooded)

    async with contextlib.AsyncExitStack() as stack:
        network = MemoryNetwork(link=LinkSpec(latency_s=0.05, bytes_per_s=1e7))
        victim, newcomer, member, stranger, *sybils = await nodes_on(network, stack, 4 + num_sybils)
        guarded(victim, ticket()).admit(member.peer_id, ticket().certify(member.peer_id))
        guarded(newcomer, ticket())
        victim.handle(SERVICE, echo)
        victim.handle(OPEN, echo, is_open=True)
        for sybil in sybils:
            sybil.handle(CERTIFICATE_PROTOCOL, echo)
        callers = sybils * num_streams
        floods = asyncio.gather(*(flood(sybil, 0.1 * n / len(callers)) for n, sybil in enumerate(callers)))
        await asyncio.sleep(0.5)
        answers = await asyncio.gather(
            is_answered(newcomer, victim.peer_id, SERVICE),
            is_answered(member, victim.peer_id, OPEN, after_s=0.3),
            is_answered(stranger, victim.peer_id, OPEN, after_s=0.3),
        )
        assert list(answers) == [True, True, True]
        await floods


@pytest.mark.parametrize("protocol", [OPEN, SERVICE])
@virtual
async def test_strangers_get_only_a_small_part_of_the_quota_each_day(protocol: str) -> None:
    """They ask for a large document, or send a large answer when they are asked for their certificates."""

    async def send_much(stream: Stream) -> None:
        await write_frame(stream, b"x" * 10_000)

    async with contextlib.AsyncExitStack() as stack:
        victim, member, *sybils = await nodes_on(MemoryNetwork(), stack, 2 + NUM_SYBILS)
        guarded(victim, ticket()).admit(member.peer_id, ticket().certify(member.peer_id))
        victim.traffic.quota_left_bytes = 30_000 / DAILY_QUOTA_FRACTION
        victim.handle(SERVICE, echo)
        victim.handle(OPEN, send_much, is_open=True)
        victim.handle("/test/other", echo, is_open=True)
        for day in (1, 2):
            for sybil in sybils:
                sybil.handle(CERTIFICATE_PROTOCOL, send_much)
                await is_answered(sybil, victim.peer_id, protocol)
            assert 30_000 * day <= victim.traffic.total_bytes <= 41_000 * day
            assert await is_answered(member, victim.peer_id, SERVICE)
            assert await is_answered(sybils[0], victim.peer_id, "/test/other")
            await asyncio.sleep(86_400)


@virtual
async def test_public_peers_nearest_to_a_key_cannot_hide_its_records() -> None:
    async with contextlib.AsyncExitStack() as stack:
        nodes = await nodes_on(MemoryNetwork(), stack, 27)
        *sybils, writer, reader, trusted = sorted(nodes, key=lambda node: node.dht.position ^ position_of("key"))
        guarded(trusted, ticket())
        for node in (*sybils, writer, reader):
            guarded(node, ticket_for("public"))
        own = identity(nodes.index(writer))
        value = pack_record(
            record(own, run=MANIFEST.run_id, certificate=ticket_for("public").certify(own.peer_id)), own
        )
        await writer.dht.store("key", own.peer_id, value, ttl_s=60.0)
        for sybil in sybils:
            sybil.dht.storage = BoundedStorage(sybil.dht.unix_time)
        assert [entry.value for entry in await reader.dht.get("key")] == [value]


@virtual
async def test_many_public_invitations_leave_room_for_a_trusted_peer_in_the_directory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("protocol.discovery.directory._MAX_SIGHTINGS", 8)
    tickets = [*(ticket(f"forum {number // 2}", kind="public", run=MANIFEST.run_id) for number in range(10)), ticket()]
    async with MemoryTransport(MemoryNetwork(), identity(0).peer_id) as transport:
        membership = Membership(RunFacts(MANIFEST), unix_time=time.time)
        reader = Directory(dht=transport.dht, identity=identity(0), run=MANIFEST.run_id, membership=membership)
        for number, invited in enumerate(tickets, 1):
            own = identity(number)
            writer = Directory(dht=transport.dht, identity=own, run=MANIFEST.run_id)
            await writer.publish(record(own, run=MANIFEST.run_id, certificate=invited.certify(own.peer_id)))
            await reader.refresh()
    assert own.peer_id in reader.peers


async def test_one_public_invitation_cannot_take_all_reservations_of_a_relay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.libp2p.relay._MAX_RESERVATIONS", 8)
    monkeypatch.setattr("protocol.libp2p.relay._answer", answer := AsyncMock())
    relay = Relay(Mock(), Mock(member=lambda peer: Member("forum", is_trusted=False)), max_connections=8)
    for number in range(6):
        await relay._reserve(Mock(peer=identity(number).peer_id))
    assert [call.args[1].name for call in answer.call_args_list] == ["OK"] * 5 + ["RESERVATION_REFUSED"]
