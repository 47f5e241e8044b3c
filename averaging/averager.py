"""Exchanging weights with partners: finds partners among the candidates, and returns their updates.

A round is divided into *turns*, in each of which a peer can find one partner. In each turn, all peers that still need a
partner form pairs (averaging/pairing.py), and each pair starts to exchange its weights (averaging/exchange.py). The next
turn begins at once, while the weights are still on their way. So a partner with a slow link delays no other transfer.
The results of a round are returned together, so slow peers limit their number of partners (averaging/link_capacity.py).

If a partner crashes, stalls or breaks the protocol, no exception is raised: the result says how the exchange ended. If
this happens before both Offers have arrived, the search for a partner continues. If it happens later, this peer has one
partner fewer in this round.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal, Self

from averaging.exchange import (
    PROTOCOL,
    Ack,
    Answer,
    Contribution,
    Exchange,
    Offer,
    Propose,
    RejectReason,
    Terms,
    payload_hash,
)
from averaging.link_capacity import LinkCapacity
from averaging.pairing import Accept, Action, CallPeer, Matcher, Reject, StayAlone, Withdraw, speed_gap
from averaging.replica import RemoteUpdate, Update
from protocol.errors import DeadlineError, LlmNodeError, ProtocolError, StreamClosedError, TransportError
from protocol.identity import Identity, PeerId, RunId
from protocol.transport import Stream, Transport, log_violation
from protocol.wire import bulk_buffer, read_bulk_into, read_message, write_bulk, write_message

OFFER_TIMEOUT_S = 10.0
"""Time from the acceptance of a proposal until both Offers have arrived."""
ANSWER_SHARE = 0.25
"""A candidate that does not answer our proposal within this share of the time to the deadline is tried last."""
SEARCH_SHARE = 0.5
"""A peer that has a partner stops looking for further ones after this share of the time to the deadline."""
_HASH_INLINE_BYTES = 1 << 20
"""Up to this size, hashing takes less time than starting a thread for it."""

Ending = Literal["averaged", "alone", "timeout", "lost"]
"""How an exchange ended.
averaged: both peers have both updates. alone: no partner was free. timeout: the deadline passed, or the partner
stalled. lost: the stream broke, or the partner broke the protocol."""
MAX_HELD = 64
"""Once this many proposals are held, only candidates can add more. Each peer can have one."""
_MESSAGE_TIMEOUT_S = 10.0
"""Time limit for receiving a proposal on a new stream, and for sending a rejection."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeResult:
    """The result of one exchange, or of a search that found no partner.

    Args:
        remote: the partner's update if averaged, else None. Its payload is valid until the next `exchange`.
        seconds: time since the search for this partner began.
    """

    outcome: Ending
    partner: PeerId | None
    remote: RemoteUpdate | None
    seconds: float


class Averager:
    """Serves and starts exchanges. Leaving its `async with` block rejects all waiting proposals.

    Args:
        transport: the network; its peer id must be the identity's.
        run: the run. Its id also determines the random priorities of the pairs.
        partners: number of partners per round, at least 1; the same for all peers of the run. A peer takes fewer if its
            link is too slow.
        num_optional: see `LinkCapacity`.
    """

    def __init__(
        self,
        *,
        transport: Transport,
        identity: Identity,
        run: RunId,
        payload_bytes: int,
        partners: int = 1,
        num_optional: int = 0,
    ) -> None:
        assert transport.peer_id == identity.peer_id
        self.transport, self.identity = transport, identity
        self._turns = 2 * partners - 1
        """Turns per round. There are more turns than partners, because some turns find none. Odd turns prefer partners
        of similar speed. With an odd number of turns, a round's first turn is odd in every other round."""
        self._capacity = LinkCapacity(most=partners, num_optional=num_optional)
        self.terms = Terms(run=run, payload_bytes=payload_bytes, max_lag=self._turns)  # at most one round
        self._proposals = Proposals(terms=self.terms, identity=identity)
        self._buffers: list[memoryview] = []
        """Receive buffers, one per partner of a round. They are reused, because allocating new memory takes long."""

    async def __aenter__(self) -> Self:
        self.transport.handle(PROTOCOL, self._proposals.serve)
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        self._proposals.close()

    async def exchange(
        self,
        update: Update,
        *,
        candidates: Iterable[PeerId],
        deadline_s: float,
        speeds: Mapping[PeerId, float] | None = None,
    ) -> list[ExchangeResult]:
        """Exchange weights with some of the candidates.

        If this is cancelled, all streams are closed, and for the partners the exchanges are lost.

        Args:
            update: our update. Its payload must not change until this returns.
            deadline_s: loop time at which this returns the results so far.
            speeds: tokens per second of this peer and of the candidates, as far as they are known.

        Returns:
            One result per partner, including partners that were lost. If there was none, the result of the search.
        """
        assert update.payload.nbytes == self.terms.payload_bytes
        loop, me, speeds = asyncio.get_running_loop(), self.transport.peer_id, speeds or {}
        gaps = {peer: speed_gap(speeds.get(me, 0.0), speeds.get(peer, 0.0)) for peer in candidates if peer != me}
        started_s = loop.time()
        transfers: list[_Transfer] = []
        ending: Ending = "timeout"
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline_s), asyncio.TaskGroup() as tasks:

                    def start(pairing: _Pairing, search_s: float) -> None:
                        transfers.append(_Transfer(pairing, self._buffer(len(transfers)), search_s=search_s))
                        tasks.create_task(transfers[-1].run(update.payload))

                    await self._find_partners(update, gaps=gaps, deadline_s=deadline_s, on_partner=start)
                    ending = "alone"
        finally:
            for transfer in transfers:  # a task that is cancelled before it starts cannot close its stream
                await transfer.pairing.close()
        if not transfers:
            return [ExchangeResult(outcome=ending, partner=None, remote=None, seconds=loop.time() - started_s)]
        self._capacity.measure(
            [each.ended_s - transfers[0].started_s for each in transfers if each.ending == "averaged"],
            has_timeouts=any(each.ending == "timeout" for each in transfers),
            available_s=deadline_s - started_s,
        )
        return [each.result(turns_per_round=self._turns) for each in transfers]

    def pause(self, *, next_round: int) -> None:
        """Reject all proposals for rounds before `next_round`."""
        self._proposals.detach(next_turn=next_round * self._turns)

    async def _find_partners(
        self,
        update: Update,
        *,
        gaps: Mapping[PeerId, int],
        deadline_s: float,
        on_partner: Callable[[_Pairing, float], None],
    ) -> None:
        """Take the turns of a round, until there are enough partners or no candidate is left.

        Args:
            gaps: the candidates, each with its `speed_gap` to us.
            on_partner: see `_Search.run`.
        """
        loop = asyncio.get_running_loop()
        search_ends_s = loop.time() + SEARCH_SHARE * (deadline_s - loop.time())
        num_missing = self._capacity.num_partners(update.round)
        first = update.round * self._turns
        try:
            digest = await _digest(update.payload)
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as time_limit:
                    for turn in range(first, first + self._turns):
                        contribution = Contribution(turn=turn, tokens=update.tokens, digest=digest)
                        search = _Search(self, contribution, gaps, deadline_s=time_limit.when() or deadline_s)
                        self._proposals.attach(search, candidates=gaps)
                        await search.run(on_partner)
                        self._proposals.detach(next_turn=turn + 1)
                        done = {*search.unreachable, search.partner}
                        gaps = {peer: gap for peer, gap in gaps.items() if peer not in done}
                        if search.partner is not None:
                            num_missing -= 1
                            time_limit.reschedule(search_ends_s)
                        if not num_missing or not gaps or loop.time() >= (time_limit.when() or deadline_s):
                            break
        finally:
            self.pause(next_round=update.round + 1)

    def _buffer(self, number: int) -> memoryview:
        if number == len(self._buffers):
            self._buffers.append(bulk_buffer(self.terms.payload_bytes))
        return self._buffers[number]


@dataclass(frozen=True, slots=True)
class _Pairing:
    """An accepted proposal, ours or the partner's."""

    stream: Stream
    exchange: Exchange
    proposal: Proposal | None = None
    """None if the proposal was ours."""

    async def read_offer(self) -> Offer:
        if self.proposal is not None:
            return await self.proposal.read_offer()
        return await read_message(self.stream, Offer)

    async def close(self) -> None:
        self.exchange.lose()
        if self.proposal is not None:
            self.proposal.finish()
        else:
            await self.stream.close()


class _Transfer:
    """Exchanges the payloads with one partner, after both Offers have arrived.

    Args:
        buffer: receives the partner's payload.
        search_s: how long the search for this partner took.
    """

    def __init__(self, pairing: _Pairing, buffer: memoryview, *, search_s: float) -> None:
        self.pairing = pairing
        self.ending: Ending = "timeout"
        self.started_s = self.ended_s = asyncio.get_running_loop().time()
        self._buffer, self._search_s = buffer, search_s

    async def run(self, payload: memoryview) -> None:
        """Send our payload while receiving the partner's, then exchange Acks. Afterwards the stream is closed."""
        stream, exchange, received = self.pairing.stream, self.pairing.exchange, payload_hash()
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(write_bulk(stream, payload))
                tasks.create_task(read_bulk_into(stream, self._buffer, take_chunk=received.update))
            exchange.receive_payload(received.digest())
            await write_message(stream, exchange.ack())
            exchange.receive_ack(await read_message(stream, Ack))
            self.ending = "averaged"  # before the clean-up, in which the deadline may pass
        except* DeadlineError:
            self.ending = "timeout"
        except* LlmNodeError as group:
            self.ending = "lost"
            for error in group.exceptions:
                log_violation(error, exchange.partner, PROTOCOL)
        finally:
            self.ended_s = asyncio.get_running_loop().time()
            await self.pairing.close()

    def result(self, *, turns_per_round: int) -> ExchangeResult:
        """How the exchange ended. This is also valid if `run` was cancelled."""
        exchange, remote = self.pairing.exchange, None
        if self.ending == "averaged":
            remote = RemoteUpdate(
                peer=exchange.partner,
                round=exchange.partner_turn // turns_per_round,
                tokens=exchange.partner_tokens,
                payload=self._buffer,
            )
        seconds = self._search_s + self.ended_s - self.started_s
        return ExchangeResult(outcome=self.ending, partner=exchange.partner, remote=remote, seconds=seconds)


class _Search:
    """One turn: finds a partner and exchanges Offers with it. `Matcher` decides, and this class sends and receives.

    Args:
        candidates: see `Matcher`.
        deadline_s: loop time at which the caller cancels `run`.
    """

    def __init__(
        self, averager: Averager, contribution: Contribution, candidates: Mapping[PeerId, int], *, deadline_s: float
    ) -> None:
        self.contribution = contribution
        self.unreachable: set[PeerId] = set()
        """Candidates to which no stream could be opened."""
        self._averager = averager
        self._matcher = Matcher(
            me=averager.identity.peer_id,
            turn=contribution.turn,
            candidates=candidates,
            seed=averager.terms.run.encode(),
            max_lag=averager.terms.max_lag,
        )
        self._pairings: asyncio.Queue[_Pairing | None] = asyncio.Queue()
        """Accepted proposals; None if no candidate is left."""
        self._received: dict[PeerId, Proposal] = {}
        self._tasks: asyncio.TaskGroup | None = None
        self._proposing: asyncio.Task[None] | None = None
        self._answer_timer: asyncio.TimerHandle | None = None
        # Random, so that peers that start at the same time do not all time out together and miss each other again.
        share = ANSWER_SHARE * random.Random(f"{averager.identity.peer_id} {contribution.turn}").uniform(0.75, 1.25)
        self._answer_timeout_s = share * (deadline_s - asyncio.get_running_loop().time())

    @property
    def partner(self) -> PeerId | None:
        """See `Matcher.partner`."""
        return self._matcher.partner

    async def run(self, on_partner: Callable[[_Pairing, float], None]) -> None:
        """Find a partner, if one is free.

        Afterwards all our other streams are closed, and all proposals that we held are rejected, also if this was
        cancelled.

        Args:
            on_partner: called with the partner's pairing and the seconds that the search took. The caller must close
                the pairing later.
        """
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        async with asyncio.TaskGroup() as self._tasks:
            self._perform(self._matcher.start())
            try:
                while (pairing := await self._pairings.get()) is not None:
                    is_final = False
                    try:
                        is_final = await self._exchange_offers(pairing)
                    finally:
                        if not is_final:
                            await pairing.close()
                    if is_final:
                        on_partner(pairing, loop.time() - started_s)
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
        self._perform(self._matcher.proposed(proposal.peer, proposal.turn, proposal.expected_turn, proposal.speed_gap))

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
                        self._answer_timeout_s, lambda: self._perform(self._matcher.unanswered())
                    )
                case Withdraw():
                    self._stop_proposing()
                case Accept(peer):
                    proposal = self._received[peer]
                    proposal.is_accepted = True
                    self._pairings.put_nowait(_Pairing(proposal.stream, proposal.exchange, proposal))
                case Reject(peer, reason, turn):
                    self._received[peer].reject(reason, turn)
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
        exchange = Exchange(terms=self._averager.terms, identity=self._averager.identity, partner=peer)
        stream: Stream | None = None
        is_accepted = False
        try:
            stream = await self._averager.transport.open(peer, PROTOCOL)
            self._matcher.sent()
            await write_message(
                stream, exchange.propose(self.contribution, call.expected_turn, speed_gap=call.speed_gap)
            )
            answer = await read_message(stream, Answer)
            is_accepted = exchange.receive_answer(answer)
        except LlmNodeError as error:
            log_violation(error, peer, PROTOCOL)
            if stream is None:
                self.unreachable.add(peer)
            self._forget_proposal()
            self._perform(self._matcher.unreachable())
        else:
            self._forget_proposal()
            if answer.reason is None:
                self._matcher.accepted()
                self._pairings.put_nowait(_Pairing(stream, exchange))
            else:
                self._perform(self._matcher.rejected(answer.reason, answer.turn))
        finally:
            if stream is not None and not is_accepted:
                await stream.close()

    # ---- with a partner

    async def _exchange_offers(self, pairing: _Pairing) -> bool:
        """Exchange Offers. After that the partner is final, and all other proposals are rejected.

        Returns:
            False if this failed; the search then continues.
        """
        stream, exchange = pairing.stream, pairing.exchange
        try:
            async with asyncio.timeout(OFFER_TIMEOUT_S):
                if pairing.proposal is not None:
                    await write_message(stream, exchange.accept(self.contribution))
                await write_message(stream, exchange.offer())
                exchange.receive_offer(await pairing.read_offer())
        except (LlmNodeError, TimeoutError) as error:
            log_violation(error, exchange.partner, PROTOCOL)
            await pairing.close()
            self._perform(self._matcher.failed())
            return False
        crossed = self._received.get(exchange.partner)
        if crossed is not None and crossed is not pairing.proposal:
            crossed.finish()  # both peers have proposed, and the pair uses the other stream
        self._perform(self._matcher.confirmed())
        return True


async def _digest(data: memoryview) -> bytes:
    if data.nbytes <= _HASH_INLINE_BYTES:
        return payload_hash(data).digest()
    return await asyncio.to_thread(lambda: payload_hash(data).digest())


# ---- incoming proposals ----


class Proposal:
    """An incoming proposal and its stream.

    A proposal ends when we reject it, when we call `finish` after the exchange, or when the proposer closes the stream.
    To notice the last case at once, we always wait for the next message, which is the Offer.
    """

    def __init__(self, *, stream: Stream, message: Propose, exchange: Exchange) -> None:
        self.peer = stream.peer
        self.stream = stream
        self.turn = message.turn
        self.expected_turn = message.expected_turn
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

    def reject(self, reason: RejectReason, turn: int) -> None:
        """Send a rejection in the background. `turn` is the earliest turn in which we can accept a proposal."""
        if not self.end.done():
            self.end.set_result(self.exchange.reject(reason, turn))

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


class Proposals:
    """Reads and checks incoming proposals, and holds them until they are answered.

    Each incoming stream carries one `Proposal`. While this peer searches for a partner, the search decides about the
    proposals. Between two searches, this class holds the proposals for our next turn, so that faster peers wait for
    slower ones, and rejects all others.

    Any peer may open a stream, but it can only make us read one small message and keep the stream open. If MAX_HELD
    proposals are held, further ones are held only if they come from candidates of the last search. Each of these
    replaces a proposal from a peer that was not a candidate, if there is one.
    """

    def __init__(self, *, terms: Terms, identity: Identity) -> None:
        self._terms, self._identity = terms, identity
        self._held: dict[PeerId, Proposal] = {}
        self._search: _Search | None = None
        self._next_turn: int | None = None
        """The turn of the next search; None before the first one."""
        self._candidates: frozenset[PeerId] = frozenset()
        """The candidates of the last search."""
        self._is_closed = False

    # ---- called by the search

    def attach(self, search: _Search, *, candidates: Iterable[PeerId]) -> None:
        """Start a search: pass the waiting proposals to `search`, and from now on each new one."""
        assert self._search is None, "another search is still running"
        self._search, self._candidates = search, frozenset(candidates)
        for proposal in self._waiting():
            search.arrived(proposal)

    def detach(self, *, next_turn: int) -> None:
        """End the search. The next one will be for `next_turn` or a later turn."""
        self._search, self._next_turn = None, next_turn
        for proposal in self._waiting():
            self._pass_on(proposal)

    def close(self) -> None:
        """Reject all proposals, now and later."""
        self._is_closed = True
        for proposal in self._waiting():
            proposal.reject("busy", self._next_turn or 0)

    # ---- called by the network

    async def serve(self, stream: Stream) -> None:
        """Handler of one incoming stream (see protocol.transport.Handler)."""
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
                    async with asyncio.timeout(_MESSAGE_TIMEOUT_S):
                        await write_message(stream, answer)

    async def _read_proposal(self, stream: Stream) -> Proposal:
        try:
            async with asyncio.timeout(_MESSAGE_TIMEOUT_S):
                message = await read_message(stream, Propose)
        except TimeoutError:
            raise DeadlineError("no proposal arrived on a new stream") from None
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
            log_violation(result, proposal.peer, PROTOCOL)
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
            proposal.reject("busy", proposal.turn)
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
        replaced = next((each for each in self._waiting() if each.peer not in self._candidates), None)
        if replaced is not None:
            self._forget(replaced)
            replaced.reject("busy", replaced.turn)
        return True

    def _pass_on(self, proposal: Proposal) -> None:
        """Let the search decide about a proposal. Between two searches, reject it unless it is for our next turn."""
        if self._search is not None:
            self._search.arrived(proposal)
        elif self._next_turn is not None:
            lag = proposal.turn - self._next_turn
            if lag < 0:
                proposal.reject("passed", self._next_turn)
            elif lag > self._terms.max_lag:
                proposal.reject("too-far", self._next_turn)
            elif proposal.expected_turn != self._next_turn:
                proposal.reject("other-turn", self._next_turn)

    def _waiting(self) -> list[Proposal]:
        return [proposal for proposal in self._held.values() if proposal.is_waiting]

    def _forget(self, proposal: Proposal) -> None:
        if self._held.get(proposal.peer) is proposal:
            del self._held[proposal.peer]
            if self._search is not None:
                self._search.departed(proposal)
