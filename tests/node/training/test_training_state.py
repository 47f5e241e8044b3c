"""The training state: checkpoints, snapshots, the EMA, and rounds that diverge."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from model.formats.checkpoint import load_newest, save_checkpoint
from tests.node.runs import in_slices, tiny_run
from tests.node.training.trainers import batches_of, step, trainer_of


@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_training_from_a_checkpoint_gives_exactly_the_same_weights(tmp_path: Path, optimizer: str) -> None:
    signed, store = tiny_run(tmp_path, inner__optimizer=optimizer)
    first, batches = trainer_of(signed.manifest, store), batches_of(signed.manifest, store)
    for _ in range(5):
        step(first, batches)
    first.apply(first.end_round(1), [])
    step(first, batches)
    tensors, meta = first.checkpoint()
    saved = {name: tensor.clone() for name, tensor in tensors.items()}

    second = trainer_of(signed.manifest, store)
    second.restore(saved, meta)
    again = batches_of(signed.manifest, store)
    again.cursor = batches.cursor
    for _ in range(2):
        assert step(first, batches).loss == step(second, again).loss
    assert torch.equal(first.flat.theta, second.flat.theta)
    assert (second.round, second.steps_in_round, second.tokens) == (first.round, first.steps_in_round, first.tokens)


def test_users_and_new_peers_get_the_ema_of_the_weights(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    trainer, other = (trainer_of(signed.manifest, store, keeps_ema=True) for _ in range(2))
    for next_round, share in ((8, 1.0), (16, 0.5), (800, 1 / 16)):
        step(trainer, batches_of(signed.manifest, store, seed=next_round))
        update = trainer.end_round(next_round)
        expected = trainer.result.lerp(trainer.replica.base, share)
        trainer.apply(update, [])
        assert torch.equal(trainer.result, expected)
    other.restore(*trainer.checkpoint())
    assert torch.equal(other.result, trainer.result)
    other.adopt(trainer.read_snapshot(trainer.snapshot()), 801)
    assert torch.equal(other.replica.base, trainer.result)


@pytest.mark.parametrize(("optimizer", "factor"), [("muon", 2.0), ("adamw", 1.0)])
def test_a_peer_in_a_swarm_takes_larger_steps_with_less_weight_decay(
    tmp_path: Path, optimizer: str, factor: float
) -> None:
    signed, store = tiny_run(tmp_path, inner__optimizer=optimizer)
    distances, decays = [], []
    for size in (1.0, 8.0):
        trainer = trainer_of(signed.manifest, store)
        trainer.replica.swarm_size.value, start = size, trainer.flat.theta.clone()
        step(trainer, batches_of(signed.manifest, store))
        trainer.end_round(1)
        distances.append(float((trainer.flat.theta - start).norm()))
        decays.append([group["weight_decay"] for group in trainer.optimizer.param_groups[-2:]])
    assert distances[1] == pytest.approx(factor * 1.18 * distances[0], rel=0.01)
    assert decays == [[0.1, 0.0], [pytest.approx(0.1 / (factor * 1.36)), 0.0]]


def test_outer_momentum_and_swarm_size_survive_a_restart(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    trainer, restarted = (trainer_of(signed.manifest, store) for _ in range(2))
    trainer.replica.swarm_size.value = 8.0
    step(trainer, batches_of(signed.manifest, store))
    trainer.end_round(1)
    save_checkpoint(tmp_path / "saved", *trainer.checkpoint(), generation=1)
    saved, before = load_newest(tmp_path / "saved"), trainer.flat.theta.clone()
    assert saved is not None
    restarted.restore(saved.tensors, saved.meta)
    for each in (trainer, restarted):
        each.end_round(2)
    assert torch.equal(restarted.flat.theta, trainer.flat.theta)
    assert not torch.equal(trainer.flat.theta, before)


def test_adopting_a_snapshot_replaces_the_weights_and_resets_the_optimizer_and_the_round(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    donor, other = trainer_of(signed.manifest, store), trainer_of(signed.manifest, store)
    batches = batches_of(signed.manifest, store)
    for _ in range(5):
        step(donor, batches)
    donor.apply(donor.end_round(1), [])
    for _ in range(3):
        step(other, batches)
    assert other.optimizer.state
    other.adopt(other.read_snapshot(donor.snapshot()), 7)
    assert torch.equal(other.flat.theta, donor.replica.base)
    assert other.round == 7
    assert not other.optimizer.state
    assert other.end_round(8).tokens == 0


def test_a_round_that_ends_with_infinite_weights_is_discarded(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    trainer = trainer_of(signed.manifest, store)
    start, batches = trainer.flat.theta.clone(), batches_of(signed.manifest, store)
    step(trainer, batches)
    trainer.flat.theta[3] = trainer.gradients.vector[3] = float("nan")
    trainer.apply(trainer.end_round(1), [])
    assert trainer.num_divergences == 1
    assert torch.equal(trainer.flat.theta, start)
    assert step(trainer, batches).loss > 0
    assert trainer.flat.theta.isfinite().all()


def test_a_session_without_training_does_not_count_as_unprotected(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    trainer = trainer_of(signed.manifest, store)
    trainer.least_noise = 1.0
    for tokens, expected in ((0, 1.0), (64, 0.0)):
        trainer.count_earlier({"tokens": tokens, "least_noise": 0.0})
        assert trainer.least_noise == expected


def test_training_that_diverges_is_undone_in_all_slices(tmp_path: Path) -> None:
    signed, store = in_slices(tiny_run(tmp_path), 3)
    trainer = trainer_of(signed.manifest, store)
    start = trainer.flat.theta.clone()
    trainer.flat.theta.fill_(float("nan"))
    assert trainer.end_round(2).tokens == 0
    assert torch.equal(trainer.flat.theta, start)


@pytest.mark.parametrize("is_ema_better", [False, True])
def test_the_result_of_a_run_is_the_better_of_the_ema_and_the_last_weights(tmp_path: Path, is_ema_better: bool) -> None:
    signed, store = in_slices(tiny_run(tmp_path), 3)
    trainer, batches = trainer_of(signed.manifest, store, keeps_ema=True), batches_of(signed.manifest, store)
    for round in range(1, 7):
        step(trainer, batches)
        trainer.apply(trainer.end_round(round), [])
    for _ in range(10):
        step(trainer, batches)
    if is_ema_better:
        trainer.flat.theta.neg_()
    expected = (trainer.result if is_ema_better else trainer.flat.theta).clone()
    trainer.end_training()
    loss = trainer.keep_better_result()
    assert torch.equal(trainer.result, expected)
    assert loss == trainer.evaluate()
