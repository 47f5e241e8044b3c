"""The exchanges of one round: takes our update, and returns those of the partners.

Peers that use each other's updates must average as if there were no unverified public peers. So each peer has two
*partner pools* (averaging/partner_pool.py), each with its own protocol, search, places and measurement of the uplink:

    main pool    both sides use the other's update
    mixed pool   only one side does, because the other side is not verified yet (averaging/defence/reputations.py)

The mixed pool gets the places that the main pool cannot fill, or else one more place if the uplink has room for it. It is
searched after the main pool is done, so that unverified partners do not share the uplink.
One search that ranks them last would not be enough: such a partner could stall it between two attempts.
"""

import asyncio
import itertools
import statistics
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Literal, Self

from averaging.config import DEFAULT_CONFIG, MatchmakingConfig
from averaging.exchange import MIXED_PROTOCOL, PROTOCOL, Terms
from averaging.matchmaking.pairing import speed_gap
from averaging.matchmaking.uplink_capacity import UplinkCapacity
from averaging.partner_pool import ExchangeLimits, PartnerPool, PoolRound
from averaging.rule.slice import RemoteUpdate, Update
from averaging.transfer import ExchangeResult
from protocol.identity import Identity, PeerId, RunId
from protocol.wire.slots import Member
from protocol.wire.transport import Transport

OneWay = Literal["giver", "taker"]
"""The role of a candidate in the mixed pool. We use the update of a giver, and a taker uses ours."""


class Averager:
    """Serves and starts exchanges. Leaving its `async with` block rejects all waiting proposals.

    Args:
        transport: the network; its peer id must be the identity's.
        run: the run. Its id also determines the random priorities of the pairs.
        partners: number of partners per round, at least 1; the same for all peers of the run. A peer takes fewer if its
            uplink is too slow.
        num_optional: see `UplinkCapacity`.
        num_slices: the number of slices that are exchanged one after another (averaging/rule/replica.py).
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
        config: MatchmakingConfig = DEFAULT_CONFIG.matchmaking,
    ) -> None:
        assert transport.peer_id == identity.peer_id
        self.transport = transport
        self.identity = identity
        self._config = config
        # There are more attempts than partners, because some attempts find none. Every other attempt prefers similar speeds.
        # With an odd number of attempts, half of the rounds begin with such an attempt.
        self._main, self._mixed = (
            PartnerPool(
                transport=transport,
                identity=identity,
                terms=Terms(run=run, attempts_per_round=2 * partners - 1, num_slices=num_slices, protocol=protocol),
                capacity=UplinkCapacity(
                    max_partners=partners, num_optional=num_optional, num_slices=num_slices, config=config.uplink
                ),
                config=config,
            )
            for protocol in (PROTOCOL, MIXED_PROTOCOL)
        )
        self._is_uplink_free = asyncio.Event()
        """Not set while the main pool has its head start."""
        self._sent: deque[tuple[float, int]] = deque(maxlen=4)
        """The loop time and all bytes sent so far, after each of the last rounds."""
        self.payload_s = 0.0
        """See `TrainerRecord`. It is 0 without a trusted candidate, so that public peers cannot move the pace."""
        self.is_uplink_too_slow = False
        """Whether the exchanges have timed out in many rounds in a row."""

    async def __aenter__(self) -> Self:
        for pool in (self._main, self._mixed):
            self.transport.handle(pool.terms.protocol, pool.proposals.serve)
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        self.close()

    def close(self) -> None:
        """Reject all proposals, now and later."""
        self._main.proposals.close()
        self._mixed.proposals.close()

    def decline(self, round: int) -> None:
        """Reject the proposals for this round, because this peer has no update for it."""
        for pool in (self._main, self._mixed):
            pool.proposals.skip_to((round + 1) * pool.terms.attempts_per_round)

    async def exchange(
        self,
        update: Update,
        *,
        candidates: Iterable[PeerId],
        limits: ExchangeLimits,
        speeds: Mapping[PeerId, float] | None = None,
        members: Mapping[PeerId, Member] | None = None,
        one_way: Mapping[PeerId, OneWay] | None = None,
        on_update: Callable[[RemoteUpdate], None] = lambda update: None,
    ) -> list[ExchangeResult]:
        """Exchange weights with some of the candidates. This may be called for the next round before it has returned.

        If this is cancelled, all streams are closed, and for the partners the exchanges are lost.

        Args:
            update: our update. Its payload must not change until this returns.
            speeds: tokens per second of this peer and of the candidates, as far as they are known.
            members: the membership of this peer and of all candidates; None if all are trusted alike.
            one_way: those candidates that belong to the mixed pool.
            on_update: called with each partner's update as soon as its exchange is committed.

        Returns:
            One result per partner, including lost ones, and one for each candidate that has timed out. If
            there is neither, the result of the search. Nothing if this peer sits out the round.
        """
        me = self.transport.peer_id
        speeds = speeds or {}
        gaps = {peer: speed_gap(speeds.get(me, 0.0), speeds.get(peer, 0.0)) for peer in candidates if peer != me}
        work = PoolRound(
            update=update, limits=limits, gaps=gaps, members=members or {}, num_partners=0, on_update=on_update
        )
        main, mixed = self._divide(work, one_way or {})
        if mixed.gaps:
            results = await self._main_first(main, mixed)
        else:
            await self._mixed.exchange(mixed)  # rejects the proposals that it holds
            results = await self._main.exchange(main)
        self.is_uplink_too_slow = (self._main if main.gaps or not mixed.gaps else self._mixed).capacity.is_too_slow
        measured_s = self._main.capacity.payload_s if any(map(main.is_trusted, main.gaps)) else 0.0
        measured_s = min(measured_s, update.payload.nbytes / max(self._sustained_bytes_per_s(), 1e-9))
        self.payload_s = measured_s and max(measured_s, update.payload.nbytes / max(limits.bytes_per_s, 1e-9))
        return [result for result in results if result.partner is not None] or results[:1]

    def _sustained_bytes_per_s(self) -> float:
        """The uplink is at least this fast. Otherwise a peer that serves snapshots would seem slow, and lengthen all rounds."""
        self._sent.append((asyncio.get_running_loop().time(), self.transport.traffic.sent_bytes))
        rates = [(b[1] - a[1]) / (b[0] - a[0]) for a, b in itertools.pairwise(self._sent) if b[0] > a[0]]
        return statistics.median_low(rates) if len(rates) > 1 else 0.0

    def _divide(self, work: PoolRound, one_way: Mapping[PeerId, OneWay]) -> tuple[PoolRound, PoolRound]:
        """The candidates and places of the main pool, and those of the mixed pool."""
        mutual = {peer: gap for peer, gap in work.gaps.items() if peer not in one_way}
        others = {peer: gap for peer, gap in work.gaps.items() if peer in one_way}
        for pool in (self._main, self._mixed):
            pool.capacity.begin_round(round_s=work.limits.round_s, pace=work.limits.pace)
        allowed = work.limits.bytes_per_s * work.limits.round_s / work.update.payload.nbytes
        num_main, num_mixed = (
            pool.capacity.num_partners(work.update.round, allowed_payloads=allowed, is_sending=pool.is_sending)
            for pool in (self._main, self._mixed)
        )
        if mutual:
            num_taken = min(num_main, len(mutual))
            has_room = num_taken > 0 and num_taken + 1 <= min(self._main.capacity.best, allowed)
            num_mixed = min(num_mixed, max(num_main - num_taken, int(has_room)))
        # Givers serve their main pool first, so they answer late and pause their payloads.
        givers = {peer for peer in others if one_way[peer] == "giver"}
        max_pause_s = self._config.head_start_fraction * work.limits.round_s if givers else 0.0
        # An unverified partner that stalls must not make this peer miss the next round of the main pool.
        early_s = min(work.limits.lead_s, work.limits.round_s / 2) if mutual else 0.0
        mixed = replace(
            work, limits=replace(work.limits, transfer_deadline_s=work.limits.transfer_deadline_s - early_s)
        )
        return (
            replace(work, gaps=mutual, num_partners=num_main),
            replace(mixed, gaps=others, num_partners=num_mixed if others else 0, max_pause_s=max_pause_s, late=givers),
        )

    async def _main_first(self, main: PoolRound, mixed: PoolRound) -> list[ExchangeResult]:
        """Payloads of earlier rounds that are still on their way in the mixed pool wait too."""
        search_s = main.limits.search_deadline_s - asyncio.get_running_loop().time()
        head_start_s = self._config.head_start_fraction * search_s
        async with asyncio.TaskGroup() as tasks:
            self._is_uplink_free.clear()
            try:
                first = tasks.create_task(self._main.exchange(main))
                await asyncio.wait((first,), timeout=head_start_s)
            finally:
                self._is_uplink_free.set()
            results = await self._mixed.exchange(replace(mixed, may_send=self._is_uplink_free))
        return [*first.result(), *results]
