"""The checks of DHT calls. test_dht.py also attacks a live node."""

import math

import pytest

from protocol.errors import ProtocolError
from protocol.libp2p.dht_checks import check_response, node_id
from protocol.libp2p.hivemind import (
    PeerID,
    dht_pb2,
)
from tests.protocol.samples import identity


def test_forged_answers_that_would_end_or_misdirect_a_search_are_refused() -> None:
    peer, other = (PeerID.from_base58(identity(number).peer_id) for number in (1, 2))
    endless = dht_pb2.FindResult(type=dht_pb2.FOUND_DICTIONARY, value=b"", expiration_time=math.inf)
    forged = dht_pb2.FindResult(nearest_node_ids=[node_id(peer).to_bytes()], nearest_peer_ids=[other.to_bytes()])
    honest = dht_pb2.FindResult(nearest_node_ids=[node_id(other).to_bytes()], nearest_peer_ids=[other.to_bytes()])
    long = dht_pb2.FindResult(nearest_node_ids=[node_id(PeerID(bytes(65))).to_bytes()], nearest_peer_ids=[bytes(65)])
    check_response(dht_pb2.FindResponse(results=[honest]), peer)
    for bad in (
        dht_pb2.FindResponse(results=[endless]),
        dht_pb2.FindResponse(results=[forged]),
        dht_pb2.FindResponse(results=[long]),
        dht_pb2.PingResponse(peer=dht_pb2.NodeInfo(node_id=node_id(other).to_bytes())),
    ):
        with pytest.raises(ProtocolError):
            check_response(bad, peer)
