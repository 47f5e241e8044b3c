"""Stage peers send and receive through the transport of their machine."""

import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest

from protocol.errors import PeerUnreachableError, StreamClosedError
from protocol.identity import PeerId
from protocol.run.membership import Membership
from protocol.run.multiplexing import MULTIPLEX_PROTOCOL, Envelope, Multiplexer, StageTransport
from protocol.run.run_facts import RunFacts
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.messages import write_message
from protocol.wire.transport import Stream, Transport
from tests.protocol.samples import ORGANISER, Log, certificate, identity, in_stages, manifest, offenders, virtual

ECHO = "/test/echo/1"
MANIFEST = in_stages(manifest(ORGANISER), 4)


@dataclass(frozen=True)
class Machine:
    transport: MemoryTransport
    membership: Membership
    stage_peers: list[StageTransport]


async def echo(stream: Stream) -> None:
    """Answer with the four bytes that arrive, and the id of their sender."""
    await stream.write(await stream.read_exactly(4) + stream.peer.encode())


async def seen_as(sender: Transport, receiver: PeerId) -> str:
    """The id under which the receiver sees the sender."""
    async with await sender.open(receiver, ECHO) as stream:
        assert stream.peer == receiver
        await stream.write(b"ping")
        assert await stream.read_exactly(4) == b"ping"
        return (await stream.read_exactly(len(receiver))).decode()


@contextlib.asynccontextmanager
async def two_machines() -> AsyncIterator[list[Machine]]:
    """Each has two stage peers. Only the first knows those of the other."""
    network = MemoryNetwork()
    machines = list[Machine]()
    async with contextlib.AsyncExitStack() as stack:
        for number in (2, 1):
            own = identity(number)
            transport = await stack.enter_async_context(MemoryTransport(network, own.peer_id))
            machine = Machine(transport, Membership(RunFacts(MANIFEST), unix_time=network.now_s), [])
            multiplexer = Multiplexer(transport, machine.membership)
            for key in (identity(10 * number), identity(10 * number + 1)):
                peer = StageTransport(multiplexer, key.peer_id, certificate(own.peer_id).delegate(own, to=key))
                machine.stage_peers.append(await stack.enter_async_context(peer))
            for endpoint in (transport, *machine.stage_peers):
                endpoint.handle(ECHO, echo)
            machines.insert(0, machine)
            for peer in (peer for known in machines for peer in known.stage_peers):
                machine.membership.admit(peer.peer_id, peer.certificate)
        yield machines


@virtual
async def test_a_stage_peer_on_another_machine_sees_the_true_sender_and_can_call_back() -> None:
    async with two_machines() as (one, other):
        sender, receiver = one.stage_peers[0], other.stage_peers[1]
        assert await seen_as(sender, receiver.peer_id) == sender.peer_id
        assert await seen_as(receiver, sender.peer_id) == receiver.peer_id
        assert await seen_as(one.transport, receiver.peer_id) == one.transport.peer_id
        assert await seen_as(sender, other.transport.peer_id) == one.transport.peer_id
        assert one.transport.traffic.sent_bytes > 0


@virtual
async def test_a_stream_within_a_machine_counts_as_no_traffic() -> None:
    async with two_machines() as (one, _):
        sender, receiver = one.stage_peers
        assert await seen_as(sender, receiver.peer_id) == sender.peer_id
        assert await seen_as(sender, one.transport.peer_id) == sender.peer_id
        assert one.transport.traffic.total_bytes == 0


@virtual
async def test_a_stream_to_a_stage_peer_that_is_not_running_fails_at_once() -> None:
    async with two_machines() as (one, other):
        for number, error in ((1, PeerUnreachableError), (2, StreamClosedError)):
            machine, gone = identity(number), identity(30 + number)
            one.membership.admit(gone.peer_id, certificate(machine.peer_id).delegate(machine, to=gone))
            with pytest.raises(error):
                await seen_as(one.stage_peers[0], gone.peer_id)
        assert other.transport.incoming.num_bugs == 0


@pytest.mark.parametrize("proof", ["none", "copied", "delegated to another peer"])
@pytest.mark.expects_warning("broke the protocol")
@virtual
async def test_a_machine_cannot_send_as_a_stage_peer_of_another_machine(proof: str, caplog: Log) -> None:
    async with two_machines() as (one, other):
        victim, receiver = other.stage_peers
        shown = {"copied": victim.certificate, "delegated to another peer": one.stage_peers[0].certificate}.get(proof)
        envelope = Envelope(sender=victim.peer_id, certificate=shown, receiver=receiver.peer_id, protocol=ECHO)
        async with await one.transport.open(other.transport.peer_id, MULTIPLEX_PROTOCOL) as stream:
            await write_message(stream, envelope)
            await stream.write(b"ping")
            with pytest.raises(StreamClosedError):
                await stream.read_exactly(4)
        assert offenders(caplog) == [one.transport.peer_id]
        assert other.membership.machine_of(victim.peer_id) == other.transport.peer_id


@virtual
async def test_a_stage_peer_connects_through_its_machine() -> None:
    async with two_machines() as (own, other):
        addresses = await other.transport.addresses()
        peer = await own.stage_peers[0].connect(addresses[0])
        assert peer == other.transport.peer_id
        assert await own.stage_peers[0].learn(peer, addresses) == await own.transport.learn(peer, addresses)
