"""The averaging rule: with weights sent exactly, where results must equal the theory, and in the 4-bit format."""

import functools
import math
from collections.abc import Sequence
from dataclasses import replace
from unittest import mock

import numpy as np
import pytest
import torch
from torch import Tensor

from averaging.config import DEFAULT_CONFIG
from averaging.defence.admission import Admission
from averaging.rule.slice import RemoteUpdate
from kernels.lattice_ops import PayloadPair
from protocol.identity import PeerId
from tests.averaging.replicas import (
    NUMEL,
    OneSlice,
    exchange,
    exchange_in_pairs,
    mean_weights,
    new_replica,
    noise,
    packed,
    spread,
    train,
    train_all,
)


def apart(num_peers: int) -> list[OneSlice]:
    """Replicas with different weights, which do not train."""
    replicas = [new_replica(noise(0, 0.02) + noise(n, 1e-3)) for n in range(num_peers)]
    for replica in replicas:
        replica.state_dict()["distance"].fill_(2e-3)
    return replicas


class TestRule:
    @pytest.mark.parametrize("tokens", [(100,), (100, 100), (300, 100), (1, 10**9), (100, 1600, 200, 100)])
    def test_partners_get_their_mean_weighted_by_tokens(self, tokens: tuple[int, ...]) -> None:
        replicas = [new_replica(codec="fp32") for _ in tokens]
        thetas = [replica.base + train(replica, number) for number, replica in enumerate(replicas)]
        counted = [max(count, max(tokens) / DEFAULT_CONFIG.defence.admission.max_token_ratio) for count in tokens]
        mean = sum(theta * (count / sum(counted)) for theta, count in zip(thetas, counted, strict=True))
        exchange(replicas, tokens=tokens)
        for replica in replicas:
            torch.testing.assert_close(replica.theta, mean, rtol=0, atol=1e-7)

    def test_random_pairs_approach_each_other_at_the_predicted_rate(self) -> None:
        """A pair's mean keeps half of their squared distance from the mean of all, but for the finite number of peers."""
        num_peers, num_rounds = 16, 40
        replicas = [new_replica(noise(0, 0.02) + noise(n, 1e-3), codec="fp32") for n in range(num_peers)]
        generator = torch.Generator().manual_seed(0)
        before = spread(replicas)
        for _ in range(num_rounds):
            exchange_in_pairs(replicas, generator)
        expected = math.sqrt((1 - 1 / (num_peers - 1)) / 2)
        assert (spread(replicas) / before) ** (1 / num_rounds) == pytest.approx(expected, abs=0.03)


def test_a_new_peer_whose_adapters_are_still_zero_can_be_read() -> None:
    trained, new = (new_replica(torch.zeros(NUMEL)) for _ in range(2))
    train(trained, 1)
    distance = trained.pack(round=0, tokens=100).distance
    encode_for = new.pack(round=0, tokens=0).encode_for
    assert encode_for is not None
    outcome = trained.average([RemoteUpdate(peer=PeerId("new"), round=0, tokens=0, payload=encode_for(distance))])
    assert (outcome.kind, outcome.unreadable_fraction) == ("averaged", 0.0)


def test_weights_with_16_bits_are_averaged_like_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """GPUs with little memory have such weights."""
    monkeypatch.setattr("averaging.rule.slice._CHUNK", 1000)
    starts = [noise(0, 0.02).bfloat16(), (noise(0, 0.02) + noise(1, 1e-3)).bfloat16()]
    whole, half = [new_replica(start.float()) for start in starts], [new_replica(start) for start in starts]
    for replicas in (whole, half):
        for replica in replicas:
            replica.state_dict()["distance"].fill_(2e-3)
        exchange(replicas)
    for one, other in zip(whole, half, strict=True):
        assert torch.equal(other.base, one.base)
        torch.testing.assert_close(other.theta.float(), one.theta, rtol=2**-7, atol=0.0)
        error = (other.theta.float() - one.theta).abs().mean() / one.theta.abs().mean()
        assert error < 2**-8, "values are rounded to one of their two neighbours"


class TestFarPartners:
    """Only a partner that does not raise our loss on a short text may move us beyond the limits."""

    @staticmethod
    def _meet(partner: Tensor, *, tokens: int = 6400, measures: bool = True) -> tuple[Tensor, Tensor, str]:
        """A peer at 0.02 · noise moves by a little and meets `partner`. The loss is the distance from 0."""

        def loss(weights: Tensor) -> float | None:
            return float(weights.norm()) if measures else None

        slow = OneSlice(noise(0, 0.02), admission=Admission(), loss=loss)
        slow.state_dict()["distance"].fill_(0.015)
        far = new_replica(partner)
        far.state_dict()["distance"].fill_(0.015)
        train(slow, 1, scale=1e-4)
        update = packed(far, 1, tokens=tokens)
        slow.pack(round=0, tokens=100)
        before = slow.theta.clone()
        slow.theta.add_(1e-3)  # what it learns during the exchange
        outcome = slow.average([update])
        return before, slow.theta - 1e-3, outcome.kind

    def test_a_slow_peer_follows_a_fast_one_that_is_better(self) -> None:
        _, after, kind = self._meet(noise(0, 0.002))
        assert kind == "averaged"
        assert after.norm() < 0.5 * noise(0, 0.02).norm()

    @pytest.mark.parametrize(
        ("is_trusted", "num_others", "kind", "num_losses"),
        [(True, 0, "averaged", 0), (True, 1, "clipped", 2), (False, 0, "clipped", 2)],
    )
    def test_the_only_partner_costs_no_loss_check_if_it_is_trusted_and_one_step_ahead(
        self, is_trusted: bool, num_others: int, kind: str, num_losses: int
    ) -> None:
        loss = mock.Mock(side_effect=[1.0, 2.0])
        own, other = (OneSlice(noise(0, 0.02), admission=Admission(), loss=loss) for _ in range(2))
        train(own, 1, scale=1e-4)
        for seed in (2, 3):
            train(other, seed, scale=1e-4)
        update = replace(packed(other, 1, tokens=200), is_trusted=is_trusted)
        for peer in [update.peer] + [PeerId("other")] * num_others:
            own.admission.judge(peer, 0.0, own=0.0)
        own.pack(round=0, tokens=100)
        assert (own.average([update]).kind, loss.call_count) == (kind, num_losses)

    def test_it_follows_only_by_a_plausible_distance(self) -> None:
        with mock.patch.object(Admission, "plausible_distance", return_value=0.1):
            before, after, kind = self._meet(noise(0, 0.002))
        assert kind == "clipped"
        assert (after - before).norm() == pytest.approx(0.1 * 64 / 65, rel=0.01)

    def test_a_stage_that_has_never_trained_follows_its_partners(self) -> None:
        idle, busy = (OneSlice(noise(0, 0.02), admission=Admission()) for _ in range(2))
        train(busy, 1)
        distance = (busy.theta - idle.theta).norm()
        assert exchange([idle, busy])[0].kind == "averaged"
        assert (busy.theta - idle.theta).norm() < 0.6 * distance

    def test_a_slow_stage_follows_a_replica_that_trains_much_more(self) -> None:
        _, after, _ = self._meet(noise(0, 0.002), measures=False)
        assert after.norm() < 0.5 * noise(0, 0.02).norm()

    def test_a_partner_with_the_same_weights_and_more_tokens_changes_nothing(self) -> None:
        one, other = (OneSlice(noise(0, 0.02), admission=Admission(), loss=lambda weights: 1.0) for _ in range(2))
        assert [outcome.kind for outcome in exchange([one, other], tokens=[1, 100])] == ["averaged"] * 2
        assert torch.equal(one.theta, other.theta)

    @pytest.mark.parametrize("partner", [noise(0, 0.03), noise(0, -0.04), noise(7, 1e3)])
    def test_a_far_partner_that_is_worse_moves_it_only_within_the_limits(self, partner: Tensor) -> None:
        before, after, kind = self._meet(partner)
        assert kind in ("clipped", "refused")
        assert (after - before).norm() <= 3.01 * noise(1, 1e-4).norm()

    def test_a_stage_which_cannot_measure_a_loss_keeps_to_the_limits_with_an_equal_replica(self) -> None:
        before, after, kind = self._meet(noise(0, 0.002), tokens=100, measures=False)
        assert kind == "clipped"
        assert (after - before).norm() <= 3.01 * noise(1, 1e-4).norm()

    @pytest.mark.parametrize(("last_scale", "num_checks"), [(0.014, 2), (0.038, 5)])
    def test_partners_are_tested_together_and_one_by_one_only_if_that_fails(
        self, last_scale: float, num_checks: int
    ) -> None:
        loss = mock.Mock(side_effect=lambda weights: float(weights.norm()))
        slow = OneSlice(noise(0, 0.02), admission=Admission(), loss=loss)
        partners = [new_replica(noise(0, scale)) for scale in (0.016, 0.017, last_scale)]
        for replica in (slow, *partners):
            replica.state_dict()["distance"].fill_(0.025)
        train(slow, 1, scale=1e-4)
        slow.pack(round=0, tokens=100)
        *good, last = slow.average(
            [packed(partner, number) for number, partner in enumerate(partners)]
        ).verdicts.values()
        assert [verdict.kind for verdict in good] == ["averaged"] * 2
        assert (last.kind == "averaged") == (last_scale < 0.02)
        assert loss.call_count == num_checks

    @pytest.mark.parametrize(
        ("size", "loss", "kind"), [(1.0, 1.05, "clipped"), (8.0, 1.05, "averaged"), (32.0, 1.07, "clipped")]
    )
    def test_the_loss_may_rise_by_more_if_the_swarm_uses_a_higher_learning_rate(
        self, size: float, loss: float, kind: str
    ) -> None:
        slow, fast = (
            OneSlice(noise(0, 0.02), admission=Admission(), loss=mock.Mock(side_effect=[1.0, loss])),
            new_replica(),
        )
        slow.swarm_size.value = size
        train(slow, 1, scale=1e-4)
        train(fast, 2)
        assert exchange([slow, fast])[0].kind == kind


class TestOuterMomentum:
    @staticmethod
    def _in_a_swarm(theta: Tensor | None = None) -> OneSlice:
        """A replica whose momentum step is 0.18."""
        replica = new_replica(theta)
        replica.swarm_size.value = 8.0
        return replica

    def test_a_peer_alone_takes_no_momentum_step(self) -> None:
        replica = new_replica()
        for round in range(3):
            train(replica, round)
            trained = replica.theta.clone()
            replica._prepare_theta(num_inner_steps=8)
            assert torch.equal(replica.theta, trained)
            exchange([replica])

    def test_steps_equal_those_of_momentum_in_fp32_on_the_own_progress(self) -> None:
        """The partner pulls the weights far away in each round, but that does not enter the momentum."""
        replica, partner, momentum = new_replica(), new_replica(), torch.zeros(NUMEL)
        for round in range(20):
            replica.swarm_size.value = 8.0
            momentum = 0.85 * momentum + train(replica, round) + train(replica, 1000)
            train(partner, 50 + round, scale=3e-3)
            trained = replica.theta.clone()
            replica._prepare_theta(num_inner_steps=8)
            assert (replica.theta - trained - 0.18 * momentum).norm() < 0.01 * (0.18 * momentum).norm()
            assert exchange([replica, partner])[0].kind == "averaged"

    def test_it_also_moves_weights_in_16_bits(self) -> None:
        replica = self._in_a_swarm(noise(0, 0.02).bfloat16())
        train(replica, 1, scale=0.02)
        progress = replica.theta.float() - replica.base
        replica._prepare_theta(num_inner_steps=8)
        assert (replica.theta.float() - replica.base - 1.18 * progress).norm() < 0.01 * progress.norm()

    @pytest.mark.parametrize("has_diverged", [False, True])
    def test_the_momentum_is_discarded_together_with_the_weights(self, has_diverged: bool) -> None:
        replica = self._in_a_swarm()
        train(replica, 1, scale=math.inf if has_diverged else 1e-3)
        replica._prepare_theta(num_inner_steps=8)
        if has_diverged:
            replica.undo_training()
        else:
            replica.start_from(noise(5, 0.02))
        replica._prepare_theta(num_inner_steps=8)
        assert torch.equal(replica.theta, replica.base)

    @pytest.mark.parametrize(("partner_scale", "expected"), [(1e-3, 2.0), (1.0, 1.0)])
    def test_a_partner_counts_for_the_size_of_the_swarm_as_much_as_for_the_mean(
        self, partner_scale: float, expected: float
    ) -> None:
        replica, partner = new_replica(trusts_all=False), new_replica()
        for round in range(6):
            train(replica, round)
            train(partner, 50 + round, scale=partner_scale)
            exchange([replica, partner])
        assert replica.swarm_size.value == pytest.approx(expected, abs=0.05)


class TestFourBits:
    """What still holds when weights are rounded to 4 bits."""

    @pytest.mark.parametrize("num_peers", [2, 5])
    def test_the_mean_of_all_weights_is_conserved_when_no_peer_trains(self, num_peers: int) -> None:
        """Also in the last block, which has fewer values than the others."""
        replicas = apart(num_peers)
        before, spread_before = mean_weights(replicas), spread(replicas)
        for _ in range(5):
            assert {outcome.unreadable_fraction for outcome in exchange(replicas)} == {0.0}
            torch.testing.assert_close(mean_weights(replicas), before, rtol=0, atol=1e-8)
        assert spread(replicas) < 0.5 * spread_before

    def test_a_peer_without_a_partner_keeps_its_weights(self) -> None:
        replica = new_replica()
        for round in range(3):
            train(replica, round)
            weights = replica.theta.clone()
            replica.pack(round=round, tokens=1)
            assert replica.average([]).kind == "alone"
            assert torch.equal(replica.theta, weights)
            assert torch.equal(replica.base, weights)

    def test_what_theta_learns_during_an_exchange_is_kept(self) -> None:
        """Partners get the weights from before the exchange, and later progress is added afterwards."""
        still, moving = ([new_replica(), new_replica()] for _ in range(2))
        for replicas in (still, moving):
            train_all(replicas, 0)
        exchange(still)
        updates = [packed(replica, number) for number, replica in enumerate(moving)]
        learnt = [train(replica, 50 + number, scale=0.1) for number, replica in enumerate(moving)]
        for number, replica in enumerate(moving):
            assert replica.average([updates[1 - number]]).unreadable_fraction == 0.0
            assert torch.equal(replica.base, still[number].base)
            torch.testing.assert_close(replica.theta, replica.base + learnt[number], rtol=0, atol=1e-7)


class TestExpectedDistance:
    """A payload can be read only if the partners' weights are not farther apart than its sender expected."""

    def test_replicas_in_random_pairs_can_read_each_other(self) -> None:
        replicas, generator = [new_replica() for _ in range(8)], torch.Generator().manual_seed(0)
        fractions = []
        for round in range(30):
            train_all(replicas, round)
            fractions += [outcome.unreadable_fraction for outcome in exchange_in_pairs(replicas, generator)]
        assert np.mean(fractions) < 0.01
        assert spread(replicas) / math.sqrt(8 * NUMEL) < 2e-3

    @pytest.mark.parametrize("rounds_alone", [0, 6])
    def test_peers_that_had_no_partner_for_some_rounds_can_be_read(self, rounds_alone: int) -> None:
        replicas = [new_replica() for _ in range(2)]
        for round in range(rounds_alone):
            for number, replica in enumerate(replicas):
                train(replica, 100 * round + number)
                replica.pack(round=round, tokens=1)
                replica.average([])
        for number, replica in enumerate(replicas):
            train(replica, 10**4 + number)
        assert max(outcome.unreadable_fraction for outcome in exchange(replicas)) < 0.02

    def test_only_partners_that_expected_as_much_as_we_did_raise_the_expected_distance(self) -> None:
        """Otherwise a fast peer would send coarse weights, because it cannot read those of slow peers."""
        fast, slow = new_replica(), new_replica()
        train(fast, 1, scale=0.1)
        train(slow, 2)
        updates = [packed(fast, 0), packed(slow, 1)]
        before = fast.state_dict()["distance"].clone()
        assert fast.average([updates[1]]).kind == "refused"
        assert torch.equal(fast.state_dict()["distance"], before)

    def test_replicas_that_are_too_far_apart_refuse_each_other_at_first_and_then_approach(self) -> None:
        replicas, generator = [new_replica() for _ in range(8)], torch.Generator().manual_seed(0)
        for round in range(10):
            train_all(replicas, round)
            exchange_in_pairs(replicas, generator)
        for replica in replicas[4:]:  # as after a long partition
            replica.base.add_(noise(99, 0.01))
            replica.theta.copy_(replica.base)
        spread_before, kinds = spread(replicas), []
        for round in range(10, 35):
            train_all(replicas, round)
            kinds.append({outcome.kind for outcome in exchange_in_pairs(replicas, generator)})
        assert "refused" in set.union(*kinds[:3])
        assert kinds[-10:] == [{"averaged"}] * 10
        assert spread(replicas) < 0.3 * spread_before

    def test_replicas_with_entirely_different_weights_approach_each_other(self) -> None:
        """As in trained models, a few weights are far larger than the others of their block."""
        torch.manual_seed(0)
        weights = torch.distributions.StudentT(3.0).sample((2, NUMEL)) * 0.02
        replicas = [new_replica(theta, trusts_all=False) for theta in weights]
        spread_before = spread(replicas)
        for round in range(40):
            train_all(replicas, round, scale=2e-3)
            outcomes = exchange(replicas)
        assert {outcome.kind for outcome in outcomes} <= {"averaged", "clipped"}
        assert spread(replicas) < 0.1 * spread_before

    @pytest.mark.parametrize("step", [math.nan, math.inf, -1.0, 0.0, 3e38])
    def test_forged_step_sizes_change_the_expected_distance_by_no_more_than_honest_ones(self, step: float) -> None:
        replicas = [new_replica() for _ in range(2)]
        train_all(replicas, 0)
        update = packed(replicas[1], 1)
        torch.frombuffer(update.payload, dtype=torch.bfloat16)[:8].fill_(step)  # 8 of the 17 blocks
        replicas[0].pack(round=0, tokens=1)
        before = replicas[0].state_dict()["distance"].clone()
        assert replicas[0].average([update]).kind == "averaged"
        ratio = replicas[0].state_dict()["distance"] / before
        assert 0.79 < ratio.min() <= ratio.max() < 2.01


class TestBrokenInput:
    @pytest.mark.parametrize("seed", range(20))
    def test_a_peer_that_receives_random_bytes_refuses_them_and_keeps_its_weights(self, seed: int) -> None:
        alone, met = new_replica(trusts_all=False), new_replica(trusts_all=False)
        for replica in (alone, met):
            train(replica, 1)
            replica.pack(round=0, tokens=1)
        payload = np.random.default_rng(seed).bytes(met.payload_bytes)
        alone.average([])
        outcome = met.average(
            [RemoteUpdate(peer=PeerId("liar"), round=0, tokens=2**62, payload=memoryview(bytearray(payload)))]
        )
        assert (outcome.kind, outcome.verdicts[PeerId("liar")].kind) == ("refused", "refused")
        assert torch.equal(met.base, alone.base)
        assert torch.equal(met.theta, alone.theta)

    def test_a_refused_partner_does_not_reduce_the_weight_of_the_others(self) -> None:
        two, three = ([new_replica() for _ in range(2)] for _ in range(2))
        for replicas in (two, three):
            train_all(replicas, 0)
        exchange(two)
        updates = [packed(replica, number) for number, replica in enumerate(three)]
        broken = RemoteUpdate(
            peer=PeerId("liar"), round=0, tokens=100, payload=memoryview(bytearray(three[0].payload_bytes))
        )
        outcome = three[0].average([updates[1], broken])
        assert outcome.kind == "averaged"
        assert torch.equal(three[0].base, two[0].base)

    @pytest.mark.parametrize("bad", [math.nan, math.inf, 1e30])
    def test_weights_that_are_not_finite_are_not_sent_and_the_peer_can_go_back(self, bad: float) -> None:
        replicas = [new_replica() for _ in range(2)]
        for round in range(2):
            train_all(replicas, round)
            exchange(replicas)
        base = replicas[0].base.clone()
        replicas[0].theta[700] = bad
        with pytest.raises(FloatingPointError, match="not finite"):
            replicas[0].pack(round=2, tokens=1)
        assert torch.equal(replicas[0].base, base)
        replicas[0].theta.copy_(base)
        assert {outcome.kind for outcome in exchange(replicas)} == {"averaged"}


def average_on_a_gpu(replica: OneSlice, partners: Sequence[tuple[PayloadPair, float]]) -> None:
    replica._shift_theta(mean := replica._mean_with(partners))
    replica.base.copy_(mean)


class TestState:
    def test_a_peer_that_takes_over_another_peer_s_weights_can_be_read(self) -> None:
        replicas, lost = [new_replica() for _ in range(2)], new_replica(noise(5, 0.02))
        for round in range(3):
            train_all([*replicas, lost], round)
            exchange(replicas)
            lost.pack(round=round, tokens=1)
            lost.average([])
        lost.start_from(replicas[0].base)
        assert torch.equal(lost.theta, replicas[0].base)
        train_all([lost, replicas[0]], 3)
        assert {outcome.unreadable_fraction for outcome in exchange([lost, replicas[0]])} == {0.0}

    @pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
    def test_weights_on_a_gpu_give_the_same_result(self, device: str, monkeypatch: pytest.MonkeyPatch) -> None:
        """With "cpu", weights in RAM are treated as if they were on a GPU, so that any machine can test it."""
        here = [new_replica() for _ in range(2)]
        there = [new_replica(noise(0, 0.02).to(device)) for _ in range(2)]
        for replica in there:
            monkeypatch.setattr(replica, "_move_to_mean", functools.partial(average_on_a_gpu, replica))
        for round in range(3):
            for replicas in (here, there):
                for number, replica in enumerate(replicas):
                    replica.theta.add_(noise(10 * round + number, 1e-3).to(replica.theta.device))
                updates = [packed(replica, number) for number, replica in enumerate(replicas)]
                for number, replica in enumerate(replicas):
                    replica.theta.add_(1e-4)
                    replica.average([updates[1 - number]])
        for one, other in zip(here, there, strict=True):
            assert torch.equal(one.theta, other.theta.cpu())
            assert torch.equal(one.base, other.base)
