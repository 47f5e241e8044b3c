"""The relay for peers behind routers, with real p2pd processes."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from protocol.errors import StreamClosedError, TransportError
from protocol.identity import PeerId
from protocol.libp2p.relay import HOP, can_relay_to, reserve
from protocol.wire.transport import Stream, Transport
from tests.protocol.nodes import stay_on_relays, transport_in
from tests.protocol.samples import ByteStream

pytestmark = pytest.mark.slow


@pytest.mark.net
async def test_a_relay_carries_large_messages_until_it_is_turned_off(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """p2pd's own relay ends a connection after 128 KiB."""

    stay_on_relays(monkeypatch)

    async def confirm(stream: Stream) -> None:
        await stream.read_exactly(1 << 20)
        await stream.write(b"x")

    async def send(sender: Transport, peer: PeerId) -> None:
        async with await sender.open(peer, "/confirm") as stream:
            await stream.write(bytes(1 << 20))
            assert await stream.read_exactly(1) == b"x"

    nowhere = ["/ip4/127.0.0.1/tcp/1"]  # so that the two peers cannot dial each other
    async with (
        transport_in(tmp_path / "relay", relay_service=True) as relay,
        transport_in(tmp_path / "a", announce=nowhere) as a,
        transport_in(tmp_path / "b", announce=nowhere) as b,
    ):
        a.handle("/confirm", confirm)
        (address,) = await relay.addresses()
        async with await a.open(await a.connect(address), HOP) as request:
            await request.write(b"\x02\x08\x00")  # reserves a place at the relay
            await request.read_exactly(1)
        await b.connect(f"{address}/p2p-circuit/p2p/{a.peer_id}")
        await send(b, a.peer_id)
        assert relay.traffic.sent_bytes > 1 << 20
        relay.offer_relay(False)  # as when its owner pauses it
        with pytest.raises(TransportError):
            await send(b, a.peer_id)


@pytest.mark.net
async def test_a_node_does_not_relay_unless_it_offers_to(tmp_path: Path) -> None:
    async with (
        transport_in(tmp_path / "a") as a,
        transport_in(tmp_path / "b") as b,
        await b.open(await b.connect((await a.addresses())[0]), HOP) as request,
    ):
        await request.write(b"\x02\x08\x00")  # asks for a place at the relay
        with pytest.raises(StreamClosedError):
            await request.read_exactly(1)


@pytest.mark.net
async def test_the_relay_refuses_bad_requests_with_the_status_of_the_specification(tmp_path: Path) -> None:
    malformed = b"\x05\x08\x02\x28\x90\x03"  # length, type STATUS, status 400
    unexpected = b"\x05\x08\x02\x28\x91\x03"  # 401
    no_reservation = b"\x05\x08\x02\x28\xcc\x01"  # 204
    expected = {
        b"\x00": malformed,  # no type
        b"\x02\xff\xff": malformed,  # not protobuf
        b"\x04\x08\x01\x12\x7f": malformed,  # the peer is cut off
        b"\x81\x20": malformed,  # announces 4097 bytes
        b"\xff\xff": malformed,  # a length of more than two bytes
        b"\x02\x08\x02": unexpected,  # STATUS
        b"\x02\x08\x01": no_reservation,  # CONNECT without a peer
        b"\x82\x01\x08\x01\x12\x7e\x0a\x7c" + bytes(124): no_reservation,  # a length of two bytes
    }
    async with transport_in(tmp_path / "relay", relay_service=True) as relay, transport_in(tmp_path / "a") as a:
        await a.connect((await relay.addresses())[0])
        for request, answer in expected.items():
            async with await a.open(relay.peer_id, HOP) as stream:
                await stream.write(request)
                assert await stream.read_exactly(len(answer)) == answer, request


@pytest.mark.net
async def test_a_full_relay_renews_reservations_but_refuses_new_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("protocol.libp2p.relay._MAX_RESERVATIONS", 1)
    async with (
        transport_in(tmp_path / "relay", relay_service=True) as relay,
        transport_in(tmp_path / "a") as a,
        transport_in(tmp_path / "b") as b,
    ):
        (address,) = await relay.addresses()
        assert await reserve(a.daemon, await a.dial(address)) > 0
        with pytest.raises(TransportError, match="status 200"):
            await reserve(b.daemon, await b.dial(address))
        assert await reserve(a.daemon, relay.peer_id) > 0


async def test_a_target_that_answers_nonsense_is_not_relayed_to() -> None:
    stream = ByteStream(b"\x02\xff\xff")
    daemon = Mock(own_id=stream.peer, open_stream=AsyncMock(return_value=stream))
    assert not await can_relay_to(daemon, stream.peer)
