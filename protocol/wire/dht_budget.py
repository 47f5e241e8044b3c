"""Limits what the DHT calls of public peers cost a trusted node, which may be the backup of every key.

Each reply asks the caller to pause, for a time that grows with the number of callers. So the calls of heartbeats do
not grow with the swarm. The pause is per key, so a visit to another bucket still costs a call.
Records are sent only within a fixed rate of bytes, which also binds callers that do not pause.
Unverified peers can neither lengthen the pauses of verified ones nor use up their bytes.
"""

import asyncio

from protocol.deadlines import QUICK_REPLY_S, RETRY_LATER_S
from protocol.helpers.bounded_table import BoundedTable
from protocol.identity import PeerId

MAX_BYTES_PER_S = 250_000.0
"""The budget of all public peers together: 2 Mbit/s."""
_UNVERIFIED_FRACTION = 3 / 4
_INVITATION_FRACTION = 1 / 2
"""The part of the budget for the unverified peers of one invitation."""
_PEER_FRACTION = 1 / 8
BURST_S = QUICK_REPLY_S
"""The bytes of this much time may be sent at once."""
_PAUSE_S_PER_CALLER = 0.04
"""With 512 callers, the pauses of a writer and a reader together are still shorter than GONE_AFTER_S."""
_NUM_UNPAUSED_CALLERS = 32
MAX_PAUSE_S = RETRY_LATER_S


class DhtBudget:
    """The budget of one trusted node."""

    def __init__(self) -> None:
        self._called_at_s = {is_verified: BoundedTable[PeerId, float]() for is_verified in (False, True)}
        self._paid_at_s: dict[str, float] = {}
        """For each account, the loop time at which its rate covers all bytes so far."""

    def count_call(self, peer: PeerId, *, is_verified: bool) -> float:
        """Returns the caller's pause in seconds."""
        now_s = asyncio.get_running_loop().time()
        for callers in self._called_at_s.values():
            callers.pop(peer, None)
            while next(iter(callers.values()), now_s) < now_s - MAX_PAUSE_S:
                del callers[next(iter(callers))]
        self._called_at_s[is_verified][peer] = now_s
        num_callers = len(self._called_at_s[True]) + (0 if is_verified else len(self._called_at_s[False]))
        return min(max(num_callers - _NUM_UNPAUSED_CALLERS, 0) * _PAUSE_S_PER_CALLER, MAX_PAUSE_S)

    def spend(self, num_bytes: int, *, peer: PeerId, invitation: str, is_verified: bool) -> bool:
        """Whether these bytes may be sent to a peer now. If so, they are counted."""
        now_s = asyncio.get_running_loop().time()
        accounts = {"public": 1.0, f"peer {peer}": _PEER_FRACTION}
        if not is_verified:
            accounts |= {"unverified": _UNVERIFIED_FRACTION, invitation: _INVITATION_FRACTION}
        if any(self._paid_at_s.get(account, now_s) > now_s + BURST_S for account in accounts):
            return False
        self._paid_at_s = {account: at_s for account, at_s in self._paid_at_s.items() if at_s > now_s}
        for account, fraction in accounts.items():
            self._paid_at_s[account] = self._paid_at_s.get(account, now_s) + num_bytes / (fraction * MAX_BYTES_PER_S)
        return True
