"""One honest peer, with partners that crash, stall or send forged messages at every stage, and with unknown peers."""

import asyncio
from contextlib import suppress

import pytest

from averaging.averager import MAX_HELD, OFFER_TIMEOUT_S, ExchangeResult, Proposal, Proposals
from averaging.exchange import PROTOCOL, Ack, Answer, Offer, Propose, Terms
from protocol.errors import StreamClosedError, TransportError
from protocol.identity import PeerId, RunId
from protocol.simulated.network import MemoryTransport
from protocol.wire import read_message, write_message
from tests.averaging.swarm import RUN, Actor, Averagers, identities, make_update, open_swarm
from tests.protocol.samples import Log, offenders, stall, virtual

STAGES = ["before", "paired", "offered", "half", "sent", "acked"]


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


@pytest.mark.parametrize("role", ["proposer", "candidate"])
class TestPartners:
    @pytest.mark.parametrize("stage", STAGES)
    @virtual
    async def test_the_crash_of_a_partner_is_noticed_at_once(self, role: str, stage: str, caplog: Log) -> None:
        async with open_swarm(2, num_silent=1) as swarm:
            result, ended_s = await against(swarm, Actor(swarm, stage=stage, crashes=True), role)
            expected = {"before": "alone", "paired": "alone", "acked": "averaged"}.get(stage, "lost")
            assert result.outcome == expected
            assert (result.remote is not None) == (expected == "averaged")
            assert ended_s < 2.0
            assert not offenders(caplog)

    @pytest.mark.parametrize("stage", STAGES)
    @virtual
    async def test_a_partner_that_stalls_costs_at_most_the_time_until_the_deadline(
        self, role: str, stage: str, caplog: Log
    ) -> None:
        async with open_swarm(2, num_silent=1) as swarm:
            result, _ = await against(swarm, Actor(swarm, stage=stage), role, deadline_s=40.0)
            if stage == "acked":
                assert result.outcome == "averaged"
            elif stage == "paired" or (stage, role) == ("before", "proposer"):
                assert result.outcome == "alone"
                assert result.seconds < 2 * OFFER_TIMEOUT_S + 1.0  # the partner is tried twice
            else:
                assert result.outcome == "timeout"
                assert result.seconds <= 40.01
            assert not offenders(caplog)

    @pytest.mark.parametrize("crashes", [True, False])
    @pytest.mark.parametrize("stage", ["before", "paired"])
    @virtual
    async def test_a_partner_that_fails_before_the_offers_is_replaced(
        self, role: str, stage: str, crashes: bool
    ) -> None:
        async with open_swarm(3, num_silent=1) as swarm:
            async with asyncio.TaskGroup() as group:
                other = group.create_task(swarm.meet(1, at_s=0.5))
                result, _ = await against(swarm, Actor(swarm, stage=stage, crashes=crashes), role)
            assert swarm.pairs([[result], other.result()]) == {frozenset({0, 1})}
            assert result.seconds < 40.0

    @pytest.mark.parametrize(
        "lie",
        [
            "answer",
            "offer turn",
            "offer signature",
            "offer replay",
            "offer bytes",
            "payload",
            "ack hash",
            "ack signature",
            "huge frame",
            "nested",
        ],
    )
    @virtual
    async def test_a_partner_that_forges_a_message_is_refused_and_logged(
        self, role: str, lie: str, caplog: Log
    ) -> None:
        old_offers: list[Offer] = []

        def forge(message: object) -> object:
            match lie, message:
                case "answer", Answer():
                    return message.model_copy(update={"turn": 2**40})
                case "answer", Propose():
                    return message.model_copy(update={"turn": 2**40, "expected_turn": 2**40})
                case "offer turn", Offer():
                    return message.model_copy(update={"turn": message.turn + 1})
                case "offer signature", Offer():
                    return message.model_copy(update={"signature": bytes(64)})
                case "offer replay", Offer():
                    old_offers.append(message)
                    return old_offers[0]
                case "offer bytes", Offer():
                    return message.model_copy(update={"num_bytes": 2**62})
                case "payload", bytes():
                    return message[:-1] + bytes([message[-1] ^ 1])
                case "ack hash", Ack():
                    return message.model_copy(update={"offer_hash": bytes(32)})
                case "ack signature", Ack():
                    return message.model_copy(update={"signature": bytes(64)})
                case "huge frame", Offer():
                    return b"\xff\xff\xff\xff" + bytes(100)
                case "nested", Offer():
                    return (3000).to_bytes(4) + b"\x91" * 3000
            return message

        async with open_swarm(2, num_silent=1) as swarm:
            actor, round = Actor(swarm, forge=forge), 5
            if lie == "offer replay":
                first, _ = await against(swarm, actor, role)
                assert first.outcome == "averaged"
                actor.update, round = make_update(actor.identity.peer_id, round=6), 6
            result, ended_s = await against(swarm, actor, role, round=round)
            assert result.outcome in ("alone", "lost")
            assert result.remote is None
            assert ended_s < 5.0
            if (role, lie) != ("proposer", "answer"):  # a proposal from a distant turn breaks no rule
                assert actor.identity.peer_id in offenders(caplog)


async def ask_from(transport: MemoryTransport, to: PeerId, *, run: RunId = RUN, turn: int = 5) -> Answer:
    async with await transport.open(to, PROTOCOL) as stream:
        await write_message(stream, Propose(run=run, turn=turn, expected_turn=turn, speed_gap=0, nonce=bytes(16)))
        return await read_message(stream, Answer)


async def ask(swarm: Averagers, number: int, *, run: RunId = RUN, turn: int = 5) -> Answer:
    """The answer of peer 0 to a proposal from a peer without an averager."""
    return await ask_from(swarm.transports[number], swarm.ids[0], run=run, turn=turn)


class TestProposals:
    @virtual
    async def test_a_proposal_that_cannot_be_accepted_is_rejected_with_the_reason(self, caplog: Log) -> None:
        async with open_swarm(3, num_silent=2) as swarm:
            assert (await ask(swarm, 1, run=RunId("00" * 32))).reason == "wrong-run"
            swarm.transports[1].handle(PROTOCOL, stall)
            async with asyncio.TaskGroup() as group:
                update = make_update(swarm.ids[0])
                group.create_task(swarm.averagers[0].exchange(update, candidates=swarm.ids[:2], deadline_s=5.0))
                await asyncio.sleep(0.5)
                assert (await ask(swarm, 2)).reason == "unknown"
            assert (await ask(swarm, 1)).reason == "passed"
            assert (await ask(swarm, 1, turn=9)).reason == "too-far"
            assert (await ask(swarm, 1, turn=7)).reason == "other-turn"
            assert not offenders(caplog)

    @virtual
    async def test_a_peer_that_leaves_rejects_all_proposals(self) -> None:
        async with open_swarm(2, num_silent=1) as swarm:
            async with asyncio.TaskGroup() as group:
                held = group.create_task(ask(swarm, 1))
                await asyncio.sleep(1.0)
                await swarm.averagers[0].__aexit__(None, None, None)
            assert held.result().reason == (await ask(swarm, 1)).reason == "busy"

    @virtual
    async def test_malformed_bytes_instead_of_a_proposal_are_a_violation(self, caplog: Log) -> None:
        async with open_swarm(2, num_silent=1) as swarm:
            noises = [b"\xff" * 64, (5).to_bytes(4) + b"\x81\xa1k\xc3\x00", (1).to_bytes(4) + b"\xc1"]
            for noise in noises:
                async with await swarm.transports[1].open(swarm.ids[0], PROTOCOL) as stream:
                    await stream.write(noise)
                    with pytest.raises(StreamClosedError):
                        await stream.read_exactly(1)
            assert offenders(caplog) == [swarm.ids[1]] * len(noises)

    @virtual
    async def test_a_stream_without_a_proposal_is_closed_after_ten_seconds(self) -> None:
        async with open_swarm(2, num_silent=1) as swarm:
            async with await swarm.transports[1].open(swarm.ids[0], PROTOCOL) as stream:
                with pytest.raises(StreamClosedError):
                    await stream.read_exactly(1)
            assert asyncio.get_running_loop().time() == pytest.approx(10.0, abs=0.5)

    @virtual
    async def test_an_offer_before_our_answer_is_a_violation(self, caplog: Log) -> None:
        async with open_swarm(2, num_silent=1) as swarm:
            actor = Actor(swarm)
            exchange = actor.exchange_with(swarm.ids[0])
            async with await actor.transport.open(swarm.ids[0], PROTOCOL) as stream:
                await write_message(stream, exchange.propose(actor.contribution, 5))
                exchange.receive_answer(Answer(accepted=True, reason=None, turn=5, nonce=bytes(16)))
                await write_message(stream, exchange.offer())
                with pytest.raises(StreamClosedError):
                    await stream.read_exactly(1)
            assert offenders(caplog) == [swarm.ids[1]]

    @virtual
    async def test_a_withdrawn_proposal_can_no_longer_be_accepted(self) -> None:
        """A search never holds a proposal that has ended, not even for one iteration of the event loop."""

        class Watcher:
            def __init__(self) -> None:
                self.held: set[Proposal] = set()

            def arrived(self, proposal: Proposal) -> None:
                self.held.add(proposal)

            def departed(self, proposal: Proposal) -> None:
                self.held.remove(proposal)

        async with open_swarm(2, latency_s=0.0, num_silent=2) as swarm:
            terms, watcher = Terms(run=RUN, payload_bytes=8, max_lag=1), Watcher()
            proposals = Proposals(terms=terms, identity=swarm.identities[0])
            proposals.attach(watcher, candidates=swarm.ids)  # type: ignore[arg-type]  # stands in for a search
            swarm.transports[0].handle(PROTOCOL, proposals.serve)
            async with await swarm.transports[1].open(swarm.ids[0], PROTOCOL) as stream:
                await write_message(stream, Propose(run=RUN, turn=5, expected_turn=5, speed_gap=0, nonce=bytes(16)))
                await asyncio.sleep(1.0)
                assert len(watcher.held) == 1
            for _ in range(20):
                assert all(proposal.is_waiting for proposal in watcher.held)
                await asyncio.sleep(0)
            assert not watcher.held

    @virtual
    async def test_a_new_proposal_replaces_the_older_one_of_the_same_peer(self) -> None:
        async def closed(swarm: Averagers) -> bool:
            with suppress(StreamClosedError):
                await ask(swarm, 1)
                return False
            return True

        async with open_swarm(2, num_silent=1) as swarm:
            async with asyncio.TaskGroup() as group:
                older = group.create_task(closed(swarm))
                await asyncio.sleep(0.5)
                result, _ = await against(swarm, Actor(swarm), "proposer")
            assert older.result()
            assert result.outcome == "averaged"

    @virtual
    async def test_held_proposals_are_limited_and_one_of_an_unknown_peer_makes_room_for_a_candidate(self) -> None:
        async with open_swarm(2, latency_s=0.0, num_silent=1) as swarm:
            earlier = await swarm.exchange(0, round=4, deadline_s=5.0)  # peer 1 is a candidate from now on
            assert earlier.outcome == "alone"
            answers: list[Answer] = []

            async def call(peer: PeerId) -> None:
                async with MemoryTransport(swarm.network, peer) as transport:
                    answers.append(await ask_from(transport, swarm.ids[0]))

            async with asyncio.TaskGroup() as group:
                strangers = [identity.peer_id for identity in identities(MAX_HELD + 5)[2:]]
                calls = [group.create_task(call(peer)) for peer in strangers]
                await asyncio.sleep(1.0)
                assert [answer.reason for answer in answers] == ["busy"] * 3
                known = group.create_task(ask(swarm, 1))
                await asyncio.sleep(1.0)
                assert [answer.reason for answer in answers] == ["busy"] * 4
                assert not known.done()
                for task in [*calls, known]:
                    task.cancel()
