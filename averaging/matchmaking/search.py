"""The search for one partner, from the first proposal until both Offers have arrived.

The decisions are made in averaging/matchmaking/pairing.py. This module does the input and output for them.
"""

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from averaging.exchange import (
    Answer,
    Contribution,
    Exchange,
    Offer,
    Terms,
)
from averaging.matchmaking.pairing import Accept, Action, CallPeer, Matcher, Reject, StayAlone, Withdraw
from averaging.matchmaking.proposals import Proposal
from protocol.deadlines import REPLY_S
from protocol.errors import LlmNodeError
from protocol.identity import Identity, PeerId
from protocol.wire.messages import read_message, write_message
from protocol.wire.transport import Stream, Transport, log_violation


class Patience:
    """How long each candidate may keep us waiting in one round. All attempts count together, so a candidate gains nothing
    by rejecting each proposal just in time.

    Args:
        search_s: the time until the search must end.
        fraction: each candidate gets about this fraction of that time.
        seed: varies the limit, so that peers that start together do not all time out together and miss each other again.
    """

    def __init__(self, search_s: float, *, fraction: float, seed: str) -> None:
        self._limit_s = fraction * random.Random(seed).uniform(0.75, 1.25) * search_s
        self._waited_s: dict[PeerId, float] = {}

    def left_s(self, peer: PeerId) -> float:
        """How much longer we wait for `peer` before we try other candidates."""
        return max(self._limit_s - self._waited_s.get(peer, 0.0), 0.0)

    @contextlib.contextmanager
    def waiting_for(self, peer: PeerId) -> Iterator[None]:
        """Count the time inside the block."""
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        try:
            yield
        finally:
            self._waited_s[peer] = self._waited_s.get(peer, 0.0) + loop.time() - started_s

    def exhausted(self) -> dict[PeerId, float]:
        """The candidates that have used up their time, each with the seconds that we have waited."""
        min_s = 0.99 * self._limit_s  # a timer may fire a little early
        return {peer: seconds for peer, seconds in self._waited_s.items() if seconds >= min_s > 0.0}


@dataclass(frozen=True, slots=True)
class Pairing:
    """An accepted proposal, ours or the partner's."""

    stream: Stream
    exchange: Exchange
    proposal: Proposal | None = None
    """None if the proposal was ours."""

    async def read_offer(self) -> Offer:
        """Wait for the partner's Offer."""
        if self.proposal is not None:
            return await self.proposal.read_offer()
        return await read_message(self.stream, Offer)

    async def close(self) -> None:
        """Close the stream. An exchange that is not committed yet is lost."""
        self.exchange.lose()
        if self.proposal is not None:
            self.proposal.finish()
        else:
            await self.stream.close()


class PartnerSearch:
    """One attempt: finds a partner and exchanges Offers with it. `Matcher` decides, and this class sends and receives.

    Args:
        candidates, invitations: see `Matcher`.
        payload_for: returns our payload and its digest for a partner that expects this distance.
    """

    def __init__(
        self,
        contribution: Contribution,
        *,
        transport: Transport,
        identity: Identity,
        terms: Terms,
        candidates: Mapping[PeerId, int],
        invitations: Mapping[PeerId, str],
        patience: Patience,
        payload_for: Callable[[float], Awaitable[tuple[memoryview, bytes]]],
    ) -> None:
        self._payload_for = payload_for
        self.contribution = contribution
        self.unavailable: set[PeerId] = set()
        """Candidates to which no stream could be opened, or which are done with this round."""
        self._transport = transport
        self._identity = identity
        self._terms = terms
        self._matcher = Matcher(
            me=identity.peer_id,
            attempt=contribution.attempt,
            candidates=candidates,
            terms=terms,
            invitations=invitations,
        )
        self._pairings: asyncio.Queue[Pairing | None] = asyncio.Queue()
        """Accepted proposals; None if no candidate is left."""
        self._received: dict[PeerId, Proposal] = {}
        self._tasks: asyncio.TaskGroup | None = None
        self._proposing: asyncio.Task[None] | None = None
        self._answer_timer: asyncio.TimerHandle | None = None
        self._patience = patience

    @property
    def partner(self) -> PeerId | None:
        """See `Matcher.partner`."""
        return self._matcher.partner

    async def run(self, on_partner: Callable[[Pairing, memoryview, float], None]) -> None:
        """Find a partner, if one is free.

        Afterwards all our other streams are closed, and all proposals that we held are rejected, also if this was
        cancelled.

        Args:
            on_partner: called with the partner's pairing, the payload for it, and the seconds that the search took. The
                caller must close the pairing later.
        """
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        async with asyncio.TaskGroup() as self._tasks:
            self._perform(self._matcher.start())
            try:
                while (pairing := await self._pairings.get()) is not None:
                    payload = None
                    try:
                        payload = await self._exchange_offers(pairing)
                    finally:
                        if payload is None:
                            await pairing.close()
                    if payload is not None:
                        on_partner(pairing, payload, loop.time() - started_s)
                        return
            finally:
                self._perform(self._matcher.close())
                self._stop_proposing()
                while not self._pairings.empty():
                    if (unused := self._pairings.get_nowait()) is not None:
                        await unused.close()

    # ---- called by `Proposals`

    def arrived(self, proposal: Proposal) -> None:
        """A proposal has arrived. It may be accepted or rejected now or later."""
        self._received[proposal.peer] = proposal
        self._perform(
            self._matcher.proposed(proposal.peer, proposal.attempt, proposal.expected_attempt, proposal.speed_gap)
        )

    def departed(self, proposal: Proposal) -> None:
        """A proposal that had arrived has ended."""
        if self._received.get(proposal.peer) is proposal:
            del self._received[proposal.peer]
            self._perform(self._matcher.withdrawn(proposal.peer))

    # ---- finding a partner

    def _perform(self, actions: Sequence[Action]) -> None:
        for action in actions:
            match action:
                case CallPeer():
                    assert self._tasks is not None
                    self._proposing = self._tasks.create_task(self._propose(action))
                    self._answer_timer = asyncio.get_running_loop().call_later(
                        self._patience.left_s(action.peer), lambda: self._perform(self._matcher.unanswered())
                    )
                case Withdraw():
                    self._stop_proposing()
                case Accept(peer):
                    proposal = self._received[peer]
                    proposal.is_accepted = True
                    self._pairings.put_nowait(Pairing(proposal.stream, proposal.exchange, proposal))
                case Reject(peer, reason, attempt):
                    self._received[peer].reject(reason, attempt)
                case StayAlone():
                    self._pairings.put_nowait(None)

    def _stop_proposing(self) -> None:
        if self._proposing is not None:
            self._proposing.cancel()
        self._forget_proposal()

    def _forget_proposal(self) -> None:
        if self._answer_timer is not None:
            self._answer_timer.cancel()
        self._proposing = self._answer_timer = None

    async def _propose(self, call: CallPeer) -> None:
        """Send a proposal, and pass the answer to the matcher. The stream stays open only if the peer accepts."""
        peer = call.peer
        exchange = Exchange(terms=self._terms, identity=self._identity, partner=peer)
        stream: Stream | None = None
        is_accepted = False
        try:
            with self._patience.waiting_for(peer):
                stream = await self._transport.open(peer, self._terms.protocol)
                self._matcher.sent()
                await write_message(
                    stream, exchange.propose(self.contribution, call.expected_attempt, speed_gap=call.speed_gap)
                )
                answer = await read_message(stream, Answer)
            is_accepted = exchange.receive_answer(answer)
        except LlmNodeError as error:
            log_violation(error, peer, self._terms.protocol)
            if stream is None:
                self.unavailable.add(peer)
            self._forget_proposal()
            self._perform(self._matcher.unreachable())
        else:
            self._forget_proposal()
            if answer.reason is None:
                self._matcher.accepted()
                self._pairings.put_nowait(Pairing(stream, exchange))
            else:
                is_ahead = self._terms.round_of(answer.attempt) > self._terms.round_of(self.contribution.attempt)
                if answer.reason == "passed" and is_ahead:
                    self.unavailable.add(peer)
                self._perform(self._matcher.rejected(answer.reason, answer.attempt))
        finally:
            if stream is not None and not is_accepted:
                await stream.close()

    # ---- with a partner

    async def _exchange_offers(self, pairing: Pairing) -> memoryview | None:
        """Exchange Offers. After that the partner is final, and all other proposals are rejected.

        Returns:
            The payload that we have offered. None if this failed; the search then continues.
        """
        stream = pairing.stream
        exchange = pairing.exchange
        try:
            async with asyncio.timeout(REPLY_S):
                if pairing.proposal is not None:
                    await write_message(stream, exchange.accept(self.contribution))
                payload, digest = await self._payload_for(exchange.partner_distance)
                await write_message(stream, exchange.offer(digest))
                with self._patience.waiting_for(exchange.partner):
                    exchange.receive_offer(await pairing.read_offer())
        except (LlmNodeError, TimeoutError) as error:
            log_violation(error, exchange.partner, self._terms.protocol)
            await pairing.close()
            self._perform(self._matcher.failed())
            return None
        crossed = self._received.get(exchange.partner)
        if crossed is not None and crossed is not pairing.proposal:
            crossed.finish()  # both peers have proposed, and the pair uses the other stream
        self._perform(self._matcher.confirmed())
        return payload
