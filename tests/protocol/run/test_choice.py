"""Which weights win."""

import itertools
import math
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.run.choice import Candidate, LossPolicy, Training, WeightsStatus, choose
from protocol.run.local_losses import SiteLosses

USUAL = LossPolicy()
AT_END = LossPolicy(is_at_end=True)
AMENDED = LossPolicy(guessing_loss=6.0, amended_until_round=math.inf)
LOCAL = LossPolicy(has_local_data=True, guessing_loss=6.0)
LOCAL_END = replace(LOCAL, is_at_end=True)


def weights(num_units: int, loss: float | None = 3.0, **facts: Any) -> Candidate:
    usual = Candidate(root=f"{num_units:03}", round=num_units // 10, training=Training(0, num_units, 0), loss=loss)
    return replace(usual, **facts)


def finished(num_units: int = 100, loss: float | None = 3.0, **facts: Any) -> Candidate:
    return weights(num_units, loss, is_finished=True, **facts)


def final(num_units: int = 100, loss: float | None = 3.0, **facts: Any) -> Candidate:
    return finished(num_units, loss, status=WeightsStatus.APPROVED, **{"reached_units": num_units} | facts)


def sites(*losses: float) -> SiteLosses:
    return SiteLosses(sum(losses) / len(losses), 10_000, losses)


CASES: dict[str, tuple[Candidate, Candidate, LossPolicy, str]] = {
    "more training in an earlier round": (weights(100, round=1), weights(50), USUAL, "less training"),
    "more training, not yet measured": (weights(100, None), weights(50), USUAL, "less training"),
    "a loss within the noise": (weights(100, 3.05), weights(50), USUAL, "less training"),
    "a loss near zero": (weights(100, 0.008), weights(50, 0.001), USUAL, "less training"),
    "a clearly lower loss": (weights(50), weights(100, 3.1), USUAL, "3.100, but the model of round 5 has 3.000"),
    "a finite loss": (weights(50), weights(100, math.nan), USUAL, "unusable"),
    "usable weights without a loss": (weights(50, None), weights(100, math.inf), USUAL, "unusable"),
    "a higher loss after new data": (weights(100, 3.5), weights(50), AMENDED, "less training"),
    "a script with other data": (weights(100, 3.4), weights(50), LossPolicy(has_scripts=True), "less training"),
    "a rollback": (weights(50, 9.0, num_rollbacks=1), final(), USUAL, "rollback"),
    "the organiser's verdict": (final(50, 3.1), finished(status=WeightsStatus.REJECTED), AT_END, "not accepted"),
    "diverged weights": (weights(50), weights(100, status=WeightsStatus.DIVERGED), USUAL, "diverged"),
    "a fast peer that is far away": (weights(9, 2.0, status=WeightsStatus.DIVERGED), weights(50), USUAL, "its loss"),
    "finished with nearly as much": (finished(97), weights(100), USUAL, "not finished"),
    "finished with much less": (weights(100), finished(50), USUAL, "less training"),
    "finished weights within the noise": (finished(100, 3.05), weights(50), AT_END, "not finished"),
    "the lowest loss after overfitting": (weights(50), weights(75, 3.01), AT_END, "its loss"),
    "unfinished but clearly better": (weights(50), final(100, 3.1), AT_END, "its loss"),
    "a better final model after new data": (finished(99, 2.89), final(100, 3.3), AMENDED, "its loss"),
    "an equally good late result": (final(), finished(101, 2.99), AT_END, "equally good"),
    "a late result with much more training": (finished(), final(50, 2.99), AT_END, "clearly less training"),
    "an earlier checkpoint as the final model": (final(50, reached_units=100), finished(), AT_END, "equally good"),
    "uncounted samples": (
        finished(0, None, training=Training(0, 0, 90)),
        final(0, None, training=Training(0, 0, 9)),
        AT_END,
        "clearly less training",
    ),
    "two equal results": (finished(root="bb"), finished(101, root="aa"), AT_END, "equally good"),
    "unpublished weights": (finished(), finished(root=""), AT_END, "equally good"),
    "a peer's own checkpoint": (
        weights(50, root="", status=WeightsStatus.IN_TRAINING),
        weights(50, status=WeightsStatus.APPROVED),
        USUAL,
        "equally good",
    ),
    "a public peer after new data": (weights(50), weights(100, 3.1, is_public=True), AMENDED, "its loss"),
    "a replayed final model": (
        finished(is_public=True),
        final(100, 3.01, is_public=True, root="x"),
        AT_END,
        "lower loss",
    ),
    "a replay under a new round": (weights(50), weights(50, 3.01, is_public=True, round=9), USUAL, "lower loss"),
    "a script that has trained little": (finished(100, 4.0), weights(9), replace(AT_END, has_scripts=True), "finished"),
    "a higher loss on public text": (weights(100, 4.0), weights(50), LOCAL, "less training"),
    "damage": (weights(50), weights(100, 4.6), LOCAL, "loss on public text"),
    "narrow local data": (weights(100, 9.0, is_intact=True), weights(50), LOCAL, "less training"),
    "local losses before the end": (weights(100, sites=sites(2, 2)), weights(50, sites=sites(1, 1)), LOCAL, "less"),
    "local losses at the end": (weights(50, sites=sites(1, 1)), finished(sites=sites(2, 2)), LOCAL_END, "local data"),
    "a site that gains": (finished(sites=sites(3, 1)), weights(50, sites=sites(1, 2)), LOCAL_END, "not finished"),
    "an unmeasured checkpoint": (weights(50, sites=sites(1, 1)), weights(75), LOCAL_END, "not all sites"),
}


@pytest.mark.parametrize(("winner", "loser", "policy", "reason"), CASES.values(), ids=CASES)
def test_the_winner_of_two_and_the_reason(winner: Candidate, loser: Candidate, policy: LossPolicy, reason: str) -> None:
    choice = choose([loser, winner], policy)
    assert choice.winner == winner
    assert reason in choice.reasons[loser]


def test_a_loss_cannot_rise_in_small_steps() -> None:
    """Compared in pairs, each of these three would win against the next one."""
    candidates = [weights(50, 3.0), weights(100, 3.1), weights(75, 3.05)]
    assert {choose(order, USUAL).winner for order in itertools.permutations(candidates)} == {candidates[2]}


def test_a_checkpoint_that_has_learnt_added_data_limits_the_final_loss_although_an_older_one_is_lower() -> None:
    policy = replace(AMENDED, is_at_end=True, amended_until_round=5)
    approved = weights(90, 2.1, status=WeightsStatus.APPROVED)
    assert choose([weights(10, 2.0), approved, finished(100, 2.8)], policy).winner == approved


def test_added_data_excuses_nothing_if_a_checkpoint_has_learnt_it_without_a_higher_loss() -> None:
    policy = replace(AMENDED, is_at_end=True, amended_until_round=5)
    learnt, approved = weights(70, 2.02), weights(90, 2.8, status=WeightsStatus.APPROVED)
    assert choose([weights(10, 2.0), learnt, approved, finished(100, 2.8)], policy).winner == learnt


def test_finished_weights_do_not_win_because_better_ones_with_much_more_training_have_lost() -> None:
    candidates = [weights(50, 3.0), weights(99, 3.001, status=WeightsStatus.APPROVED), finished(55, 3.05)]
    choice = choose(candidates, AT_END)
    assert choice.winner == choose(candidates[:2], AT_END).winner == candidates[0]
    assert "clearly more training" in choice.reasons[candidates[2]]


LOSSES = st.sampled_from([2.9, 3.0, 3.01, 3.05, 3.1, 3.5, 5.0])
CANDIDATES = st.builds(
    Candidate,
    root=st.text("abc", max_size=3),
    num_rollbacks=st.sampled_from([0, 0, 0, 1]),
    training=st.builds(Training, st.just(0), st.sampled_from([0, 50, 94, 96, 100]), st.integers(0, 2)),
    round=st.integers(0, 3),
    status=st.sampled_from(WeightsStatus),
    is_finished=st.booleans(),
    reached_units=st.sampled_from([0, 0, 100]),
    is_public=st.booleans(),
    loss=LOSSES | st.sampled_from([None, math.inf]),
    is_intact=st.booleans(),
    sites=st.none() | st.builds(sites, LOSSES, LOSSES),
)
SETS = st.lists(CANDIDATES, min_size=1, max_size=5, unique_by=lambda candidate: candidate.root)
POLICIES = st.builds(
    LossPolicy,
    is_at_end=st.booleans(),
    noise=st.sampled_from([0.0, 0.08]),
    has_scripts=st.booleans(),
    has_local_data=st.booleans(),
    guessing_loss=st.just(6.0),
    amended_until_round=st.sampled_from([0, 2, math.inf]),
)


@given(SETS, POLICIES)
def test_every_order_gives_the_same_winner_and_a_reason_for_each_loser(
    candidates: list[Candidate], policy: LossPolicy
) -> None:
    first, *others = (choose(order, policy) for order in itertools.permutations(candidates))
    assert all(choice == first for choice in others)
    assert first.reasons.keys() == set(candidates) - {first.winner}


@given(st.lists(st.tuples(st.integers(1, 100), LOSSES), min_size=1, max_size=5, unique_by=lambda pair: pair[0]))
def test_a_node_that_approves_each_winner_never_drifts_from_the_lowest_loss(arrivals: list[tuple[int, float]]) -> None:
    """The bootstrap node sees weights one by one, and keeps only those that have won."""
    kept: list[Candidate] = []
    for new in itertools.starmap(weights, sorted(arrivals)):
        kept += [new] * (choose([*kept, new], USUAL).winner == new)
    assert kept[-1] == choose(itertools.starmap(weights, arrivals), USUAL).winner


@given(SETS, POLICIES, CANDIDATES, st.sampled_from(["a rollback", "its loss", "its training"]))
def test_a_worse_candidate_changes_nothing(
    candidates: list[Candidate], policy: LossPolicy, extra: Candidate, worse_by: str
) -> None:
    """With local data, and at the end of a run of scripts, a high loss is not always worse."""
    policy = replace(policy, has_local_data=False, has_scripts=policy.has_scripts and not policy.is_at_end)
    candidates = [replace(one, loss=min(one.loss or 3.0, 3.5), sites=None, num_rollbacks=1) for one in candidates]
    winner = choose(candidates, policy).winner
    extra = replace(extra, root="extra", num_rollbacks=1, status=winner.status, sites=None)
    if worse_by == "a rollback":
        extra = replace(extra, num_rollbacks=0)
    elif worse_by == "its loss":
        extra = replace(extra, loss=5.0)
    else:
        less = winner.training._replace(num_steps=winner.training.num_steps - 1)
        assert winner.loss is not None
        status = min(winner.status, WeightsStatus.OFFERED)
        extra = replace(
            extra, loss=winner.loss + 0.005, training=less, status=status, is_finished=False, reached_units=0
        )
    assert choose([*candidates, extra], policy).winner == winner
