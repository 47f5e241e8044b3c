"""How far a partner can move a peer: the limits alone, and whole swarms with liars, partitions and diverged peers."""

import functools
import json
import math
from collections import Counter, deque
from collections.abc import Callable, Sequence

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from averaging.config import DEFAULT_CONFIG, AdmissionConfig
from averaging.defence.admission import Admission, AdmissionDecision
from protocol.helpers.bounded_table import MAX_REMEMBERED_PEERS
from protocol.identity import PeerId
from tests.averaging.replicas import OneSlice, TrustingAdmission, packed

ANN = PeerId("ann")


def judge(admission: Admission, name: str, distance: float = 0.5, *, own: float = 1.0) -> AdmissionDecision:
    return admission.judge(PeerId(name), distance, own=own)


def acquainted(*names: str, times: int = 1) -> Admission:
    """The history of a peer that has averaged with these partners, all of them near."""
    admission = Admission()
    for _ in range(times):
        for name in names:
            assert judge(admission, name).kind == "averaged"
    return admission


def floats(largest: float) -> st.SearchStrategy[float]:
    """Floats from 0 to `largest`, without subnormal numbers, since those have less precision."""
    return st.floats(0.0, largest, allow_subnormal=False)


class TestClipping:
    @pytest.mark.parametrize(
        ("distances", "limit"),
        [([], 1.0), ([1.5, 2.9, 1.4], 2.25), ([2.0] * 9, 3.0), ([0.0] * 5, 1.0), ([8.0] * 9, 4.0)],
    )
    def test_the_limit_follows_the_median_distance_within_bounds_that_our_own_motion_sets(
        self, distances: list[float], limit: float
    ) -> None:
        admission = Admission(AdmissionConfig(headroom=1.5, clip_factor=4.0))
        for distance in distances:
            judge(admission, "bob", distance)
        assert admission.limit(1.0) == limit

    def test_a_far_update_is_scaled_down_to_the_limit(self) -> None:
        verdict = judge(Admission(), "ann", 2.5)
        assert verdict.kind == "clipped"
        assert verdict.weight * 2.5 == pytest.approx(1.0)

    @given(meetings=st.lists(st.tuples(st.integers(0, 9), floats(1e6), floats(10.0)), max_size=120))
    def test_no_exchange_moves_our_weights_by_more_than_three_times_our_own_motion(
        self, meetings: list[tuple[int, float, float]]
    ) -> None:
        admission, motions = Admission(), deque[float](maxlen=DEFAULT_CONFIG.defence.admission.history_length + 1)
        for number, distance, own in meetings:
            if own > 0.0:
                motions.append(own)
            verdict = judge(admission, f"peer{number}", distance, own=own)
            assert verdict.weight * distance <= 3.0 * max(motions, default=0.0) * (1.0 + 1e-9)

    def test_rounds_without_training_do_not_change_the_limit(self) -> None:
        """At the end of a run, peers average without training."""
        admission = acquainted("ann", "bob", "cyd")
        for _ in range(40):
            assert judge(admission, "ann", 0.8, own=0.0).kind == "averaged"


class TestRefusing:
    def test_a_far_partner_is_refused_while_the_others_are_near(self) -> None:
        admission = acquainted("bob", "cyd")
        verdict = judge(admission, "ann", 3.01)
        assert (verdict.kind, verdict.weight) == ("refused", 0.0)

    @pytest.mark.parametrize("distance", [math.inf, math.nan])
    def test_an_unreadable_partner_is_always_refused(self, distance: float) -> None:
        assert judge(Admission(), "ann", distance).kind == "refused"

    def test_the_only_partner_is_never_refused(self) -> None:
        admission = Admission()
        assert {judge(admission, "ann", 1e6).kind for _ in range(40)} == {"clipped"}

    def test_the_only_partner_that_is_left_is_accepted_again(self) -> None:
        """The other partners were near, but have left the run."""
        admission = acquainted("bob", "cyd", "dan", times=10)
        kinds = [
            judge(admission, "ann", 20.0).kind for _ in range(DEFAULT_CONFIG.defence.admission.num_recent_exchanges + 1)
        ]
        assert kinds == ["refused"] * (DEFAULT_CONFIG.defence.admission.num_recent_exchanges - 1) + ["clipped"] * 2

    def test_when_all_are_far_from_each_other_each_is_refused_at_most_once(self) -> None:
        admission = acquainted("ann", "bob", "cyd")
        kinds = [judge(admission, name, 20.0).kind for name in ("ann", "bob", "cyd") * 4]
        assert kinds == ["refused"] + ["clipped"] * 11

    @given(st.lists(st.tuples(st.integers(0, 9), st.booleans()), min_size=1, max_size=120))
    def test_fewer_than_a_third_of_the_last_partners_are_ever_refused(self, meetings: list[tuple[int, bool]]) -> None:
        admission, latest = Admission(), dict[int, str]()
        for number, is_far in meetings:
            latest.pop(number, None)
            latest[number] = judge(admission, f"peer{number}", 20.0 if is_far else 0.5).kind
            if latest[number] == "refused":
                num_others_refused = list(latest.values()).count("refused") - 1
                assert 3 * num_others_refused < max(1, len(latest) - 1)


class TestDiverged:
    def test_a_peer_far_from_several_partners_has_diverged(self) -> None:
        admission = acquainted("ann", "bob", "cyd")
        for name in ("ann", "bob", "ann", "cyd"):
            assert not admission.has_diverged
            judge(admission, name, 1e4)
        assert admission.has_diverged
        judge(admission, "dan")
        assert not admission.has_diverged

    def test_neither_a_single_partner_nor_a_moderate_distance_means_that_a_peer_has_diverged(self) -> None:
        alone_with_ann, drifting = Admission(), acquainted("ann", "bob", "cyd")
        for name in ("ann", "bob", "cyd") * 3:
            judge(alone_with_ann, "ann", 1e4)
            judge(drifting, name, 20.0)
        assert not alone_with_ann.has_diverged
        assert not drifting.has_diverged

    def test_a_peer_that_is_still_in_its_first_step_has_not_diverged(self) -> None:
        admission = Admission()
        for name in ("ann", "bob") * 4:
            admission.judge(PeerId(name), 1.0, own=0.0)
        assert not admission.has_diverged

    def test_a_far_partner_that_passed_the_loss_check_does_not_hide_a_divergence(self) -> None:
        admission = acquainted("ann", "bob")
        for meeting in range(15):
            judge(admission, "ann" if meeting % 2 else "bob", math.inf)
        assert admission.judge(PeerId("bob"), 1e4, own=1.0, proven=1e4).kind == "averaged"
        assert admission.has_diverged

    def test_an_unreadable_partner_counts_as_a_quarter_of_a_far_one_and_changes_no_limit(self) -> None:
        """It may be readable after some exchanges, when the expected distance has grown."""
        admission = acquainted("ann", "bob")
        before = admission.state_dict()
        for meeting in range(16):
            assert not admission.has_diverged, meeting
            judge(admission, "ann" if meeting % 2 else "bob", math.inf)
        assert admission.has_diverged
        assert admission.state_dict() == before
        admission.forget_distances()
        assert not admission.has_diverged


class TestNewcomers:
    def test_at_the_beginning_of_a_run_all_partners_have_full_weight(self) -> None:
        admission = Admission()
        assert {judge(admission, f"peer{number}").weight for number in range(40)} == {1.0}

    def test_partners_that_started_together_keep_their_full_weight(self) -> None:
        admission = Admission()
        assert {judge(admission, name).weight for name in ("ann", "bob", "cyd") * 15} == {1.0}

    def test_a_newcomer_among_known_peers_starts_at_a_quarter_and_reaches_full_weight(self) -> None:
        admission, weights = acquainted("bob", "cyd", times=30), []
        for _ in range(11):
            weights.append(judge(admission, "ann").weight)
            for name in ("bob", "cyd", "bob", "cyd"):
                assert judge(admission, name).weight == 1.0
        assert weights[0] == 0.25
        assert weights == sorted(weights)
        assert weights[5] < 0.7
        assert weights[10] == 1.0

    @pytest.mark.parametrize("fraction", [0.25, 0.5, 0.75])
    def test_fake_identities_raise_the_weight_of_newcomers_only_by_their_share_of_the_exchanges(
        self, fraction: float
    ) -> None:
        admission = acquainted("bob", "cyd", times=30)
        for number in range(200):
            judge(admission, f"sybil{number}" if int((number + 1) * fraction) > int(number * fraction) else "bob")
        assert judge(admission, "ann").weight == pytest.approx(0.25 + 0.75 * fraction, abs=0.05)

    def test_the_number_of_remembered_peers_is_limited_and_frequent_partners_stay(self) -> None:
        admission = Admission()
        for number in range(MAX_REMEMBERED_PEERS + 10):
            judge(admission, f"sybil{number}")
            judge(admission, "ann")
        counts = admission.state_dict()["num_accepted"]
        assert len(counts) <= MAX_REMEMBERED_PEERS
        assert counts["ann"] == MAX_REMEMBERED_PEERS + 10


class TestTokens:
    def test_partners_are_weighted_by_tokens_but_without_proof_at_most_as_much_as_we_are(self) -> None:
        admission = Admission()

        def fraction(own: int, claim: int, *, is_proven: bool = False) -> float:
            return admission.token_fractions(own, {ANN: claim}, proven={ANN} if is_proven else ())[ANN]

        assert fraction(100, 100) == fraction(0, 0) == 0.5
        assert fraction(300, 100) == 0.25
        assert fraction(100, 0) == pytest.approx(1 / 65)
        assert fraction(100, 2**62) == 0.5
        assert fraction(100, 2**62, is_proven=True) == pytest.approx(64 / 65)
        assert admission.token_fractions(7, {}, proven=()) == {}
        fractions = admission.token_fractions(1000, {ANN: 100, PeerId("liar"): 2**62}, proven=())
        assert fractions[ANN] == pytest.approx(100 / 2100), (
            "a claim without proof does not change the fractions of others"
        )


def test_the_history_survives_a_restart() -> None:
    admission = acquainted("bob", "cyd", times=12)
    restored = Admission()
    restored.load_state_dict(json.loads(json.dumps(admission.state_dict())))
    assert restored.state_dict() == admission.state_dict()
    for name, distance in (("ann", 0.5), ("ann", 20.0), ("bob", 2.0)):
        assert judge(restored, name, distance) == judge(admission, name, distance)
    with pytest.raises(KeyError):
        restored.load_state_dict({"distances": []})
    assert restored.state_dict() == admission.state_dict()


# ---- whole swarms

RATE, NOISE, NUMEL, ROUNDS = 0.25, 0.01, 512, 60

Attack = Callable[[Tensor, Tensor, Tensor], Tensor]
"""(weights of the honest partner before the round, its progress, noise) → the weights that a liar sends to it."""

ATTACKS: dict[str, Attack] = {
    "noise": lambda base, progress, noise: base + 2.5 * progress.norm() * noise / noise.norm() - progress,
    "opposite": lambda base, progress, noise: base - 10.0 * progress,
    "pull away": lambda base, progress, noise: base + progress + 8.0 * progress.norm() * base / base.norm(),
    "huge": lambda base, progress, noise: base + 1e4 * noise,
    "hidden": lambda base, progress, noise: base + 1e4 * noise * (torch.arange(NUMEL) >= NUMEL // 2),
    "hidden but better": lambda base, progress, noise: torch.where(
        torch.arange(NUMEL) < NUMEL // 2, 0.5 * base, base + 1e4 * noise
    ),
}


class AttackedReplicas:
    """Replicas that learn the optimum 0 from noisy steps and average in random pairs. The last `num_liars` attack,
    and claim to have trained on far more tokens than the others.

    Args:
        measures: whether peers can measure a loss. Like a real one on little text, it depends on half of the weights.
    """

    def __init__(
        self,
        num_honest: int,
        *,
        num_liars: int = 0,
        attack: str = "noise",
        trusts_all: bool = False,
        rate: float = RATE,
        measures: bool = False,
    ) -> None:
        self._random = torch.Generator().manual_seed(0)
        start = self._noise() / NOISE
        self.replicas = [
            OneSlice(
                start.clone(),
                admission=TrustingAdmission() if trusts_all else Admission(),
                loss=lambda weights: float(weights[: NUMEL // 2].norm()) if measures else None,
            )
            for _ in range(num_honest + num_liars)
        ]
        self.num_honest, self._attack, self._rate = num_honest, ATTACKS[attack], rate
        self.kinds: list[Counter[str]] = []
        """Per round, how the exchanges among honest peers ended."""

    def run(self, rounds: int, groups: Sequence[Sequence[int]] | None = None) -> AttackedReplicas:
        for _ in range(rounds):
            for replica in self.replicas:
                replica.theta.add_(replica.theta * -self._rate + self._noise())
            self.kinds.append(Counter())
            for group in groups or [range(len(self.replicas))]:
                order = [group[place] for place in torch.randperm(len(group), generator=self._random).tolist()]
                for place in range(0, len(order), 2):
                    self._meet(order[place : place + 2])
        return self

    def _meet(self, pair: list[int]) -> None:
        for number in pair:
            if number >= self.num_honest and len(pair) == 2:
                victim = self.replicas[pair[1 - pair.index(number)]]
                self.replicas[number].base.copy_(victim.base)
                self.replicas[number].theta.copy_(self._attack(victim.base, victim.theta - victim.base, self._noise()))
        claims = [100 if number < self.num_honest else 2**62 for number in pair]
        updates = [packed(self.replicas[number], number, tokens=claims[place]) for place, number in enumerate(pair)]
        for number, update in zip(pair, updates, strict=True):
            outcome = self.replicas[number].average([sent for sent in updates if sent is not update])
            if max(pair) < self.num_honest:
                self.kinds[-1][outcome.kind] += 1

    def _noise(self) -> Tensor:
        return NOISE * torch.randn(NUMEL, generator=self._random)

    @property
    def loss(self) -> float:
        """Mean distance of the honest peers from the optimum."""
        return float(torch.stack([replica.base.norm() for replica in self.replicas[: self.num_honest]]).mean())


@functools.cache
def honest_loss(num_peers: int, *, trusts_all: bool = False) -> float:
    """The loss that a swarm without liars reaches."""
    return AttackedReplicas(num_peers, trusts_all=trusts_all).run(ROUNDS).loss


@pytest.mark.slow
@pytest.mark.parametrize("num_honest", [2, 3, 8])
def test_the_limits_cost_an_honest_swarm_little(num_honest: int) -> None:
    guarded = AttackedReplicas(num_honest).run(ROUNDS)
    kinds = sum(guarded.kinds, Counter())
    assert kinds["refused"] < 0.03 * kinds.total()
    assert guarded.loss < 1.1 * honest_loss(num_honest, trusts_all=True)
    assert not any(replica.admission.has_diverged for replica in guarded.replicas)


@pytest.mark.slow
@pytest.mark.parametrize("measures", [False, True])
@pytest.mark.parametrize("attack", ATTACKS)
def test_two_liars_of_eight_peers_do_little_damage(attack: str, measures: bool) -> None:
    """The most damage comes from liars that always pull in the same direction, within the limits."""
    attacked = AttackedReplicas(6, num_liars=2, attack=attack, measures=measures).run(ROUNDS)
    assert attacked.loss < (2.0 if attack == "pull away" else 1.5) * honest_loss(8)
    kinds = sum(attacked.kinds, Counter())
    assert kinds["refused"] < 0.25 * kinds.total(), "honest peers must keep averaging with each other"


@pytest.mark.slow
@pytest.mark.parametrize("attack", ["opposite", "pull away"])
def test_without_the_limits_the_same_liars_ruin_the_model(attack: str) -> None:
    ruined = AttackedReplicas(4, num_liars=1, attack=attack, trusts_all=True).run(ROUNDS)
    assert ruined.loss > 3.0 * honest_loss(5, trusts_all=True)


def test_a_partition_of_150_rounds_heals() -> None:
    """Meanwhile the weights of both halves drift at random."""
    num_peers, half = 4, 2
    swarm = AttackedReplicas(num_peers, rate=0.0)

    def apart() -> float:
        left, right = (
            torch.stack([replica.base for replica in part]).mean(0)
            for part in (swarm.replicas[:half], swarm.replicas[half:])
        )
        return float((left - right).norm())

    swarm.run(150, [range(half), range(half, num_peers)])
    at_first = apart()
    swarm.run(40)
    assert apart() < 0.15 * at_first
    assert sum(swarm.kinds[-10:], Counter())["refused"] == 0


@pytest.mark.parametrize("num_peers", [3, 4, 8])
def test_only_the_peer_that_has_diverged_reports_it(num_peers: int) -> None:
    swarm = AttackedReplicas(num_peers, rate=0.0).run(20)
    lost, *others = swarm.replicas
    lost.start_from(lost.base * 20.0)
    rounds = 0
    while not lost.admission.has_diverged:
        swarm.run(1)
        rounds += 1
        assert rounds <= 30
        assert not any(replica.admission.has_diverged for replica in others)
