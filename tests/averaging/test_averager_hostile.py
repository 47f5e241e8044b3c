"""One honest peer, with partners that crash, stall or send forged messages at every stage."""

import asyncio

import pytest

from averaging.exchange import Ack, Answer, Offer, Propose
from protocol.deadlines import REPLY_S
from tests.averaging.swarm import Actor, against, make_update, open_swarm
from tests.protocol.samples import Log, offenders, virtual

STAGES = ["before", "paired", "offered", "half", "sent", "acked"]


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
            assert ended_s < 1.0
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
            elif (stage, role) in (("before", "proposer"), ("paired", "proposer")):
                assert result.remote is None
                assert result.seconds < REPLY_S + 1.0
            else:
                assert (result.outcome, result.partner) == ("timeout", swarm.ids[1])
                max_s = {"paired": 2 * REPLY_S + 1.0, "sent": REPLY_S + 1.0}  # tried twice; the Ack
                assert result.seconds <= max_s.get(stage, 40.01)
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
            "offer attempt",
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
    @pytest.mark.expects_warning("broke the protocol /llm-node/exchange")
    @virtual
    async def test_a_partner_that_forges_a_message_is_refused_and_logged(
        self, role: str, lie: str, caplog: Log
    ) -> None:
        old_offers: list[Offer] = []

        def forge(message: object) -> object:
            match lie, message:
                case "answer", Answer():
                    return message.model_copy(update={"attempt": 2**40})
                case "answer", Propose():
                    return message.model_copy(update={"attempt": 2**40, "expected_attempt": 2**40})
                case "offer attempt", Offer():
                    return message.model_copy(update={"attempt": message.attempt + 1})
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
            if (role, lie) != ("proposer", "answer"):  # a proposal from a distant attempt breaks no rule
                assert actor.identity.peer_id in offenders(caplog)
