"""Whole exchanges between honest peers on the simulated network: one or more partners, different rounds, and faults."""

import asyncio
import itertools
from collections import Counter
from collections.abc import Coroutine
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from averaging.averager import Averager
from averaging.config import DEFAULT_CONFIG
from averaging.exchange import PROTOCOL, Exchange, Propose
from averaging.transfer import ExchangeResult
from protocol.errors import StreamClosedError
from protocol.identity import Identity, PeerId
from protocol.libp2p.transport import Libp2pTransport
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork
from protocol.simulated.streams import MemoryStream
from protocol.wire.messages import read_message, write_message
from protocol.wire.transport import Stream
from tests.averaging.matchmaking.matchings import greedy_matching
from tests.averaging.replicas import mean_weights, new_replica, train
from tests.averaging.swarm import RUN, Actor, identities, limits, make_update, open_swarm
from tests.protocol.nodes import transport_in
from tests.protocol.samples import Log, offenders, stall, virtual
from tests.protocol.uplinks import SharedUplinks

NUM_BYTES = 8 << 20


def outcomes(results: list[list[ExchangeResult]]) -> Counter[str]:
    return Counter(result.outcome for of in results for result in of)


async def both(*exchanges: Coroutine[Any, Any, ExchangeResult]) -> list[list[ExchangeResult]]:
    return [[result] for result in await asyncio.gather(*exchanges)]


class TestPairs:
    @pytest.mark.parametrize("num_peers", [1, 2, 3, 8, 33])
    @pytest.mark.parametrize("latency_s", [0.0, 0.02])
    @virtual
    async def test_peers_are_paired_by_priority_and_an_odd_peer_stays_alone(
        self, num_peers: int, latency_s: float, caplog: Log
    ) -> None:
        async with open_swarm(num_peers, latency_s=latency_s) as swarm:
            results = await swarm.all_meet()
            expected = greedy_matching(swarm.ids, 5, RUN.encode())
            assert [of[0].partner for of in results] == [expected.get(peer) for peer in swarm.ids]
            assert len(swarm.pairs(results)) == num_peers // 2
            assert outcomes(results)["alone"] == num_peers % 2
            assert not offenders(caplog)

    @virtual
    async def test_a_faster_peer_waits_for_a_slower_one(self) -> None:
        async with open_swarm(2) as swarm:
            results = await both(swarm.exchange(0), swarm.exchange(1, at_s=30.0))
            assert len(swarm.pairs(results)) == 1
            assert results[0][0].seconds == pytest.approx(30.0, abs=0.5)
            assert results[1][0].seconds == pytest.approx(0.0, abs=0.5)

    @pytest.mark.parametrize("ahead", [0, 1])
    @pytest.mark.parametrize(("lag", "is_paired"), [(1, True), (2, False)])
    @virtual
    async def test_partners_may_be_one_round_apart_but_not_two(self, ahead: int, lag: int, is_paired: bool) -> None:
        async with open_swarm(2) as swarm:
            rounds = {ahead: 5 + lag, 1 - ahead: 5}
            results = await both(*(swarm.exchange(number, round=rounds[number]) for number in (0, 1)))
            assert len(swarm.pairs(results, rounds=rounds)) == is_paired
            assert outcomes(results) == ({"averaged": 2} if is_paired else {"alone": 1, "timeout": 1})

    @virtual
    async def test_a_peer_that_has_finished_its_round_rejects_proposals_for_it(self) -> None:
        async with open_swarm(3) as swarm:
            async with asyncio.TaskGroup() as group:
                for number in (0, 1):
                    group.create_task(
                        swarm.averagers[number].exchange(
                            make_update(swarm.ids[number]), candidates=swarm.ids[:2], limits=limits(60.0)
                        )
                    )
            late = await swarm.exchange(2)
            assert late.outcome == "alone"
            assert late.seconds < 1.0
            results = await both(swarm.exchange(0, round=6, at_s=30.0), swarm.exchange(2, round=6))
            assert outcomes(results) == {"averaged": 2}

    @virtual
    async def test_a_peer_that_never_starts_an_exchange_does_not_keep_the_others_from_pairing(self) -> None:
        async with open_swarm(9) as swarm:
            for round in range(5, 9):
                results = await asyncio.gather(*(swarm.meet(number, round=round) for number in range(8)))
                assert len(swarm.pairs(results, rounds=dict.fromkeys(range(8), round))) == 4


class TestSeveralPartners:
    @pytest.mark.parametrize("num_peers", [3, 4, 5, 8])
    @virtual
    async def test_with_all_peers_as_partners_every_pair_averages_in_every_round(self, num_peers: int) -> None:
        """Also if the peers begin up to eight seconds apart."""
        async with open_swarm(num_peers, partners=16) as swarm:
            for round in range(3):
                starts_s = [number * round * 4.0 / num_peers for number in range(num_peers)]
                meetings = (swarm.meet(number, round=round, at_s=at_s) for number, at_s in enumerate(starts_s))
                results = await asyncio.gather(*meetings)
                expected = {frozenset(pair) for pair in itertools.combinations(range(num_peers), 2)}
                assert swarm.pairs(results, rounds=dict.fromkeys(range(num_peers), round)) == expected

    @pytest.mark.parametrize("num_peers", [4, 5, 7])
    @virtual
    async def test_with_two_partners_per_round_nearly_all_peers_find_both(self, num_peers: int) -> None:
        num_met = 0
        async with open_swarm(num_peers, partners=2) as swarm:
            for round in range(6):
                results = await swarm.all_meet(round=round)
                num_met += 2 * len(swarm.pairs(results, rounds=dict.fromkeys(range(num_peers), round)))
                assert max(len(of) for of in results) == 2
        assert num_met >= 0.9 * 2 * num_peers * 6

    @pytest.mark.parametrize("partners", [2, 3, 4])
    @virtual
    async def test_in_a_swarm_of_three_no_peer_is_left_out(self, partners: int) -> None:
        async with open_swarm(3, partners=partners) as swarm:
            for round in range(12):
                starts_s = [(number + round) % 3 * round for number in range(3)]
                meetings = (swarm.meet(number, round=round, at_s=at_s) for number, at_s in enumerate(starts_s))
                assert len(swarm.pairs(await asyncio.gather(*meetings), rounds=dict.fromkeys(range(3), round))) == 3

    @pytest.mark.slow
    @pytest.mark.parametrize(("partners", "least"), [(1, 5), (2, 10), (4, 10)])
    @virtual
    async def test_two_fast_peers_among_many_slow_ones_meet_regularly(self, partners: int, least: int) -> None:
        num_met = 0
        async with open_swarm(18, partners=partners) as swarm:
            swarm.speeds = dict.fromkeys(swarm.ids, 100.0) | dict.fromkeys(swarm.ids[:2], 800.0)
            for round in range(10):
                pairs = swarm.pairs(await swarm.all_meet(round=round), rounds=dict.fromkeys(range(18), round))
                num_met += frozenset({0, 1}) in pairs
        assert num_met >= least

    @pytest.mark.slow_after(4)
    @pytest.mark.parametrize("num_slices", [1, 2, 3, 4])
    @pytest.mark.parametrize(("partners", "payloads_per_round"), [(1, 9.0), (2, 1.5), (2, 0.7), (4, 0.3)])
    @virtual
    async def test_every_slice_mixes_between_fast_and_slow_peers(
        self, num_slices: int, partners: int, payloads_per_round: float
    ) -> None:
        """Each peer has room for one partner. With less than one payload per round, it sits out rounds."""
        unmixed = set(range(num_slices))
        async with open_swarm(4, partners=partners, num_slices=num_slices) as swarm:
            swarm.speeds = dict(zip(swarm.ids, (800.0, 800.0, 100.0, 100.0), strict=True))
            swarm.bytes_per_s = payloads_per_round * swarm.num_bytes / 60.0
            for round in range(50 * num_slices):
                pairs = swarm.pairs(await swarm.all_meet(round=round), rounds=dict.fromkeys(range(4), round))
                if any(min(pair) < 2 <= max(pair) for pair in pairs):
                    unmixed.discard(round % num_slices)
                if not unmixed:
                    break
        assert not unmixed

    @virtual
    async def test_two_fast_peers_average_each_slice_in_every_other_period(self) -> None:
        num_met = [0, 0]
        async with open_swarm(10, num_slices=2) as swarm:
            swarm.speeds = dict.fromkeys(swarm.ids, 100.0) | dict.fromkeys(swarm.ids[:2], 800.0)
            for round in range(16):
                pairs = swarm.pairs(await swarm.all_meet(round=round), rounds=dict.fromkeys(range(10), round))
                num_met[round % 2] += frozenset({0, 1}) in pairs
        assert min(num_met) >= 4

    @virtual
    async def test_a_late_peer_delays_peers_that_have_a_partner_by_at_most_half_of_the_time(self) -> None:
        async with open_swarm(3, partners=4) as swarm:
            results = await asyncio.gather(*(swarm.meet(number) for number in (0, 1)))
            assert len(swarm.pairs(results)) == 1
            assert asyncio.get_running_loop().time() == pytest.approx(30.0, abs=0.5)

    @virtual
    async def test_an_unreachable_peer_is_tried_once_per_round(self, monkeypatch: pytest.MonkeyPatch) -> None:
        async with open_swarm(4, partners=16, num_silent=1) as swarm:
            swarm.network.crash(swarm.ids[3])
            tried, open_stream = Counter[PeerId](), swarm.transports[0].open

            async def count(peer: PeerId, protocol: str) -> Stream:
                tried[peer] += 1
                return await open_stream(peer, protocol)

            monkeypatch.setattr(swarm.transports[0], "open", count)
            assert len(swarm.pairs(await swarm.all_meet())) == 3
            assert tried[swarm.ids[3]] == 1

    @pytest.mark.parametrize("is_frozen", [True, False])
    @virtual
    async def test_a_frozen_or_slow_peer_does_not_keep_the_others_from_averaging(self, is_frozen: bool) -> None:
        network = MemoryNetwork(link=LinkSpec(latency_s=0.01))
        async with open_swarm(5, network=network, partners=16, num_silent=is_frozen, num_bytes=200_000) as swarm:
            if is_frozen:
                swarm.transports[4].handle(PROTOCOL, stall)
            else:
                slow, fast = LinkSpec(latency_s=0.01, bytes_per_s=4_000.0), LinkSpec(latency_s=0.01)
                network.link = lambda a, b: slow if swarm.ids[4] in (a, b) else fast
            pairs = swarm.pairs(await swarm.all_meet())
            assert pairs >= {frozenset(pair) for pair in itertools.combinations(range(4), 2)}


class TestSlowUplinks:
    """Peer 0 has a slow uplink. A round has 60 s, and a payload 1 MB."""

    @staticmethod
    def network(payload_s: float, *, others_s: float = 0.5) -> SharedUplinks:
        """A network in which peer 0 needs `payload_s` to send one payload, and the other peers `others_s`."""
        slow = identities(1)[0].peer_id
        return SharedUplinks(lambda peer: 1e6 / (payload_s if peer == slow else others_s), latency_s=0.01)

    @pytest.mark.slow
    @pytest.mark.parametrize(
        ("payload_s", "num_optional", "expected"), [(3.0, 2, 4), (8.0, 0, 4), (8.0, 2, 2), (18.0, 0, 2), (40.0, 2, 1)]
    )
    @virtual
    async def test_a_peer_takes_as_many_partners_as_fit_and_delays_no_other_exchange(
        self, payload_s: float, num_optional: int, expected: int
    ) -> None:
        async with open_swarm(
            9, network=self.network(payload_s), partners=4, num_optional=num_optional, num_bytes=10**6
        ) as swarm:
            await swarm.all_meet(round=1)  # measures the uplinks
            most = 0
            for round in range(2, 6):
                results = await swarm.all_meet(round=round)
                assert outcomes(results).keys() == {"averaged"}
                most = max(most, len(results[0]))
                others = [result for of in results[1:] for result in of if result.partner != swarm.ids[0]]
                assert len(others) >= 8 * 4 - expected - 4
                assert max(result.seconds for result in others) < 3.0
            assert most == expected

    @pytest.mark.slow
    @pytest.mark.parametrize(
        ("others_s", "rounds"), [(0.5, 2), (12.0, DEFAULT_CONFIG.matchmaking.uplink.probe_interval_rounds + 3)]
    )
    @virtual
    async def test_a_peer_takes_more_partners_again_when_its_uplink_has_recovered(
        self, others_s: float, rounds: int
    ) -> None:
        """Also if its partners' uplinks are so busy that a single exchange cannot show the recovery."""
        network = self.network(100.0, others_s=others_s)
        async with open_swarm(7, network=network, partners=3, num_bytes=10**6) as swarm:
            assert "averaged" not in outcomes((await swarm.all_meet(round=1))[:1])
            network.bytes_per_s = lambda peer: 1e6 / others_s
            counts = [len((await swarm.all_meet(round=round))[0]) for round in range(2, 2 + rounds)]
            assert counts[0] == 1
            assert max(counts) > 1


class TestSlices:
    @virtual
    async def test_peers_in_neighbouring_rounds_do_not_mix_their_slices_and_the_faster_one_waits(self) -> None:
        async with open_swarm(2, num_slices=3) as swarm:
            ahead = asyncio.create_task(swarm.meet(0, round=6))
            assert outcomes([await swarm.meet(1, round=5)]) == {"alone": 1}
            results = [await swarm.meet(1, round=6, at_s=5.0), await ahead][::-1]
            assert len(swarm.pairs(results, rounds={0: 6, 1: 6})) == 1

    @pytest.mark.slow
    @pytest.mark.parametrize(
        ("payload_s", "num_slices"),
        [
            (70.0, 6),
            (150.0, 5),
            pytest.param(70.0, 4, marks=pytest.mark.very_slow),
            pytest.param(70.0, 5, marks=pytest.mark.very_slow),
            pytest.param(150.0, 4, marks=pytest.mark.very_slow),
            pytest.param(150.0, 6, marks=pytest.mark.very_slow),
        ],
    )
    @virtual
    async def test_a_peer_that_needs_several_rounds_for_a_payload_averages_every_slice_and_stops_no_other_peer(
        self, num_slices: int, payload_s: float, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(
            "protocol.wire.messages.MIN_BYTES_PER_S", 10.0
        )  # as the payload is much smaller than a real one
        slow, num_rounds = identities(1)[0].peer_id, 8 * num_slices
        network = SharedUplinks(lambda peer: 1e5 / (payload_s if peer == slow else 1.0), latency_s=0.01)
        # Among more peers, the others may by chance fill all their places without the slow one.
        async with open_swarm(3, network=network, partners=2, num_slices=num_slices, num_bytes=10**5) as swarm:
            meetings = (swarm.all_meet(round=round, at_s=60.0 * round, num_rounds=4) for round in range(num_rounds))
            rounds = await asyncio.gather(*meetings)
        own = {round: outcomes(results[:1]) for round, results in enumerate(rounds) if results[0] and round >= 8}
        assert all(counts == {"averaged": 1} for counts in own.values())
        assert {round % num_slices for round in own} == set(range(num_slices))
        assert len(own) <= num_rounds / 2
        assert all(of for results in rounds[8:] for of in results[1:]), "no other peer sits out a round"


@virtual
async def test_a_slow_peer_encodes_its_weights_so_that_a_fast_one_can_read_them_at_their_first_meeting() -> None:
    fast, slow = new_replica(), new_replica()
    train(fast, 1, scale=1e-2)
    train(slow, 2, scale=1e-4)
    updates = [slice_.pack(round=0, tokens=100) for slice_ in (fast, slow)]
    async with open_swarm(2) as swarm:
        pairs = zip(swarm.averagers, updates, strict=True)
        results = await asyncio.gather(
            *(averager.exchange(update, candidates=swarm.ids, limits=limits(60.0)) for averager, update in pairs)
        )
    distance = (fast.theta - slow.theta).norm()
    mean = mean_weights([fast, slow])
    for replica, (result,) in zip((fast, slow), results, strict=True):
        assert result.remote is not None
        assert replica.average([result.remote]).unreadable_fraction == 0.0
    assert (fast.theta - slow.theta).norm() < 0.7 * distance
    assert (mean_weights([fast, slow]) - mean).abs().max() < 1e-8, "the coarser rounding must not change the mean"


class TestNetworkFaults:
    @virtual
    async def test_a_candidate_that_never_starts_its_exchange_costs_the_time_until_the_deadline(self) -> None:
        async with open_swarm(2) as swarm:
            result = await swarm.exchange(0, deadline_s=7.0)
            assert result.outcome == "timeout"
            assert result.seconds == pytest.approx(7.0)
            assert (await swarm.exchange(1)).outcome == "alone"
            assert (await swarm.exchange(0, round=6, deadline_s=-1.0)).seconds == pytest.approx(0.0)

    @pytest.mark.parametrize(("bytes_per_s", "outcome"), [(100_000.0, "timeout"), (400_000.0, "averaged")])
    @virtual
    async def test_a_transfer_that_outlasts_the_deadline_ends_in_a_timeout(
        self, bytes_per_s: float, outcome: str
    ) -> None:
        network = MemoryNetwork(link=LinkSpec(latency_s=0.05, bytes_per_s=bytes_per_s))
        async with open_swarm(2, network=network, num_bytes=4 << 20) as swarm:
            results = await swarm.all_meet(deadline_s=20.0)
            swarm.pairs(results)
            assert outcomes(results) == {outcome: 2}
            # Both payloads are sent at the same time.
            assert results[0][0].seconds == pytest.approx(min(20.0, (4 << 20) / bytes_per_s), rel=0.1)

    @virtual
    async def test_both_halves_of_a_split_network_keep_averaging_and_mix_again_afterwards(self) -> None:
        async with open_swarm(8) as swarm:
            swarm.network.partition(set(swarm.ids[:4]), set(swarm.ids[4:]))
            pairs = swarm.pairs(await swarm.all_meet(deadline_s=120.0))
            assert len(pairs) == 4
            assert all(max(pair) < 4 or min(pair) >= 4 for pair in pairs)
            swarm.network.heal()
            crossing = 0
            for round in range(6, 12):
                pairs = swarm.pairs(await swarm.all_meet(round=round), rounds=dict.fromkeys(range(8), round))
                assert len(pairs) == 4
                crossing += sum(min(pair) < 4 <= max(pair) for pair in pairs)
            assert crossing >= 6

    @pytest.mark.parametrize("spared_writes", range(4))
    @virtual
    async def test_if_one_peer_has_averaged_its_partner_has_averaged_too_or_lost_the_last_ack(
        self, spared_writes: int, caplog: Log
    ) -> None:
        link = LinkSpec(latency_s=0.01, stream_loss=0.5, spared_writes=spared_writes)
        network = MemoryNetwork(link=link)
        async with open_swarm(8, network=network) as swarm:
            results = [of[0] for of in await swarm.all_meet(deadline_s=30.0)]
            for number, result in enumerate(results):
                if result.partner is not None and result.outcome == "averaged":
                    other = results[swarm.ids.index(result.partner)]
                    assert other.partner == swarm.ids[number]
                    assert other.outcome in ("averaged", "lost")
            assert not offenders(caplog)

    @virtual
    async def test_a_committed_exchange_counts_even_if_the_deadline_passes_while_its_stream_closes(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Otherwise only the partner would average."""
        close = MemoryStream.close

        async def close_slowly(stream: MemoryStream) -> None:
            await asyncio.sleep(10.0)
            await close(stream)

        async with open_swarm(2) as swarm:
            monkeypatch.setattr(MemoryStream, "close", close_slowly)
            results = await swarm.all_meet(deadline_s=5.0)
            monkeypatch.undo()
            assert len(swarm.pairs(results)) == 1


class TestCancellation:
    @virtual
    async def test_the_partner_is_free_at_once_and_both_can_average_in_the_next_round(self) -> None:
        network = MemoryNetwork(link=LinkSpec(latency_s=0.02, bytes_per_s=1000.0))
        async with open_swarm(2, network=network) as swarm:
            async with asyncio.TaskGroup() as group:
                other = group.create_task(swarm.exchange(0))
                ours = group.create_task(swarm.exchange(1))
                await asyncio.sleep(1.0)
                ours.cancel()
            assert ours.cancelled()
            assert other.result().outcome == "lost"
            assert other.result().seconds < 6.0  # data sent before the cancellation still arrives
            assert len(swarm.pairs(await swarm.all_meet(round=6), rounds={0: 6, 1: 6})) == 1

    @pytest.mark.parametrize("is_read_first", [True, False])
    @virtual
    async def test_an_acceptance_that_arrives_together_with_the_cancellation_leaves_no_stream_open(
        self, is_read_first: bool
    ) -> None:
        async with open_swarm(2, num_silent=1) as swarm:
            loop, actor = asyncio.get_running_loop(), Actor(swarm)
            proposed: asyncio.Future[tuple[Stream, Exchange]] = loop.create_future()

            async def hold_proposal(stream: Stream) -> None:
                exchange = actor.exchange_with(stream.peer)
                exchange.receive_propose(await read_message(stream, Propose))
                proposed.set_result((stream, exchange))
                await asyncio.Event().wait()

            actor.transport.handle(PROTOCOL, hold_proposal)
            exchanging = asyncio.create_task(swarm.exchange(0))
            stream, exchange = await proposed
            await write_message(stream, exchange.accept(actor.contribution))
            if is_read_first:
                await asyncio.sleep(0.01)
                exchanging.cancel()
            else:
                loop.call_later(0.01, exchanging.cancel)
            with pytest.raises(asyncio.CancelledError):
                await exchanging
            with pytest.raises(StreamClosedError):
                await stream.read_exactly(100_000)


# ---- over the real network on loopback, with a payload of many chunks ----


@pytest.mark.slow
@pytest.mark.net
async def test_of_three_peers_two_average_and_one_is_alone(tmp_path: Path, caplog: Log) -> None:
    async with AsyncExitStack() as stack:
        transports: list[Libp2pTransport] = []
        averagers: list[Averager] = []
        for number in range(3):
            home = tmp_path / f"peer{number}"
            home.mkdir()
            known = await transports[0].addresses() if transports else []
            transport = await stack.enter_async_context(transport_in(home, initial_peers=known))
            identity = Identity.load(home / "key")
            averager = Averager(transport=transport, identity=identity, run=RUN)
            transports.append(transport)
            averagers.append(await stack.enter_async_context(averager))
        for transport in transports:
            await transport.addresses()  # returns when its daemon accepts streams of the exchange protocol
        ids = [transport.peer_id for transport in transports]
        async with asyncio.TaskGroup() as group:
            tasks = [
                group.create_task(
                    averager.exchange(make_update(peer, num_bytes=NUM_BYTES), candidates=ids, limits=limits(600.0))
                )
                for peer, averager in zip(ids, averagers, strict=True)
            ]
        results = [task.result()[0] for task in tasks]
        assert Counter(result.outcome for result in results) == Counter(averaged=2, alone=1)
        for result in results:
            if result.remote is not None:
                assert result.remote.payload == make_update(result.remote.peer, num_bytes=NUM_BYTES).payload
        assert not offenders(caplog)
        assert not any(transport.incoming.num_bugs for transport in transports)
