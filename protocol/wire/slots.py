"""Shares a limited resource, such as open streams, among peers.

Identities cost nothing, so a limit per peer alone protects nothing. One invitation therefore gets only a part of the slots,
however many peers use it.
"""

from collections import Counter
from dataclasses import dataclass

_TRUSTED_SHARE = 3 / 4
"""Of one trusted invitation. It is large, because all volunteers of a run may use the same one."""
_PUBLIC_SHARE = 1 / 4
_ALL_PUBLIC_SHARE = 1 / 2


@dataclass(frozen=True, slots=True)
class Member:
    """What a peer's valid certificate says about it. `invitation` is the invitation's key."""

    invitation: str
    is_trusted: bool


class Slots:
    """Counts the slots in use.

    Args:
        per_peer, in_total: the limits.
    """

    def __init__(self, *, per_peer: int, in_total: int) -> None:
        self._per_peer = per_peer
        self._in_total = in_total
        self._used: Counter[tuple[str, str]] = Counter()

    def take(self, peer: str, member: Member | None) -> bool:
        """Take a slot if one is free for this peer. `member` is None on a transport that checks no certificates."""
        limits = self._limits(peer, member)
        if any(self._used[account] >= limit for account, limit in limits.items()):
            return False
        self._used.update(limits.keys())
        return True

    def release(self, peer: str, member: Member | None) -> None:
        """Undo a successful `take` with the same arguments."""
        for account in self._limits(peer, member):
            self._used[account] -= 1
            if not self._used[account]:
                del self._used[account]

    def _limits(self, peer: str, member: Member | None) -> dict[tuple[str, str], float]:
        limits: dict[tuple[str, str], float] = {("peer", peer): self._per_peer, ("all", ""): self._in_total}
        if member is not None:
            share = _TRUSTED_SHARE if member.is_trusted else _PUBLIC_SHARE
            limits["invitation", member.invitation] = share * self._in_total
            if not member.is_trusted:
                limits["public", ""] = _ALL_PUBLIC_SHARE * self._in_total
        return limits
