"""Incoming proposals, also from unknown and malicious peers."""

import asyncio
from contextlib import suppress

import pytest

from averaging.exchange import PROTOCOL, Answer, Propose, Terms
from averaging.matchmaking.proposals import MAX_HELD, Proposal, Proposals
from protocol.errors import StreamClosedError
from protocol.identity import PeerId, RunId
from protocol.simulated.network import MemoryTransport
from protocol.wire.messages import read_message, write_message
from tests.averaging.swarm import RUN, Actor, Averagers, against, identities, limits, make_update, open_swarm
from tests.protocol.samples import Log, offenders, stall, virtual


async def ask_from(transport: MemoryTransport, to: PeerId, *, run: RunId = RUN, attempt: int = 5) -> Answer:
    async with await transport.open(to, PROTOCOL) as stream:
        await write_message(
            stream, Propose(run=run, attempt=attempt, expected_attempt=attempt, speed_gap=0, nonce=bytes(16))
        )
        return await read_message(stream, Answer)


async def ask(swarm: Averagers, number: int, *, run: RunId = RUN, attempt: int = 5) -> Answer:
    """The answer of peer 0 to a proposal from a peer without an averager."""
    return await ask_from(swarm.transports[number], swarm.ids[0], run=run, attempt=attempt)


class TestProposals:
    @virtual
    async def test_a_proposal_that_cannot_be_accepted_is_rejected_with_the_reason(self, caplog: Log) -> None:
        async with open_swarm(3, num_silent=2) as swarm:
            assert (await ask(swarm, 1, run=RunId("00" * 32))).reason == "wrong-run"
            swarm.transports[1].handle(PROTOCOL, stall)
            async with asyncio.TaskGroup() as group:
                update = make_update(swarm.ids[0])
                group.create_task(swarm.averagers[0].exchange(update, candidates=swarm.ids[:2], limits=limits(5.0)))
                await asyncio.sleep(0.5)
                assert (await ask(swarm, 2)).reason == "unknown"
                assert (await ask(swarm, 1, attempt=1)).reason == "too-far"
            assert (await ask(swarm, 1)).reason == "passed"
            assert (await ask(swarm, 1, attempt=7)).reason == "other-attempt"
            assert not offenders(caplog)

    @virtual
    async def test_a_proposal_for_a_later_round_is_held_until_that_round(self) -> None:
        async with open_swarm(2, num_silent=1) as swarm:
            swarm.averagers[0].decline(5)
            async with asyncio.TaskGroup() as group:
                held = group.create_task(ask(swarm, 1, attempt=9))
                await asyncio.sleep(1.0)
                swarm.averagers[0].decline(9)
            assert held.result().reason == "passed"

    @virtual
    async def test_a_peer_that_leaves_rejects_all_proposals(self) -> None:
        async with open_swarm(2, num_silent=1) as swarm:
            async with asyncio.TaskGroup() as group:
                held = group.create_task(ask(swarm, 1))
                await asyncio.sleep(1.0)
                await swarm.averagers[0].__aexit__(None, None, None)
            assert held.result().reason == (await ask(swarm, 1)).reason == "busy"

    @pytest.mark.expects_warning("broke the protocol /llm-node/exchange")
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

    @pytest.mark.expects_warning("broke the protocol /llm-node/exchange")
    @virtual
    async def test_an_offer_before_our_answer_is_a_violation(self, caplog: Log) -> None:
        async with open_swarm(2, num_silent=1) as swarm:
            actor = Actor(swarm)
            exchange = actor.exchange_with(swarm.ids[0])
            async with await actor.transport.open(swarm.ids[0], PROTOCOL) as stream:
                await write_message(stream, exchange.propose(actor.contribution, 5))
                exchange.receive_answer(Answer(accepted=True, reason=None, attempt=5, nonce=bytes(16)))
                await write_message(stream, exchange.offer())
                with pytest.raises(StreamClosedError):
                    await stream.read_exactly(1)
            assert offenders(caplog) == [swarm.ids[1]]

    @virtual
    async def test_a_withdrawn_proposal_can_no_longer_be_accepted(self) -> None:
        """A search never holds a proposal that has ended, not even for one iteration of the event loop."""

        class Listener:
            def __init__(self) -> None:
                self.held: set[Proposal] = set()

            def arrived(self, proposal: Proposal) -> None:
                self.held.add(proposal)

            def departed(self, proposal: Proposal) -> None:
                self.held.remove(proposal)

        async with open_swarm(2, latency_s=0.0, num_silent=2) as swarm:
            terms, listener = Terms(run=RUN, attempts_per_round=1), Listener()
            proposals = Proposals(terms=terms, identity=swarm.identities[0])
            proposals.attach(listener, attempt=5, candidates=swarm.ids)  # stands in for a search
            swarm.transports[0].handle(PROTOCOL, proposals.serve)
            async with await swarm.transports[1].open(swarm.ids[0], PROTOCOL) as stream:
                await write_message(
                    stream, Propose(run=RUN, attempt=5, expected_attempt=5, speed_gap=0, nonce=bytes(16))
                )
                await asyncio.sleep(1.0)
                assert len(listener.held) == 1
            for _ in range(20):
                assert all(proposal.is_waiting for proposal in listener.held)
                await asyncio.sleep(0)
            assert not listener.held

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
