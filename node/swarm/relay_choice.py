"""Ranks the nodes that offer to relay. The transport uses the first two that accept its connections."""

import hashlib
from collections.abc import Mapping

from protocol.identity import PeerId
from protocol.libp2p.addresses import is_public, is_relayed, one_per_ip_version
from protocol.run.records import PeerRecord


def ranked_relays(records: Mapping[PeerId, PeerRecord]) -> list[PeerId]:
    """The nodes that offer to relay, best first.

    The bootstrap node comes first. Trusted peers come before public ones, because a relay can delay or drop what it carries.
    A relay with public addresses of both IP versions also connects peers that have only one. All nodes have the same
    order, so that a peer can be found at the usual relays before its record is known.
    """

    def rank(peer: PeerId) -> tuple[bool, bool, int, bool, bytes]:
        record = records[peer]
        public = one_per_ip_version([each for each in record.addresses if is_public(each) and not is_relayed(each)])
        digest = hashlib.sha256(peer.encode()).digest()
        return record.role != "bootstrap", not record.is_trusted, -len(public), record.is_throttled, digest

    return sorted((peer for peer, record in records.items() if record.is_relay or record.role == "bootstrap"), key=rank)
