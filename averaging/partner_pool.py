"""The exchanges of one round with one group of candidates. averaging/averager.py says why a peer has two partner pools.

A round is divided into matchmaking *attempts*. A peer can find one partner in each. In an attempt, all peers that still need a
partner form pairs (averaging/matchmaking/search.py), and each pair starts to exchange its weights (averaging/transfer.py). The next
attempt begins immediately, while the weights are still on their way. So a partner with a slow uplink delays no other transfer.
The search ends with the round, but transfers may go on while the next rounds exchange other slices.

If a partner crashes, stalls or breaks the protocol, no exception is raised: the result says how the exchange ended. If
this happens before both Offers have arrived, the search for a partner continues. If it happens later, this peer has one
partner fewer in this round.
"""

import asyncio
import math
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass

from averaging.config import MatchmakingConfig
from averaging.exchange import Contribution, Terms, payload_hash
from averaging.matchmaking.proposals import Proposals
from averaging.matchmaking.search import Pairing, PartnerSearch, Patience
from averaging.matchmaking.uplink_capacity import UplinkCapacity
from averaging.rule.slice import RemoteUpdate, Update
from averaging.transfer import ExchangeResult, PayloadTransfer, TransferOutcome
from protocol.identity import Identity, PeerId
from protocol.wire.messages import bulk_buffer
from protocol.wire.slots import Member
from protocol.wire.transport import Transport

_HASH_INLINE_BYTES = 1 << 20
"""Up to this size, hashing takes less time than starting a thread for it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeLimits:
    """The time and the traffic that the exchanges of one round may take.

    Args:
        search_deadline_s: loop time at which the search for partners ends.
        transfer_deadline_s: loop time at which unfinished transfers are given up.
        round_s: the time until the exchanges of the next round begin.
        pace: see `RoundTimes.pace`.
        bytes_per_s: the mean rate in each direction that the owner allows.
        lead_s: how long before the deadlines this peer would like to pack again.
    """

    search_deadline_s: float
    transfer_deadline_s: float
    round_s: float
    pace: float = 1.0
    bytes_per_s: float = math.inf
    lead_s: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class PoolRound:
    """What one pool has to do in one round.

    Args:
        gaps: the candidates, each with its `speed_gap` to us.
        members: the membership of this peer and of the candidates; empty if all are trusted alike.
        num_partners: the number of partners to look for.
        on_update: called with each partner's update as soon as its exchange is committed.
        may_send: our payloads wait while this is not set; None if they never wait.
        max_pause_s: how long a partner's payload may wait in that way.
        late: candidates that are expected to keep us waiting. They get no result for that.
    """

    update: Update
    limits: ExchangeLimits
    gaps: Mapping[PeerId, int]
    members: Mapping[PeerId, Member]
    num_partners: int
    on_update: Callable[[RemoteUpdate], None]
    may_send: asyncio.Event | None = None
    max_pause_s: float = 0.0
    late: Collection[PeerId] = ()

    def is_trusted(self, peer: PeerId) -> bool:
        """Whether `peer` has a trusted invitation."""
        return not self.members or self.members[peer].is_trusted


class PartnerPool:
    """Searches for partners, and transfers the weights.

    Args:
        capacity: learns from this pool's transfers.
    """

    def __init__(
        self,
        *,
        transport: Transport,
        identity: Identity,
        terms: Terms,
        capacity: UplinkCapacity,
        config: MatchmakingConfig,
    ) -> None:
        self._config = config
        self.terms = terms
        self.capacity = capacity
        self.proposals = Proposals(terms=terms, identity=identity)
        self._transport = transport
        self._identity = identity
        self._searching = asyncio.Lock()
        self._transfers: set[PayloadTransfer] = set()
        """The transfers of all calls of `exchange` that have not returned yet."""
        self._was_congested = False
        """Whether a payload timed out in the last round that had transfers."""

    @property
    def is_sending(self) -> bool:
        """Whether a transfer of an earlier round is still in progress."""
        return bool(self._transfers)

    async def exchange(self, work: PoolRound) -> list[ExchangeResult]:
        """Exchange weights with some of the candidates. This may be called for the next round before it has returned.

        Returns:
            One result for each candidate that has timed out, and then one per partner. If there is
            neither, the result of the search. Nothing if no partner was wanted.
        """
        loop = asyncio.get_running_loop()
        limits = work.limits
        started_s = loop.time()
        patience = Patience(
            limits.search_deadline_s - started_s,
            fraction=self._config.answer_time_fraction,
            seed=f"{self._identity.peer_id} {work.update.round}",
        )
        transfers: list[PayloadTransfer] = []
        outcome: TransferOutcome = "timeout"
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(limits.transfer_deadline_s), asyncio.TaskGroup() as tasks:

                    def start(pairing: Pairing, payload: memoryview, search_s: float) -> None:
                        is_trusted = work.is_trusted(pairing.exchange.partner)
                        buffer = bulk_buffer(payload.nbytes)
                        transfer = PayloadTransfer(pairing, buffer, search_s=search_s, is_trusted=is_trusted)
                        transfers.append(transfer)
                        self._transfers.add(transfer)
                        tasks.create_task(self._transfer(transfer, payload, work))

                    with suppress(TimeoutError):
                        async with self._searching, asyncio.timeout_at(limits.search_deadline_s):
                            await self._find_partners(work, patience=patience, on_partner=start)
                            outcome = "alone"
        finally:
            self._transfers -= set(transfers)
            for transfer in transfers:  # a task that is cancelled before it starts cannot close its stream
                await transfer.pairing.close()
        if not work.num_partners:
            return []
        self._measure(work, transfers, has_search_timed_out=outcome == "timeout")
        results = [task.result() for task in transfers]
        missed = [
            ExchangeResult(outcome="timeout", partner=peer, remote=None, seconds=seconds, is_silent=True)
            for peer, seconds in patience.exhausted().items()
            if peer not in work.late and all(peer != result.partner for result in results)
        ]
        search = ExchangeResult(outcome=outcome, partner=None, remote=None, seconds=loop.time() - started_s)
        return [*missed, *results] or [search]

    def _measure(self, work: PoolRound, transfers: list[PayloadTransfer], *, has_search_timed_out: bool) -> None:
        """A withheld Ack and the silence of public candidates say nothing about our uplink. Neither does a search that
        times out while no old payload can be in its way: the peers have only missed each other."""
        if transfers:
            has_timeouts = any(transfer.outcome == "timeout" and not transfer.has_payload for transfer in transfers)
            self._was_congested = has_timeouts
        else:
            has_timeouts = has_search_timed_out and self._was_congested and all(map(work.is_trusted, work.gaps))
        self.capacity.measure(
            [transfer.ended_s - transfers[0].started_s for transfer in transfers if transfer.outcome == "averaged"],
            has_timeouts=has_timeouts,
        )

    async def _transfer(self, transfer: PayloadTransfer, payload: memoryview, work: PoolRound) -> None:
        self._transport.traffic.num_exchanges += 1
        try:
            await transfer.run(
                payload,
                round_s=work.limits.round_s,
                may_send=work.may_send,
                max_pause_s=work.max_pause_s,
                on_update=work.on_update,
            )
        finally:
            self._transport.traffic.num_exchanges -= 1

    async def _find_partners(
        self, work: PoolRound, *, patience: Patience, on_partner: Callable[[Pairing, memoryview, float], None]
    ) -> None:
        """Make the attempts of a round, until there are enough partners or no candidate is left.

        Args:
            on_partner: see `PartnerSearch.run`.
        """
        loop = asyncio.get_running_loop()
        update = work.update
        num_attempts = self.terms.attempts_per_round
        deadline_s = work.limits.search_deadline_s
        search_ends_s = loop.time() + self._config.search_time_fraction * (deadline_s - loop.time())
        first = update.round * num_attempts
        invitations = {peer: member.invitation for peer, member in work.members.items()}
        gaps = work.gaps
        partners: list[PeerId] = []
        try:
            if not work.num_partners:
                return
            if gaps and update.fill_payload is not None:
                await asyncio.to_thread(update.fill_payload)
            payloads = _Payloads(
                update,
                await _digest(update.payload if gaps else update.payload[:0]),  # without candidates, nothing is offered
                max_coarser=num_attempts,
                coarser_ratio=self._config.coarser_payload_ratio,
            )
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as time_limit:
                    for attempt in range(first, first + num_attempts):
                        search = PartnerSearch(
                            payloads.contribution(attempt),
                            transport=self._transport,
                            identity=self._identity,
                            terms=self.terms,
                            candidates=gaps,
                            invitations=invitations,
                            patience=patience,
                            payload_for=payloads.for_distance,
                        )
                        self.proposals.attach(search, attempt=attempt, candidates=gaps)
                        await search.run(on_partner)
                        self.proposals.detach(next_attempt=attempt + 1)
                        if search.partner is not None:
                            partners.append(search.partner)
                            time_limit.reschedule(search_ends_s)
                        done = {*search.unavailable, *partners}
                        gaps = {peer: gap for peer, gap in gaps.items() if peer not in done}
                        is_late = loop.time() >= (time_limit.when() or deadline_s)
                        if len(partners) == work.num_partners or not gaps or is_late:
                            break
        finally:
            self.proposals.detach(next_attempt=first + num_attempts)


class _Payloads:
    """The payloads of one update. A false distance costs us an encoding, so at most `max_coarser` are made."""

    def __init__(self, update: Update, digest: bytes, *, max_coarser: int, coarser_ratio: float) -> None:
        self._coarser_ratio = coarser_ratio
        self._update = update
        self._digest = digest
        self._num_left = max_coarser

    def contribution(self, attempt: int) -> Contribution:
        """What our messages of this attempt say about the update."""
        update = self._update
        return Contribution(
            attempt=attempt,
            tokens=update.tokens,
            ledger=update.ledger,
            num_bytes=update.payload.nbytes,
            digest=self._digest,
            distance=update.distance,
        )

    async def for_distance(self, distance: float) -> tuple[memoryview, bytes]:
        """The payload for a partner that expects this distance, with its digest."""
        update = self._update
        if update.encode_for is None or distance <= self._coarser_ratio * update.distance or not self._num_left:
            return update.payload, self._digest
        self._num_left -= 1
        is_small = update.payload.nbytes <= _HASH_INLINE_BYTES
        payload = update.encode_for(distance) if is_small else await asyncio.to_thread(update.encode_for, distance)
        return payload, await _digest(payload)


async def _digest(data: memoryview) -> bytes:
    if data.nbytes <= _HASH_INLINE_BYTES:
        return payload_hash(data).digest()
    return await asyncio.to_thread(lambda: payload_hash(data).digest())
