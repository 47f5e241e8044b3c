"""Incoming proposals: other peers ask to exchange weights with this peer, and wait for its answer."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Protocol

from averaging.exchange import (
    Answer,
    Exchange,
    Offer,
    Propose,
    RejectReason,
    Terms,
)
from protocol.deadlines import REPLY_S
from protocol.errors import LlmNodeError, ProtocolError, StreamClosedError, TransportError
from protocol.identity import Identity, PeerId
from protocol.wire.messages import read_message, write_message
from protocol.wire.transport import Stream, log_violation, time_limit

MAX_HELD = 64
"""Once this many proposals are held, only candidates can add more. Each peer can have one."""


class Proposal:
    """An incoming proposal and its stream.

    A proposal ends when we reject it, when we call `finish` after the exchange, or when the proposer closes the stream.
    To notice the last case at once, we always wait for the next message, which is the Offer.
    """

    def __init__(self, *, stream: Stream, message: Propose, exchange: Exchange) -> None:
        self.peer = stream.peer
        self.stream = stream
        self.attempt = message.attempt
        self.expected_attempt = message.expected_attempt
        self.speed_gap = message.speed_gap
        self.exchange = exchange
        self.is_accepted = False
        """Whether the search has accepted the proposal. If so, the search must call `finish` later."""
        loop = asyncio.get_running_loop()
        self.end: asyncio.Future[Answer | None] = loop.create_future()
        """Done when the proposal has ended. Its result is the rejection to send, or None if it was not rejected."""
        self._offer: asyncio.Future[Offer | LlmNodeError] = loop.create_future()

    @property
    def is_waiting(self) -> bool:
        """Whether the proposal can still be accepted or rejected."""
        return not self.is_accepted and not self.end.done()

    def reject(self, reason: RejectReason, attempt: int) -> None:
        """Send a rejection in the background. `attempt` is the earliest attempt in which we can accept a proposal."""
        if not self.end.done():
            self.end.set_result(self.exchange.reject(reason, attempt))

    def finish(self) -> None:
        """Close the stream. A second call does nothing."""
        self.exchange.lose()
        if not self.end.done():
            self.end.set_result(None)

    async def read_offer(self) -> Offer:
        """Wait for the proposer's Offer. Call this after accepting the proposal.

        Raises:
            ProtocolError: the proposer sent something else.
            StreamClosedError: the stream was closed.
        """
        result = await asyncio.shield(self._offer)
        if isinstance(result, LlmNodeError):
            raise result
        return result

    def set_offer(self, result: Offer | LlmNodeError) -> None:
        """Store the Offer, or the error that occurred while waiting for it."""
        if not self._offer.done():
            self._offer.set_result(result)


class ProposalListener(Protocol):
    """The search that decides about proposals (averaging/matchmaking/search.py)."""

    def arrived(self, proposal: Proposal) -> None: ...

    def departed(self, proposal: Proposal) -> None: ...


class Proposals:
    """Reads and checks incoming proposals, and holds them until they are answered.

    Each incoming stream carries one `Proposal`. While this peer searches for a partner, the search decides about the
    proposals. Between two searches, this class holds the proposals for our next attempt. Those for a later round are
    held until we can pair with them. So faster peers wait for slower ones, also when no clock paces the final rounds.

    Any peer may open a stream, but it can only make us read one small message and keep the stream open. If MAX_HELD
    proposals are held, further ones are held only if they come from candidates of the last search. Each of these
    replaces a proposal from a peer that was not a candidate, if there is one.
    """

    def __init__(self, *, terms: Terms, identity: Identity) -> None:
        self._terms = terms
        self._identity = identity
        self._held: dict[PeerId, Proposal] = {}
        self._search: ProposalListener | None = None
        self._attempt: int | None = None
        """The attempt of the present search, or else of the next one; None before the first one."""
        self._candidates: frozenset[PeerId] = frozenset()
        """The candidates of the last search."""
        self._is_closed = False

    # ---- called by the search

    def attach(self, search: ProposalListener, *, attempt: int, candidates: Iterable[PeerId]) -> None:
        """Start a search: pass the waiting proposals to `search`, and from now on each new one."""
        assert self._search is None, "another search is still running"
        self._search = search
        self._attempt = attempt
        self._candidates = frozenset(candidates)
        for proposal in self._waiting():
            self._pass_on(proposal)

    def detach(self, *, next_attempt: int) -> None:
        """End the search. The next one will be for `next_attempt` or a later attempt."""
        self._search = None
        self._attempt = next_attempt
        for proposal in self._waiting():
            self._pass_on(proposal)

    def skip_to(self, attempt: int) -> None:
        """Reject the proposals for earlier attempts, unless a search is running."""
        if self._search is None:
            self.detach(next_attempt=attempt)

    def close(self) -> None:
        """Reject all proposals, now and later."""
        self._is_closed = True
        for proposal in self._waiting():
            proposal.reject("busy", self._attempt or 0)

    # ---- called by the network

    async def serve(self, stream: Stream) -> None:
        """Handler of one incoming stream (see protocol.wire.transport.Handler)."""
        proposal = await self._read_proposal(stream)
        async with asyncio.TaskGroup() as tasks:
            reading = tasks.create_task(self._read_offer(proposal))
            try:
                self._admit(proposal)
                answer = await proposal.end
            finally:
                self._forget(proposal)
                reading.cancel()
                proposal.set_offer(StreamClosedError("the transport has shut down"))
            if answer is not None:
                with suppress(TransportError, TimeoutError):
                    async with asyncio.timeout(REPLY_S):
                        await write_message(stream, answer)

    async def _read_proposal(self, stream: Stream) -> Proposal:
        async with time_limit(REPLY_S, "no proposal arrived on a new stream"):
            message = await read_message(stream, Propose)
        exchange = Exchange(terms=self._terms, identity=self._identity, partner=stream.peer)
        exchange.receive_propose(message)
        proposal = Proposal(stream=stream, message=message, exchange=exchange)
        if message.run != self._terms.run:
            proposal.reject("wrong-run", 0)
        return proposal

    async def _read_offer(self, proposal: Proposal) -> None:
        result: Offer | LlmNodeError
        try:
            result = await read_message(proposal.stream, Offer)
            if not proposal.is_accepted:
                result = ProtocolError("offer before the proposal was accepted", peer=proposal.peer)
        except LlmNodeError as error:
            result = error
        proposal.set_offer(result)
        if proposal.is_accepted:
            return  # the search handles the result, even if it is an error
        if isinstance(result, LlmNodeError):
            log_violation(result, proposal.peer, self._terms.protocol)
        self._forget(proposal)  # now and not in `serve`, so that the search cannot accept it in the meantime
        proposal.finish()

    # ---- held proposals

    def _admit(self, proposal: Proposal) -> None:
        """Hold a new proposal, if there is room. It replaces an older proposal of the same peer."""
        if not proposal.is_waiting:
            return  # already rejected, because it is for another run
        older = self._held.get(proposal.peer)
        is_possible = not older.is_accepted if older is not None else self._make_room(proposal)
        if self._is_closed or not is_possible:
            proposal.reject("busy", proposal.attempt)
            return
        if older is not None:
            self._forget(older)
            older.finish()
        self._held[proposal.peer] = proposal
        self._pass_on(proposal)

    def _make_room(self, proposal: Proposal) -> bool:
        if len(self._held) < MAX_HELD:
            return True
        if proposal.peer not in self._candidates:
            return False
        replaced = next((waiting for waiting in self._waiting() if waiting.peer not in self._candidates), None)
        if replaced is not None:
            self._forget(replaced)
            replaced.reject("busy", replaced.attempt)
        return True

    def _pass_on(self, proposal: Proposal) -> None:
        """Hold a proposal that is early. The search decides about any other; between two searches, it is rejected."""
        if (attempt := self._attempt) is None:
            return
        if proposal.attempt > attempt and not self._terms.can_pair(proposal.attempt, attempt):
            return
        if self._search is not None:
            self._search.arrived(proposal)
        elif proposal.attempt < attempt:
            proposal.reject("passed", attempt)
        elif proposal.expected_attempt != attempt:
            proposal.reject("other-attempt", attempt)

    def _waiting(self) -> list[Proposal]:
        return [proposal for proposal in self._held.values() if proposal.is_waiting]

    def _forget(self, proposal: Proposal) -> None:
        if self._held.get(proposal.peer) is proposal:
            del self._held[proposal.peer]
            if self._search is not None:
                self._search.departed(proposal)
