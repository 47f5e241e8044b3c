"""Averagers on the simulated network, and a scripted partner that crashes, stalls or sends forged messages."""

import asyncio
import hashlib
import math
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from typing import Any

from averaging.averager import Averager, OneWay
from averaging.exchange import PROTOCOL, Ack, Answer, Contribution, Exchange, Offer, Propose, Terms, payload_hash
from averaging.partner_pool import ExchangeLimits
from averaging.rule.slice import Update
from averaging.transfer import ExchangeResult
from protocol.errors import StreamClosedError, TransportError
from protocol.identity import Identity, PeerId, RunId
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.messages import read_bulk, read_message, write_bulk, write_message
from protocol.wire.slots import Member
from protocol.wire.transport import Stream

RUN = RunId("5a" * 32)
PAYLOAD_BYTES = 4000
ROUND = 5


def identities(num_peers: int) -> list[Identity]:
    """Keys that are equal in every test run."""
    return [Identity.generate(hashlib.sha256(b"peer %d" % number).digest()) for number in range(num_peers)]


def make_update(peer: PeerId, *, round: int = ROUND, num_bytes: int = PAYLOAD_BYTES) -> Update:
    """An update whose every byte depends on the peer and the round."""
    payload = hashlib.shake_128(f"{peer} {round}".encode()).digest(num_bytes)
    return Update(round=round, tokens=1000 + round, payload=memoryview(payload))


def limits(seconds: float, *, num_rounds: int = 1) -> ExchangeLimits:
    """Limits for a round of this length that begins now, whose transfers may last `num_rounds`."""
    now_s = asyncio.get_running_loop().time()
    return ExchangeLimits(
        search_deadline_s=now_s + seconds, transfer_deadline_s=now_s + num_rounds * seconds, round_s=abs(seconds)
    )


class Averagers:
    """Averagers, followed by peers that have only a transport. Peers are numbered from 0."""

    def __init__(self, network: MemoryNetwork, num_peers: int, num_bytes: int) -> None:
        self.network, self.num_bytes = network, num_bytes
        self.identities = identities(num_peers)
        self.ids = [identity.peer_id for identity in self.identities]
        self.transports: list[MemoryTransport] = []
        self.averagers: list[Averager] = []
        self.speeds: dict[PeerId, float] = {}
        self.members: dict[PeerId, Member] = {}
        self.bytes_per_s = math.inf

    async def meet(
        self, number: int, *, round: int = ROUND, deadline_s: float = 60.0, at_s: float = 0.0, num_rounds: int = 1
    ) -> list[ExchangeResult]:
        """Run one peer's exchanges of a round, with all peers as candidates.

        Args:
            number: the peer.
            deadline_s: how long the exchanges may take.
            at_s: how long to wait before they begin.
            num_rounds: transfers may take this many times as long.
        """
        await asyncio.sleep(at_s)
        update = make_update(self.ids[number], round=round, num_bytes=self.num_bytes)
        return await self.averagers[number].exchange(
            update,
            candidates=self.ids,
            limits=replace(limits(deadline_s, num_rounds=num_rounds), bytes_per_s=self.bytes_per_s),
            speeds=self.speeds,
            members=self.members,
            one_way=self._one_way(self.ids[number]),
        )

    def _one_way(self, own: PeerId) -> dict[PeerId, OneWay]:
        """Public peers use each other's updates, but trusted peers have not verified them."""
        return {
            peer: "giver" if member.is_trusted else "taker"
            for peer, member in self.members.items()
            if member.is_trusted != self.members[own].is_trusted
        }

    async def exchange(self, number: int, **options: Any) -> ExchangeResult:
        """Like `meet`, if there is one partner per round."""
        *missed, result = await self.meet(number, **options)
        assert all(exchange.outcome == "timeout" for exchange in missed)
        return result

    async def all_meet(self, **options: Any) -> list[list[ExchangeResult]]:
        """Run `meet` for all peers at once."""
        return await asyncio.gather(*(self.meet(number, **options) for number in range(len(self.averagers))))

    def pairs(
        self, results: list[list[ExchangeResult]], *, rounds: dict[int, int] | None = None
    ) -> set[frozenset[int]]:
        """The pairs that have averaged. Checks that both peers of a pair agree on it and hold each other's payload.

        Args:
            results: the results of each peer.
            rounds: the rounds of peers that are not in ROUND.
        """
        met = {
            (number, self.ids.index(exchange.remote.peer))
            for number, of in enumerate(results)
            for exchange in of
            if exchange.remote
        }
        for number, of in enumerate(results):
            for result in of:
                assert (result.remote is not None) == (result.outcome == "averaged")
                if result.remote is None:
                    continue
                partner = self.ids.index(result.remote.peer)
                sent = make_update(
                    result.remote.peer, round=(rounds or {}).get(partner, ROUND), num_bytes=self.num_bytes
                )
                assert result.partner == result.remote.peer
                assert (result.remote.round, result.remote.tokens) == (sent.round, sent.tokens)
                assert result.remote.payload == sent.payload
                assert (partner, number) in met
        return {frozenset(pair) for pair in met}


@asynccontextmanager
async def open_swarm(
    num_peers: int,
    *,
    latency_s: float = 0.01,
    network: MemoryNetwork | None = None,
    num_bytes: int = PAYLOAD_BYTES,
    partners: int = 1,
    num_optional: int = 0,
    num_silent: int = 0,
    num_slices: int = 1,
) -> AsyncIterator[Averagers]:
    """Running averagers; the last `num_silent` peers have only a transport."""
    swarm = Averagers(network or MemoryNetwork(link=LinkSpec(latency_s=latency_s)), num_peers, num_bytes)
    async with AsyncExitStack() as stack:
        for number, identity in enumerate(swarm.identities):
            transport = await stack.enter_async_context(MemoryTransport(swarm.network, identity.peer_id))
            swarm.transports.append(transport)
            if number < num_peers - num_silent:
                averager = Averager(
                    transport=transport,
                    identity=identity,
                    run=RUN,
                    num_slices=num_slices,
                    partners=partners,
                    num_optional=num_optional,
                )
                swarm.averagers.append(await stack.enter_async_context(averager))
        yield swarm
        assert not any(transport.incoming.num_bugs for transport in swarm.transports)


class Actor:
    """A scripted peer that follows the protocol up to a stage.

    Args:
        swarm: its network; the actor is the first peer without an averager.
        stage: the actor stops after this message of its own: before (the first), paired, offered, half (of the
            payload), sent, acked; empty to go on to the end.
        crashes: whether it then crashes, so that its streams are reset. Otherwise it stays silent.
        forge: changes an outgoing message or payload.
    """

    def __init__(
        self,
        swarm: Averagers,
        *,
        stage: str = "",
        crashes: bool = False,
        forge: Callable[[object], object] = lambda message: message,
    ) -> None:
        number = len(swarm.averagers)
        self.transport, self.identity = swarm.transports[number], swarm.identities[number]
        self.update = make_update(self.identity.peer_id)
        self._network, self._stage, self._crashes, self._forge = swarm.network, stage, crashes, forge

    @property
    def contribution(self) -> Contribution:
        digest = payload_hash(self.update.payload).digest()
        return Contribution(
            attempt=self.update.round, tokens=self.update.tokens, num_bytes=PAYLOAD_BYTES, digest=digest
        )

    def exchange_with(self, partner: PeerId) -> Exchange:
        terms = Terms(run=RUN, attempts_per_round=1)
        return Exchange(terms=terms, identity=self.identity, partner=partner)

    async def propose(self, to: PeerId) -> None:
        """Act as the proposer."""
        exchange = self.exchange_with(to)
        async with await self.transport.open(to, PROTOCOL) as stream:
            await self._reach("before")
            await self._say(stream, exchange.propose(self.contribution, self.update.round))
            if exchange.receive_answer(await read_message(stream, Answer)):
                await self._swap(stream, exchange)

    async def serve(self, stream: Stream) -> None:
        """Act as the peer that receives the proposal."""
        exchange = self.exchange_with(stream.peer)
        exchange.receive_propose(await read_message(stream, Propose))
        await self._reach("before")
        await self._say(stream, exchange.accept(self.contribution))
        await self._swap(stream, exchange)

    async def _swap(self, stream: Stream, exchange: Exchange) -> None:
        await self._reach("paired")
        await self._say(stream, exchange.offer())
        await self._reach("offered")
        exchange.receive_offer(await read_message(stream, Offer))
        payload = self._forge(bytes(self.update.payload))
        assert isinstance(payload, bytes)
        await write_bulk(stream, payload[: PAYLOAD_BYTES // 2])
        await self._reach("half")
        await write_bulk(stream, payload[PAYLOAD_BYTES // 2 :])
        await self._reach("sent")
        exchange.receive_payload(payload_hash(await read_bulk(stream, PAYLOAD_BYTES)).digest())
        await self._say(stream, exchange.ack())
        await self._reach("acked")
        exchange.receive_ack(await read_message(stream, Ack))

    async def _say(self, stream: Stream, message: object) -> None:
        forged = self._forge(message)
        if isinstance(forged, bytes):
            await stream.write(forged)
        else:
            await write_message(stream, forged)  # type: ignore[arg-type]

    async def _reach(self, stage: str) -> None:
        if stage != self._stage:
            return
        await asyncio.sleep(0.05)  # until the data written so far is delivered
        if self._crashes:
            self._network.crash(self.identity.peer_id)
            raise StreamClosedError("crashed")
        await asyncio.Event().wait()


async def against(
    swarm: Averagers, actor: Actor, role: str, *, round: int = 5, deadline_s: float = 60.0
) -> tuple[ExchangeResult, float]:
    """Let the honest peer 0 exchange with the actor. Returns its result, and the time when it ended."""
    if role == "candidate":
        actor.transport.handle(PROTOCOL, actor.serve)
        return await swarm.exchange(0, round=round, deadline_s=deadline_s), asyncio.get_running_loop().time()

    async def play() -> None:
        with suppress(TransportError):
            await actor.propose(swarm.ids[0])

    async with asyncio.TaskGroup() as group:
        playing = group.create_task(play())
        await asyncio.sleep(0.5)
        result = await swarm.exchange(0, round=round, deadline_s=deadline_s)
        ended_s = asyncio.get_running_loop().time()
        playing.cancel()
    return result, ended_s
