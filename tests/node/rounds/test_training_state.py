"""The training state: checkpoints, snapshots, the EMA, and rounds that diverge."""

from pathlib import Path
from unittest.mock import patch

import pytest
import torch

from averaging.defence.partner_checks import PartnerChecks
from model.formats.checkpoint import load_newest, save_checkpoint
from model.training.privacy import PrivacyAccount
from node.learners.full_model_learner import FullModelLearner
from tests.node.learners.learners import backend_of, batches_of, learner_of, step, weights_of
from tests.node.runs import Run, in_slices, tiny_run


@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_training_from_a_checkpoint_gives_exactly_the_same_weights(tmp_path: Path, optimizer: str) -> None:
    signed, store = tiny_run(tmp_path, inner__optimizer=optimizer)
    first, batches = learner_of(signed.manifest, store), batches_of(signed.manifest, store)
    for _ in range(5):
        step(first, batches)
    first.state.apply(first.state.end_round(1), [])
    step(first, batches)
    tensors, meta = first.state.checkpoint()
    saved = {name: tensor.clone() for name, tensor in tensors.items()}

    second = learner_of(signed.manifest, store)
    second.state.restore(saved, meta)
    again = batches_of(signed.manifest, store)
    again.cursor = batches.cursor
    for _ in range(2):
        assert step(first, batches).loss == step(second, again).loss
    assert torch.equal(first.flat.theta, second.flat.theta)
    assert (second.state.round, second.state.steps_in_round, second.state.tokens) == (
        first.state.round,
        first.state.steps_in_round,
        first.state.tokens,
    )


def test_users_and_new_peers_get_the_ema_of_the_weights(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    learner, other = (learner_of(signed.manifest, store, keeps_ema=True) for _ in range(2))
    for next_round, fraction in ((8, 1.0), (16, 0.5), (800, 1 / 16)):
        step(learner, batches_of(signed.manifest, store, seed=next_round))
        update = learner.state.end_round(next_round)
        expected = learner.state.result.lerp(learner.state.replica.base, fraction)
        learner.state.apply(update, [])
        assert torch.equal(learner.state.result, expected)
    other.state.restore(*learner.state.checkpoint())
    assert torch.equal(other.state.result, learner.state.result)
    other.state.adopt(weights_of(learner), 801)
    assert torch.equal(other.state.replica.base, learner.state.result)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("optimizer", "num_steps", "factor"),
    [("muon", 0, 2.0), ("muon", 3, 2.0), ("muon", 4, 1.5), ("muon", 20, 1.0), ("adamw", 3, 1.0)],
)
def test_many_steps_between_two_averages_lower_the_swarms_factor_for_the_trainer_and_the_loss_check(
    tmp_path: Path, optimizer: str, num_steps: int, factor: float
) -> None:
    signed, store = in_slices(tiny_run(tmp_path, inner__optimizer=optimizer), 2)
    state = learner_of(signed.manifest, store).state
    for next_round in (1, 2):
        state.replica.swarm_size.value = 8.0
        for _ in range(num_steps):
            state.count_step(64)
        with patch("averaging.rule.slice.PartnerChecks", wraps=PartnerChecks) as checks:
            state.apply(state.end_round(next_round), [])
    assert state.gains.learning_rate == checks.call_args.kwargs["lr_factor"] == factor


@pytest.mark.parametrize(("optimizer", "factor"), [("muon", 2.0), ("adamw", 1.0)])
def test_a_peer_in_a_swarm_uses_a_higher_learning_rate_with_less_weight_decay(
    tmp_path: Path, optimizer: str, factor: float
) -> None:
    signed, store = tiny_run(tmp_path, inner__optimizer=optimizer)
    distances, decays = [], []
    for size in (1.0, 8.0):
        learner = learner_of(signed.manifest, store)
        learner.state.replica.swarm_size.value, start = size, learner.flat.theta.clone()
        step(learner, batches_of(signed.manifest, store))
        learner.state.end_round(1)
        distances.append(float((learner.flat.theta - start).norm()))
        decays.append([group["weight_decay"] for group in learner.trainer.optimizer.param_groups[-2:]])
    assert distances[1] == pytest.approx(factor * (1.0 + 0.18 / 8) * distances[0], rel=0.01)
    assert decays == [[0.1, 0.0], [pytest.approx(0.1 / (factor * 1.36)), 0.0]]


def test_outer_momentum_and_swarm_size_survive_a_restart(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    learner, restarted = (learner_of(signed.manifest, store) for _ in range(2))
    learner.state.replica.swarm_size.value = 8.0
    step(learner, batches_of(signed.manifest, store))
    learner.state.end_round(1)
    step(learner, batches_of(signed.manifest, store))
    save_checkpoint(tmp_path / "saved", *learner.state.checkpoint(), generation=1)
    saved, before = load_newest(tmp_path / "saved"), learner.flat.theta.clone()
    assert saved is not None
    restarted.state.restore(saved.tensors, saved.meta)
    for trained in (learner, restarted):
        trained.state.end_round(2)
    assert torch.equal(restarted.flat.theta, learner.flat.theta)
    assert not torch.equal(learner.flat.theta, before)


def test_adopting_a_snapshot_replaces_the_weights_and_resets_the_optimizer_and_the_round(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    donor, other = learner_of(signed.manifest, store), learner_of(signed.manifest, store)
    batches = batches_of(signed.manifest, store)
    for _ in range(5):
        step(donor, batches)
    donor.state.apply(donor.state.end_round(1), [])
    for _ in range(3):
        step(other, batches)
    assert other.trainer.optimizer.state
    other.state.adopt(weights_of(donor), 7)
    assert torch.equal(other.flat.theta, donor.state.replica.base)
    assert other.state.round == 7
    assert not other.trainer.optimizer.state
    assert other.state.end_round(8).tokens == 0


def test_a_round_that_ends_with_infinite_weights_is_discarded(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    learner = learner_of(signed.manifest, store)
    start, batches = learner.flat.theta.clone(), batches_of(signed.manifest, store)
    step(learner, batches)
    learner.flat.theta[3] = backend_of(learner).gradients.vector[3] = float("nan")
    learner.state.apply(learner.state.end_round(1), [])
    assert learner.state.num_divergences == 1
    assert torch.equal(learner.flat.theta, start)
    assert step(learner, batches).loss > 0
    assert learner.flat.theta.isfinite().all()


def test_a_session_without_training_does_not_count_as_unprotected(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    learner = learner_of(signed.manifest, store)
    for earlier_steps, expected in ((0, 1.0), (1, 0.0)):
        learner.privacy = PrivacyAccount()
        learner.state.count_earlier({"tokens": 0, "privacy": {"num_steps": earlier_steps, "min_noise": 0.0}})
        learner.privacy.count_step(noise=1.0)
        assert learner.privacy.min_noise == expected


def test_training_that_diverges_is_undone_in_all_slices(tmp_path: Path) -> None:
    signed, store = in_slices(tiny_run(tmp_path), 3)
    learner = learner_of(signed.manifest, store)
    start = learner.flat.theta.clone()
    learner.flat.theta.fill_(float("nan"))
    assert learner.state.end_round(2).tokens == 0
    assert torch.equal(learner.flat.theta, start)


@pytest.mark.parametrize("is_ema_better", [False, True])
def test_the_result_of_a_run_is_the_better_of_the_ema_and_the_last_weights(tmp_path: Path, is_ema_better: bool) -> None:
    signed, store = in_slices(tiny_run(tmp_path), 3)
    learner, batches = learner_of(signed.manifest, store, keeps_ema=True), batches_of(signed.manifest, store)
    for round in range(1, 7):
        step(learner, batches)
        learner.state.apply(learner.state.end_round(round), [])
    for _ in range(10):
        step(learner, batches)
    if is_ema_better:
        learner.flat.theta.neg_()
    expected = (learner.state.result if is_ema_better else learner.flat.theta).clone()
    learner.state.end_training()
    loss = learner.state.keep_better_result()
    assert torch.equal(learner.state.result, expected)
    assert loss == learner.evaluate()


def test_adopted_weights_replace_the_ema_too(run: Run) -> None:
    learner = learner_of(run[0].manifest, run[1], keeps_ema=True)
    other = learner.flat.theta + 1.0
    learner.state.adopt(learner.flat.views(other), 5)
    assert torch.equal(learner.state.result, other)


def test_the_seed_of_the_loss_check_changes_even_if_the_first_weights_never_do(learner: FullModelLearner) -> None:
    """The first weights are the embeddings of tokens that the data may not have."""
    seeds = set()
    for _ in range(3):
        seeds.add(learner.state.secret_seed(slice(None)))
        learner.state.replica.base[2048:] += 1e-6
    assert len(seeds) == 3


def test_weights_that_diverge_after_the_last_exchange_are_discarded(learner: FullModelLearner) -> None:
    before = learner.flat.theta.clone()
    learner.flat.theta[0] = torch.nan
    learner.state.end_training()
    assert torch.equal(learner.flat.theta, before)
    assert torch.equal(learner.state.result, before)


@pytest.mark.parametrize("lr", [1e-2, 1e-6])
def test_a_peer_that_has_packed_no_training_judges_quantization_by_its_first_steps(tmp_path: Path, lr: float) -> None:
    signed, store = tiny_run(tmp_path, inner__lr=lr)
    learner = learner_of(signed.manifest, store)
    learner.state.apply(learner.state.end_round(1), [])
    assert not learner.state.tolerates_quantization()
    step(learner, batches_of(signed.manifest, store))
    assert learner.state.tolerates_quantization() == (lr == 1e-2)
