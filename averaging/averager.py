"""The exchanges of one round: takes our update, and returns those of the partners.

A round is divided into *turns*, in each of which a peer can find one partner. In each turn, all peers that still need a
partner form pairs (averaging/search.py), and each pair starts to exchange its weights (averaging/transfer.py). The next
turn begins immediately, while the weights are still on their way. So a partner with a slow link delays no other transfer.
The results of a round are returned together, so slow peers limit their number of partners (averaging/link_capacity.py).
The search ends with the round, but transfers may go on while the next rounds exchange other slices.

If a partner crashes, stalls or breaks the protocol, no exception is raised: the result says how the exchange ended. If
this happens before both Offers have arrived, the search for a partner continues. If it happens later, this peer has one
partner fewer in this round.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Self

from averaging.exchange import (
    PROTOCOL,
    Contribution,
    Terms,
    payload_hash,
)
from averaging.link_capacity import LinkCapacity
from averaging.pairing import speed_gap
from averaging.proposals import Proposals
from averaging.search import Pairing, PartnerSearch
from averaging.slice import Update
from averaging.transfer import Ending, ExchangeResult, PayloadTransfer
from protocol.identity import Identity, PeerId, RunId
from protocol.slots import Member
from protocol.transport import Transport
from protocol.wire import bulk_buffer

SEARCH_SHARE = 0.5
"""A peer that has a partner stops looking for further ones after this share of the time to the deadline."""
CANDIDATES_PER_PUBLIC_INVITATION = 4
FARTHER = 1.5
"""A partner that expects this many times our distance might not be able to read our payload, so it gets a coarser one. This
happens to a slow or new peer with a fast one, and to all others with a peer that has sat out some rounds."""
_HASH_INLINE_BYTES = 1 << 20
"""Up to this size, hashing takes less time than starting a thread for it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeLimits:
    """The time and the traffic that the exchanges of one round may take.

    Args:
        search_deadline_s: loop time at which the search for partners ends.
        transfer_deadline_s: loop time at which unfinished transfers are given up.
        round_s: the time until the exchanges of the next round begin.
        bytes_per_s: the mean rate in each direction that the owner allows.
    """

    search_deadline_s: float
    transfer_deadline_s: float
    round_s: float
    bytes_per_s: float = math.inf


class Averager:
    """Serves and starts exchanges. Leaving its `async with` block rejects all waiting proposals.

    Args:
        transport: the network; its peer id must be the identity's.
        run: the run. Its id also determines the random priorities of the pairs.
        partners: number of partners per round, at least 1; the same for all peers of the run. A peer takes fewer if its
            link is too slow.
        num_optional: see `LinkCapacity`.
        num_slices: the number of slices that take turns (averaging/replica.py).
    """

    def __init__(
        self,
        *,
        transport: Transport,
        identity: Identity,
        run: RunId,
        partners: int = 1,
        num_optional: int = 0,
        num_slices: int = 1,
    ) -> None:
        assert transport.peer_id == identity.peer_id
        self.transport = transport
        self.identity = identity
        self._turns = 2 * partners - 1
        """Turns per round. There are more turns than partners, because some turns find none. Odd turns prefer partners
        of similar speed. With an odd number of turns, a round's first turn is odd in every other round."""
        self.capacity = LinkCapacity(most=partners, num_optional=num_optional, num_slices=num_slices)
        self.terms = Terms(run=run, turns_per_round=self._turns, num_slices=num_slices)
        self._proposals = Proposals(terms=self.terms, identity=identity)
        self._members: Mapping[PeerId, Member] = {}
        """The members that the search in progress was given."""
        self._max_per_public_invitation = max(1, partners // 2)
        self._searching = asyncio.Lock()
        self._transfers: set[PayloadTransfer] = set()
        """The transfers of all calls of `exchange` that have not returned yet."""

    async def __aenter__(self) -> Self:
        self.transport.handle(PROTOCOL, self._proposals.serve)
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        """Reject all proposals, now and later."""
        self._proposals.close()

    async def exchange(
        self,
        update: Update,
        *,
        candidates: Iterable[PeerId],
        limits: ExchangeLimits,
        speeds: Mapping[PeerId, float] | None = None,
        members: Mapping[PeerId, Member] | None = None,
    ) -> list[ExchangeResult]:
        """Exchange weights with some of the candidates. This may be called for the next round before it has returned.

        If this is cancelled, all streams are closed, and for the partners the exchanges are lost.

        Args:
            update: our update. Its payload must not change until this returns.
            speeds: tokens per second of this peer and of the candidates, as far as they are known.
            members: the membership of this peer and of all candidates; None if all are trusted alike.

        Returns:
            One result per partner, including partners that were lost. If there was none, the result of the search. Nothing
            if this peer sits out the round.
        """
        loop = asyncio.get_running_loop()
        me = self.transport.peer_id
        speeds = speeds or {}
        gaps = {peer: speed_gap(speeds.get(me, 0.0), speeds.get(peer, 0.0)) for peer in candidates if peer != me}
        started_s = loop.time()
        transfers: list[PayloadTransfer] = []
        ending: Ending = "timeout"
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(limits.transfer_deadline_s), asyncio.TaskGroup() as tasks:

                    def start(pairing: Pairing, payload: memoryview, search_s: float) -> None:
                        transfer = PayloadTransfer(pairing, bulk_buffer(update.payload.nbytes), search_s=search_s)
                        transfers.append(transfer)
                        self._transfers.add(transfer)
                        tasks.create_task(transfer.run(payload))

                    with suppress(TimeoutError):
                        async with self._searching, asyncio.timeout_at(limits.search_deadline_s):
                            self._members = members or {}
                            if not await self._find_partners(update, gaps=gaps, limits=limits, on_partner=start):
                                return []
                            ending = "alone"
        finally:
            self._transfers -= set(transfers)
            for transfer in transfers:  # a task that is cancelled before it starts cannot close its stream
                await transfer.pairing.close()
        endings = [each.ending for each in transfers] or [ending]
        self.capacity.measure(
            [each.ended_s - transfers[0].started_s for each in transfers if each.ending == "averaged"],
            has_timeouts="timeout" in endings,
            round_s=limits.round_s,
        )
        if not transfers:
            return [ExchangeResult(outcome=ending, partner=None, remote=None, seconds=loop.time() - started_s)]
        return [_marked(each.result(turns_per_round=self._turns), members) for each in transfers]

    async def _find_partners(
        self,
        update: Update,
        *,
        gaps: Mapping[PeerId, int],
        limits: ExchangeLimits,
        on_partner: Callable[[Pairing, memoryview, float], None],
    ) -> bool:
        """Take the turns of a round, until there are enough partners or no candidate is left.

        Args:
            gaps: the candidates, each with its `speed_gap` to us.
            on_partner: see `PartnerSearch.run`.

        Returns:
            False if this peer sits out the round.
        """
        loop = asyncio.get_running_loop()
        deadline_s = limits.search_deadline_s
        search_ends_s = loop.time() + SEARCH_SHARE * (deadline_s - loop.time())
        num_missing = self.capacity.num_partners(
            update.round,
            allowed_payloads=limits.bytes_per_s * limits.round_s / update.payload.nbytes,
            is_sending=bool(self._transfers),
        )
        gaps = self._with_few_public(gaps, round=update.round)
        first = update.round * self._turns
        invitations = {peer: member.invitation for peer, member in self._members.items()}
        num_partners: Counter[str | None] = Counter()
        try:
            if not num_missing:
                return False
            digest = await _digest(update.payload)
            payloads = _Payloads(update, digest, max_coarser=self._turns)
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as time_limit:
                    for turn in range(first, first + self._turns):
                        contribution = Contribution(
                            turn=turn,
                            tokens=update.tokens,
                            num_bytes=update.payload.nbytes,
                            digest=digest,
                            distance=update.distance,
                        )
                        search = PartnerSearch(
                            contribution,
                            transport=self.transport,
                            identity=self.identity,
                            terms=self.terms,
                            candidates=gaps,
                            invitations=invitations,
                            deadline_s=time_limit.when() or deadline_s,
                            payload_for=payloads.for_distance,
                        )
                        self._proposals.attach(search, turn=turn, candidates=gaps)
                        await search.run(on_partner)
                        self._proposals.detach(next_turn=turn + 1)
                        done = {*search.unreachable, search.partner}
                        gaps = {peer: gap for peer, gap in gaps.items() if peer not in done}
                        if search.partner is not None:
                            num_missing -= 1
                            num_partners[self._other_public_invitation(search.partner)] += 1
                            full = {
                                key for key, n in num_partners.items() if key and n >= self._max_per_public_invitation
                            }
                            gaps = {p: gap for p, gap in gaps.items() if self._other_public_invitation(p) not in full}
                            time_limit.reschedule(search_ends_s)
                        if not num_missing or not gaps or loop.time() >= (time_limit.when() or deadline_s):
                            break
        finally:
            self._proposals.detach(next_turn=first + self._turns)
        return True

    def _other_public_invitation(self, peer: PeerId) -> str | None:
        """The invitation of `peer` if it is public and not our own. Our own is not limited, because it may be the only one."""
        member, own = self._members.get(peer), self._members.get(self.transport.peer_id)
        return None if member is None or member.is_trusted or member == own else member.invitation

    def _with_few_public(self, gaps: Mapping[PeerId, int], *, round: int) -> dict[PeerId, int]:
        """The candidates, with only a secret random choice from each public invitation. So no peer can make itself the
        partner from its invitation, by its key or by the speed that it claims."""
        order = sorted(gaps)
        random.Random(self.identity.sign("candidates", b"%d" % round)).shuffle(order)
        num_chosen: Counter[str | None] = Counter()
        chosen = {}
        for peer in order:
            invitation = self._other_public_invitation(peer)
            num_chosen[invitation] += 1
            if invitation is None or num_chosen[invitation] <= CANDIDATES_PER_PUBLIC_INVITATION:
                chosen[peer] = gaps[peer]
        return chosen


def _marked(result: ExchangeResult, members: Mapping[PeerId, Member] | None) -> ExchangeResult:
    """The result with the partner's trust."""
    if result.remote is None or not members:
        return result
    return replace(result, remote=replace(result.remote, is_trusted=members[result.remote.peer].is_trusted))


class _Payloads:
    """The payloads of one update. A false distance costs us an encoding, so at most `max_coarser` are made."""

    def __init__(self, update: Update, digest: bytes, *, max_coarser: int) -> None:
        self._update = update
        self._digest = digest
        self._num_left = max_coarser

    async def for_distance(self, distance: float) -> tuple[memoryview, bytes]:
        """The payload for a partner that expects this distance, with its digest."""
        update = self._update
        if update.encode_for is None or distance <= FARTHER * update.distance or not self._num_left:
            return update.payload, self._digest
        self._num_left -= 1
        is_small = update.payload.nbytes <= _HASH_INLINE_BYTES
        payload = update.encode_for(distance) if is_small else await asyncio.to_thread(update.encode_for, distance)
        return payload, await _digest(payload)


async def _digest(data: memoryview) -> bytes:
    if data.nbytes <= _HASH_INLINE_BYTES:
        return payload_hash(data).digest()
    return await asyncio.to_thread(lambda: payload_hash(data).digest())
