"""Behaviour that all transports have in common, tested with the simulated network and the real one."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from protocol.errors import DeadlineError, PeerUnreachableError, ProtocolError, StreamClosedError, TransportError
from protocol.identity import PeerId
from protocol.wire.transport import MAX_STREAMS_PER_PEER, MAX_VALUE_BYTES, Handler, Stream, Transport
from tests.protocol.nodes import validate
from tests.protocol.samples import Log, identity, offenders
from tests.protocol.transports import Transports
from tests.waiting import eventually

ECHO = "/llm-node/framed-echo/1"


async def serve(transport: Transport, protocol: str, handler: Handler) -> None:
    transport.handle(protocol, handler)
    await transport.addresses()  # waits until the handler is registered


async def echo(stream: Stream) -> None:
    while True:
        await stream.write(await stream.read_exactly(int.from_bytes(await stream.read_exactly(4))))


async def ask(stream: Stream, data: bytes) -> bytes:
    async with asyncio.TaskGroup() as group:
        answer = group.create_task(stream.read_exactly(len(data)))
        await stream.write(len(data).to_bytes(4))
        await stream.write(data)
    return answer.result()


async def write_for_ever(stream: Stream) -> None:
    while True:
        await stream.write(bytes(65_536))


# ---- streams ----


async def test_bytes_travel_both_ways_and_are_counted(world: Transports) -> None:
    a, b = await world.pair()
    peers: list[PeerId] = []

    async def note_and_echo(stream: Stream) -> None:
        peers.append(stream.peer)
        await echo(stream)

    await serve(b, ECHO, note_and_echo)
    big = bytes(range(256)) * 12_000
    async with await a.open(b.peer_id, ECHO) as stream:
        assert await ask(stream, b"hello") == b"hello"
        assert await ask(stream, big) == big
        await stream.write((8).to_bytes(4))
        await stream.write(memoryview(b"01234567").cast("Q"))
        assert await stream.read_exactly(8) == b"01234567"
        assert (stream.peer, peers) == (b.peer_id, [a.peer_id])
    payload_bytes = 5 + len(big) + 8
    assert (a.traffic.sent_bytes, a.traffic.received_bytes) == (payload_bytes + 12, payload_bytes)
    assert (b.traffic.sent_bytes, b.traffic.received_bytes) == (payload_bytes, payload_bytes + 12)


async def test_reads_into_a_buffer_and_reads_that_return_bytes_can_alternate(world: Transports) -> None:
    a, b = await world.pair()
    data = bytes(range(256)) * 4096

    async def talk(stream: Stream) -> None:
        await stream.write(b"head" + data)
        await stream.write(b"tail")

    await serve(b, ECHO, talk)
    async with await a.open(b.peer_id, ECHO) as stream:
        buffer = memoryview(bytearray(len(data) + 2))
        assert await stream.read_exactly(2) == b"he"
        await stream.read_into(buffer[: len(data) // 2])
        await stream.read_into(buffer[0:0])
        await stream.read_into(buffer[len(data) // 2 :])
        assert buffer == b"ad" + data
        assert await stream.read_exactly(4) == b"tail"
        assert a.traffic.received_bytes == len(data) + 8


async def test_a_closed_stream_still_delivers_the_data_written_before(world: Transports) -> None:
    a, b = await world.pair()
    ended = asyncio.Event()

    async def greet(stream: Stream) -> None:
        await stream.write(bytes(300_000) + b"abc")

    async def wait(stream: Stream) -> None:
        with pytest.raises(StreamClosedError):
            await stream.read_exactly(1)
        ended.set()

    await serve(b, "/llm-node/greet/1", greet)
    await serve(b, "/llm-node/wait/1", wait)
    async with await a.open(b.peer_id, "/llm-node/greet/1") as stream:
        assert await stream.read_exactly(300_000) == bytes(300_000)
        with pytest.raises(StreamClosedError):
            await stream.read_exactly(4)
    async with await a.open(b.peer_id, "/llm-node/greet/1") as stream:
        with pytest.raises(StreamClosedError):
            await stream.read_into(memoryview(bytearray(300_004)))
        with pytest.raises(StreamClosedError):
            await write_for_ever(stream)
    stream = await a.open(b.peer_id, "/llm-node/wait/1")
    await stream.close()
    await stream.close()
    for refused in (stream.read_exactly(1), stream.read_into(memoryview(bytearray(1))), stream.write(b"x")):
        with pytest.raises(StreamClosedError):
            await refused
    await ended.wait()


async def test_a_writer_waits_for_a_slow_reader(world: Transports) -> None:
    a, b = await world.pair()
    may_read = asyncio.Event()

    async def read_late(stream: Stream) -> None:
        await may_read.wait()
        for _ in range(64):
            await stream.read_exactly(1 << 20)
        await stream.write(b"k")

    await serve(b, ECHO, read_late)
    async with await a.open(b.peer_id, ECHO) as stream, asyncio.TaskGroup() as group:
        writing = group.create_task(stream.write(bytes(64 << 20)))
        done, _ = await asyncio.wait((writing,), timeout=0.3)
        assert not done
        may_read.set()
        assert await stream.read_exactly(1) == b"k"
        assert writing.done()


# ---- peers and handlers ----


async def test_unknown_protocols_and_peers_are_unreachable(world: Transports) -> None:
    a, b = await world.pair()
    with pytest.raises(PeerUnreachableError):
        await a.open(b.peer_id, "/llm-node/nothing/1")
    with pytest.raises((PeerUnreachableError, DeadlineError)):
        await a.open(identity(9).peer_id, ECHO, timeout_s=1.0)
    with pytest.raises(PeerUnreachableError):
        await a.open(a.peer_id, ECHO)


async def test_handlers_can_be_replaced_and_removed_while_running(world: Transports) -> None:
    a, b = await world.pair()

    async def say(stream: Stream) -> None:
        await stream.write(b"2")

    await serve(b, ECHO, say)
    await serve(b, ECHO, echo)
    opening = asyncio.ensure_future(a.open(b.peer_id, ECHO))
    await asyncio.sleep(0)
    opening.cancel()
    with pytest.raises(asyncio.CancelledError):
        await opening
    async with await a.open(b.peer_id, ECHO) as stream:
        assert await ask(stream, b"hi") == b"hi"
        b.unhandle(ECHO)
        b.unhandle(ECHO)
        assert await ask(stream, b"on") == b"on", "a running handler continues"
    with pytest.raises(TransportError):
        async with await a.open(b.peer_id, ECHO) as stream:
            await stream.read_exactly(1)
    await serve(b, ECHO, say)
    async with await a.open(b.peer_id, ECHO) as stream:
        assert await stream.read_exactly(1) == b"2"


async def test_a_peer_can_be_reached_by_its_address(world: Transports) -> None:
    a, b, c = await world.peer(), await world.peer(alone=True), await world.peer(alone=True)
    await serve(a, ECHO, echo)
    (address,) = await a.addresses()
    assert address.endswith(f"/p2p/{a.peer_id}")
    assert await b.connect(address) == a.peer_id
    with pytest.raises(PeerUnreachableError):
        await b.connect(address.replace(a.peer_id, identity(9).peer_id))
    with pytest.raises(PeerUnreachableError):
        await b.connect((await b.addresses())[0])
    bad = ["rubbish", "!", "/ip4/999.1.1.1/tcp/1/p2p/x", *await b.addresses()]
    assert await c.learn(a.peer_id, [*bad, address]) == [address], "only valid addresses of that peer may be passed on"
    for transport in (b, c):
        async with await transport.open(a.peer_id, ECHO) as stream:
            assert await ask(stream, b"hi") == b"hi"


@pytest.mark.expects_warning("ZeroDivisionError: a bug", "broke the protocol /llm-node/fail")
async def test_a_failing_handler_does_not_stop_the_transport(world: Transports, caplog: Log) -> None:
    a, b = await world.pair()
    errors: list[Exception] = [ProtocolError("bad frame"), ZeroDivisionError("a bug"), StreamClosedError("gone")]

    async def fail(stream: Stream) -> None:
        raise errors.pop(0)

    await serve(b, "/llm-node/fail/1", fail)
    await serve(b, ECHO, echo)
    while errors:
        async with await a.open(b.peer_id, "/llm-node/fail/1") as stream:
            with pytest.raises(StreamClosedError):
                await stream.read_exactly(1)
    async with await a.open(b.peer_id, ECHO) as stream:
        assert await ask(stream, b"still here") == b"still here"
    assert (offenders(caplog), b.incoming.num_bugs) == ([a.peer_id], 1)


async def test_one_peer_can_hold_a_limited_number_of_streams(world: Transports) -> None:
    a, b = await world.pair()
    await serve(b, ECHO, echo)
    async with AsyncExitStack() as stack:
        streams = [await stack.enter_async_context(await a.open(b.peer_id, ECHO)) for _ in range(MAX_STREAMS_PER_PEER)]
        for stream in streams:
            assert await ask(stream, b"x") == b"x"
        extra = await stack.enter_async_context(await a.open(b.peer_id, ECHO))
        with pytest.raises(StreamClosedError):
            await extra.read_exactly(1)
        assert await ask(streams[0], b"x") == b"x"

    async def is_served_again() -> bool:
        async with await a.open(b.peer_id, ECHO) as stream:
            try:
                return await ask(stream, b"x") == b"x"
            except* StreamClosedError:
                pass
        return False

    await eventually(is_served_again)


async def test_closing_a_transport_ends_its_streams_and_handlers(world: Transports) -> None:
    a, b = await world.pair()
    cancelled = asyncio.Event()

    async def hold(stream: Stream) -> None:
        try:
            await stream.write(b"!")
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    await serve(b, ECHO, hold)
    async with await a.open(b.peer_id, ECHO) as stream:
        await stream.read_exactly(1)
        await b.__aexit__(None, None, None)
        assert cancelled.is_set()
        with pytest.raises(StreamClosedError):
            await stream.read_exactly(1)

    async def is_gone() -> bool:
        try:
            async with await a.open(b.peer_id, ECHO, timeout_s=3.0):
                return False  # the connection is still closing
        except PeerUnreachableError, DeadlineError:
            return True

    await eventually(is_gone)


# ---- the DHT ----


async def test_dht_records_reach_all_peers_can_be_replaced_and_expire(world: Transports) -> None:
    peers = [await world.peer() for _ in range(3)]

    async def is_seen_by_all(expected: set[bytes]) -> bool:
        found = [{entry.value for entry in await peer.dht.get("run/x")} for peer in peers]
        return found == [expected] * 3

    assert await is_seen_by_all(set())
    assert await peers[1].dht.store("run/x", "one", b"first", ttl_s=300)
    assert await peers[2].dht.store("run/x", "two", b"other", ttl_s=300)
    assert await is_seen_by_all({b"first", b"other"})
    for value in (b"second", b"third"):
        assert await peers[1].dht.store("run/x", "one", value, ttl_s=300)
        assert await is_seen_by_all({value, b"other"})

    async def is_stored() -> bool:  # on a busy machine, a record may expire before it reaches a peer
        return await peers[0].dht.store("run/x", "brief", b"brief", ttl_s=0.5)

    await eventually(is_stored)
    await eventually(lambda: is_seen_by_all({b"third", b"other"}))


async def test_the_dht_refuses_what_the_validator_refuses(world: Transports) -> None:
    a, b = await world.peer(validator=validate), await world.peer(validator=validate)
    assert await a.dht.store("run/x", "me", b"me: hello", ttl_s=60)
    assert not await a.dht.store("run/x", "you", b"me: forged", ttl_s=60)
    assert not await a.dht.store("other/x", "me", b"me: another key", ttl_s=60)
    assert not await a.dht.store("run/x", "big", b"big" + bytes(MAX_VALUE_BYTES), ttl_s=60)
    assert [entry.value for entry in await b.dht.get("run/x")] == [b"me: hello"]
    assert await b.dht.get("other/x") == []
