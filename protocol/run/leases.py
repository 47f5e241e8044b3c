"""A lease gives some work units to one peer, so that no other peer reads them (node/swarm/lease_dealer.py).

    an epoch   │ used │ leased │ →          free          ← │ leased │ used │
                trusted peers                                 public peers

Trusted peers get the first free work units of the ledger. Public peers get theirs from the end of each epoch, with numbers
of their own. So nothing that a public peer does can set a mark in the ledger, or keep a work unit from a trusted peer.

A public peer's lease is signed, because auditors must know that the peer has not chosen the data. Otherwise it could compute
the gradients of a few shards once, and make all later proofs from them, under any number of keys.
"""

from collections.abc import Iterable, Sequence

from protocol.identity import SIGNATURE_BYTES, Identity, PeerId, verify
from protocol.run.membership import Membership
from protocol.run.records import PeerRecord, PublicLease
from protocol.wire.messages import pack

MIN_CROWD = 8
"""A swarm with this many trusted and verified trainers is a *crowd*."""
_DOMAIN = "lease"


def bounds_of(ranges: Iterable[range]) -> list[int]:
    """The reverse of `ranges_of` (records.py)."""
    return [bound for numbers in ranges for bound in (numbers.start, numbers.stop)]


def split_ranges(ranges: Sequence[range], num_first: int) -> tuple[list[range], list[range]]:
    """The first so many numbers, and the others."""
    first, others = [], []
    for numbers in ranges:
        first.append(numbers[:num_first])
        others.append(numbers[num_first:])
        num_first -= len(first[-1])
    return [*filter(None, first)], [*filter(None, others)]


def merge_ranges(ranges: Iterable[range]) -> list[range]:
    """Ranges that do not overlap, in ascending order, with neighbours joined."""
    merged: list[range] = []
    for numbers in sorted(ranges, key=lambda numbers: numbers.start):
        start = merged.pop().start if merged and merged[-1].stop == numbers.start else numbers.start
        merged.append(range(start, numbers.stop))
    return merged


def sign_lease(
    ranges: Sequence[range], *, holder: PeerRecord, dealer: Identity, num_repeated: int = 0, is_short: bool = False
) -> PublicLease:
    """The answer to the request in a public peer's record."""
    lease = PublicLease(
        dealer=dealer.peer_id,
        asked_at_s=holder.sent_at_s,
        bounds=bounds_of(ranges),
        num_repeated=num_repeated,
        is_short=is_short,
        signature=bytes(SIGNATURE_BYTES),
    )
    return lease.model_copy(update={"signature": dealer.sign(_DOMAIN, _statement(lease, holder))})


def is_valid_lease(lease: PublicLease, *, holder: PeerRecord, membership: Membership) -> bool:
    """Whether a trusted node has given this lease to the peer of this record."""
    dealer = membership.member(PeerId(lease.dealer))
    if dealer is None or not dealer.is_trusted:
        return False
    return verify(PeerId(lease.dealer), _DOMAIN, _statement(lease, holder), lease.signature)


def _statement(lease: PublicLease, holder: PeerRecord) -> bytes:
    terms = lease.asked_at_s, lease.num_repeated, lease.is_short, *lease.bounds
    return pack([holder.run, holder.peer, holder.num_rollbacks, *terms])
