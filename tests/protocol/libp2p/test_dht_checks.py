"""The checks of DHT calls. test_dht.py also attacks a live node."""

import asyncio
import math
from unittest.mock import AsyncMock, Mock

import pytest

from protocol.errors import ProtocolError
from protocol.libp2p.dht_checks import MAX_CALLS_PER_PEER, CallGuard, check_response, node_id
from protocol.libp2p.hivemind import (
    PeerID,
    dht_pb2,
)
from protocol.libp2p.protobuf import RecordsReply, RecordsRequest
from tests.protocol.samples import identity, virtual


def test_forged_answers_that_would_end_or_misdirect_a_search_are_refused() -> None:
    peer, other = (PeerID.from_base58(identity(number).peer_id) for number in (1, 2))
    endless = dht_pb2.FindResult(type=dht_pb2.FOUND_DICTIONARY, value=b"", expiration_time=math.inf)
    forged = dht_pb2.FindResult(nearest_node_ids=[node_id(peer).to_bytes()], nearest_peer_ids=[other.to_bytes()])
    honest = dht_pb2.FindResult(nearest_node_ids=[node_id(other).to_bytes()], nearest_peer_ids=[other.to_bytes()])
    long = dht_pb2.FindResult(nearest_node_ids=[node_id(PeerID(bytes(65))).to_bytes()], nearest_peer_ids=[bytes(65)])
    check_response(dht_pb2.FindResponse(results=[honest]), peer)
    for bad in (
        RecordsReply(pause_s=math.nan),
        RecordsReply(pause_s=1e9),
        RecordsReply(entries=[{}] * 513),
        dht_pb2.FindResponse(results=[endless]),
        dht_pb2.FindResponse(results=[forged]),
        dht_pb2.FindResponse(results=[long]),
        dht_pb2.FindResponse(results=[dht_pb2.FindResult(nearest_peer_ids=[other.to_bytes()])]),
        dht_pb2.PingResponse(peer=dht_pb2.NodeInfo(node_id=node_id(other).to_bytes())),
    ):
        with pytest.raises(ProtocolError):
            check_response(bad, peer)


KEY = bytes(20)
CALLER = Mock(remote_id=PeerID.from_base58(identity(1).peer_id))


@virtual
async def test_malformed_requests_do_not_reach_hivemind() -> None:
    handler = AsyncMock()
    for request, reason in [
        (dht_pb2.PingRequest(validate=True), "call back"),
        (dht_pb2.FindRequest(keys=[KEY] * 2), "one valid key"),
        (dht_pb2.FindRequest(keys=[b"short"]), "one valid key"),
        (dht_pb2.StoreRequest(keys=[KEY]), "not used"),
        (RecordsRequest(known=bytes(17)), "incomplete"),
        (RecordsRequest(known=bytes(24 * 513)), "too many"),
    ]:
        with pytest.raises(ProtocolError, match=reason):
            await CallGuard().wrap(handler)(request, CALLER)
    handler.assert_not_called()


@virtual
async def test_the_concurrent_calls_of_a_peer_are_limited() -> None:
    guarded = CallGuard().wrap(lambda *_: asyncio.sleep(1.0))
    calls = [guarded(dht_pb2.FindRequest(keys=[KEY]), CALLER) for _ in range(MAX_CALLS_PER_PEER + 1)]
    *served, refused = await asyncio.gather(*calls, return_exceptions=True)
    assert not any(served)
    assert "too many calls" in str(refused)
