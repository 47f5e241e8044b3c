"""The trainer of a whole model: checkpoints, snapshots, rounds that diverge, little memory, and several devices."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import multiprocessing
import os
import signal
from pathlib import Path
from typing import Any

import pytest
import torch

from model.data.shards import RoundBatches, ShardIndex, decode_tokens
from model.formats.checkpoint import load_newest, save_checkpoint
from node.state.snapshots import Checkpoints
from node.training.rounds import RETRY_S, BatchSteps
from node.training.trainer import Recipe, StepStats, Trainer
from protocol.blobs import BlobStore
from protocol.errors import UserError
from protocol.identity import BlobId
from protocol.manifest import InitialStateSpec, Manifest
from tests.node.runs import tiny_run
from tests.node.virtual_swarm import StepCompute, VirtualCompute, recording
from tests.protocol.samples import virtual


def trainer_of(manifest: Manifest, store: BlobStore, **recipe: Any) -> Trainer:
    heldout = decode_tokens(store.read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)
    return Trainer(manifest, heldout=heldout, recipe=Recipe(**recipe))


def batches_of(manifest: Manifest, store: BlobStore, *, seed: int = 1) -> RoundBatches:
    assert manifest.data.index is not None
    shard, _ = ShardIndex.unpack(store.read(BlobId(manifest.data.index))).entries[0]
    tokens = decode_tokens(store.read(BlobId(shard)), manifest.model.vocab_size)
    return RoundBatches(tokens, seed=seed, sequence_tokens=manifest.inner.sequence_tokens)


def step(trainer: Trainer, batches: RoundBatches) -> StepStats:
    *_, stats = trainer.step(batches)
    assert stats is not None
    return stats


@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_training_from_a_checkpoint_gives_exactly_the_same_weights(tmp_path: Path, optimizer: str) -> None:
    signed, store = tiny_run(tmp_path, inner__optimizer=optimizer)
    first, batches = trainer_of(signed.manifest, store), batches_of(signed.manifest, store)
    for _ in range(5):
        step(first, batches)
    first.end_round(1)
    first.apply([])
    step(first, batches)
    tensors, meta = first.checkpoint(batches)
    saved = {name: tensor.clone() for name, tensor in tensors.items()}

    second = trainer_of(signed.manifest, store)
    second.restore(saved, meta)
    again = batches_of(signed.manifest, store)
    again.cursor = meta["cursor"]
    for _ in range(2):
        assert step(first, batches).loss == step(second, again).loss
    assert torch.equal(first.flat.theta, second.flat.theta)
    assert (second.round, second.steps_in_round, second.tokens) == (first.round, first.steps_in_round, first.tokens)


@virtual
async def test_a_state_is_saved_rarely_to_spare_the_disk_and_always_when_leaving(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    signed, store = tiny_run(tmp_path)
    trainer, (events, recorded) = trainer_of(signed.manifest, store), recording()
    num_bytes = sum(tensor.nbytes for tensor in trainer.checkpoint(None)[0].values())
    monkeypatch.setattr("node.state.snapshots.BYTES_PER_S", num_bytes / 3600)
    checkpoints = Checkpoints(tmp_path / "saved", compute=VirtualCompute(seconds_per_call=0.0), events=events)
    for wait_s, final, num_saved in ((0, False, 1), (3500, False, 1), (0, True, 2), (3500, False, 2), (200, False, 3)):
        await asyncio.sleep(wait_s)
        await checkpoints.save(trainer, None, final=final)
        assert [name for name, _ in recorded] == ["checkpoint_saved"] * num_saved


def test_users_and_new_peers_get_the_mean_weights_of_the_last_rounds(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    trainer, other = (trainer_of(signed.manifest, store, keeps_mean=True) for _ in range(2))
    for next_round, share in ((8, 1.0), (16, 0.5), (800, 1 / 16)):
        step(trainer, batches_of(signed.manifest, store, seed=next_round))
        trainer.end_round(next_round)
        expected = trainer.result.lerp(trainer.replica.base, share)
        trainer.apply([])
        assert torch.equal(trainer.result, expected)
    other.restore(*trainer.checkpoint(None))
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
    save_checkpoint(tmp_path / "saved", *trainer.checkpoint(None), generation=1)
    saved, before = load_newest(tmp_path / "saved"), trainer.flat.theta.clone()
    assert saved is not None
    restarted.restore(saved.tensors, saved.meta)
    for each in (trainer, restarted):
        each.end_round(2)
    assert torch.equal(restarted.flat.theta, trainer.flat.theta)
    assert not torch.equal(trainer.flat.theta, before)


def test_measuring_the_loss_of_other_weights_does_not_change_ours(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    trainer, batches = trainer_of(signed.manifest, store), batches_of(signed.manifest, store)
    fresh = trainer.read_snapshot(trainer.snapshot())
    untrained = trainer.evaluate()
    for _ in range(10):
        step(trainer, batches)
    before = trainer.flat.theta.clone()
    assert trainer.evaluate(fresh) == untrained
    assert trainer.evaluate() < untrained
    assert torch.equal(trainer.flat.theta, before)


def test_adopting_a_snapshot_replaces_the_weights_and_resets_the_optimizer_and_the_round(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    donor, other = trainer_of(signed.manifest, store), trainer_of(signed.manifest, store)
    batches = batches_of(signed.manifest, store)
    for _ in range(5):
        step(donor, batches)
    donor.end_round(1)
    donor.apply([])
    for _ in range(3):
        step(other, batches)
    assert other.optimizer.state
    other.adopt(other.read_snapshot(donor.snapshot()), 7)
    assert torch.equal(other.flat.theta, donor.replica.base)
    assert other.round == 7
    assert other.tokens_in_round == 0
    assert not other.optimizer.state


def test_initial_weights_that_do_not_have_the_hash_in_the_manifest_are_refused(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    wrong = signed.manifest.model_copy(update={"initial_state": InitialStateSpec(seed=1, sha256="0" * 64)})
    with pytest.raises(UserError, match="initial_state"):
        trainer_of(wrong, store)


@pytest.mark.parametrize("on_card", [False, True])
def test_a_peer_with_little_memory_learns_without_optimizer_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, on_card: bool
) -> None:
    monkeypatch.setattr("node.training.initial_model.has_own_memory", lambda device: on_card)
    torch.manual_seed(0)  # weights in 16 bits are rounded at random
    signed, store = tiny_run(tmp_path)
    trainer, batches = trainer_of(signed.manifest, store, saves_memory=True), batches_of(signed.manifest, store)
    assert trainer.flat.theta.dtype == trainer.gradients.vector.dtype == (torch.bfloat16 if on_card else torch.float32)
    trainer.position, untrained = 1.0, trainer.evaluate()  # after the warm-up of the learning rate
    for _ in range(20):
        step(trainer, batches)
    trainer.end_round(1)
    assert trainer.evaluate() < untrained - 0.3
    assert trainer.evaluate() == pytest.approx(trainer.evaluate(trainer.read_snapshot(trainer.snapshot())), abs=1e-3)
    assert not trainer.optimizer.state
    gradient, sequences = trainer.gradients.vector.zero_(), batches.next(1)
    trainer.gradients.compute(sequences)
    expected = 1.9 * gradient
    trainer.gradients.compute(sequences)
    torch.testing.assert_close(gradient, expected)


@pytest.mark.parametrize("saves_memory", [False, True])
def test_a_round_that_ends_with_infinite_weights_is_discarded(tmp_path: Path, saves_memory: bool) -> None:
    signed, store = tiny_run(tmp_path)
    trainer = trainer_of(signed.manifest, store, saves_memory=saves_memory)
    start, batches = trainer.flat.theta.clone(), batches_of(signed.manifest, store)
    step(trainer, batches)
    trainer.flat.theta[3] = trainer.gradients.vector[3] = float("nan")
    trainer.end_round(1)
    trainer.apply([])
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


@pytest.mark.usefixtures("six_threads")
def test_threads_that_compute_different_sequences_give_the_same_gradient(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path, inner__step_sequences=8)
    trainer, sequences = trainer_of(signed.manifest, store), batches_of(signed.manifest, store).next(8)
    together = float(trainer.model.loss(sequences).detach())
    assert trainer.gradients.compute(sequences) == pytest.approx(together, abs=1e-5)
    gradient = trainer.gradients.vector.clone()
    for must_pause in (False, True):
        parts = trainer.gradients.compute_in_parts(sequences, must_pause=functools.partial(bool, must_pause))
        assert bool([*parts]) == must_pause
        torch.testing.assert_close(trainer.gradients.vector, gradient)


def test_if_memory_runs_out_fewer_sequences_are_computed_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    signed, store = tiny_run(tmp_path, inner__step_sequences=4)
    plain, small = trainer_of(signed.manifest, store), trainer_of(signed.manifest, store)
    most, compute = 2, small.model.loss

    def loss(tokens: torch.Tensor) -> torch.Tensor:
        if len(tokens) > most:
            raise RuntimeError("DefaultCPUAllocator: can't allocate memory: you tried to allocate 8000 bytes.")
        return compute(tokens)

    monkeypatch.setattr(small.model, "loss", loss)
    for _ in range(2):
        expected = step(plain, batches_of(signed.manifest, store))
        assert step(small, batches_of(signed.manifest, store)).loss == pytest.approx(expected.loss, abs=1e-5)
    assert small.gradients.sequences_at_once == 2
    assert [record.getMessage() for record in caplog.records] == [
        "memory ran out; for an hour, at most 2 sequences are computed at once"
    ]
    most = 4
    step(small, batches_of(signed.manifest, store))
    assert small.gradients.sequences_at_once == 2  # an hour after memory ran out
    small.gradients._grows_at_s = 0.0
    step(small, batches_of(signed.manifest, store))
    assert small.gradients.sequences_at_once == 4


@virtual
async def test_without_enough_memory_for_one_sequence_a_peer_ends_unless_it_has_already_trained(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    signed, store = tiny_run(tmp_path)
    trainer, batches, free_at_s = trainer_of(signed.manifest, store), batches_of(signed.manifest, store), float("inf")
    steps, compute = BatchSteps(trainer, StepCompute(0.0, 0.0)), trainer.model.loss
    clock = asyncio.get_running_loop().time

    def loss(tokens: torch.Tensor) -> torch.Tensor:
        if clock() < free_at_s:
            raise RuntimeError("CUDA out of memory. Tried to allocate 8000 bytes.")
        return compute(tokens)

    monkeypatch.setattr(trainer.model, "loss", loss)
    with pytest.raises(UserError, match="Tried to allocate 8000 bytes"):
        await steps.step(batches)
    assert "from now on this peer saves some" in caplog.messages[-1]
    free_at_s = 0.0
    await steps.step(batches)
    free_at_s = clock() + 1.5 * RETRY_S
    assert trainer._sample_loss(trainer.flat.theta) is None
    assert (await steps.step(batches))[0].tokens
    assert free_at_s < clock() < free_at_s + RETRY_S
    assert "trying again in five minutes" in caplog.messages[-1]


def test_a_step_is_dropped_if_the_weights_are_replaced_during_it(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path, inner__step_sequences=2)
    trainer = trainer_of(signed.manifest, store, sequences_at_once=1)
    parts = trainer.step(batches_of(signed.manifest, store), must_pause=lambda: True)
    assert next(parts) is None
    trainer.adopt(trainer.read_snapshot(trainer.snapshot()), 1)
    weights = trainer.flat.theta.clone()
    stats = next(parts)
    assert stats is not None
    assert stats.tokens == 0
    assert torch.equal(trainer.flat.theta, weights)


@pytest.mark.net
def test_two_devices_train_like_one_until_a_process_fails(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path, inner__step_sequences=5)
    one, two = trainer_of(signed.manifest, store), trainer_of(signed.manifest, store, devices=[torch.device("cpu")] * 2)
    (process,) = multiprocessing.active_children()
    assert process.pid is not None
    with contextlib.closing(two):
        for seed in range(3):
            own, same = (batches_of(signed.manifest, store, seed=seed) for _ in range(2))
            assert step(one, own).loss == pytest.approx(step(two, same).loss, abs=1e-5)
            os.kill(process.pid, signal.SIGINT)  # as Ctrl-C does, which must not end it before the peer
        torch.testing.assert_close(one.flat.theta, two.flat.theta, atol=1e-5, rtol=0)
        process.kill()
        process.join()
        with pytest.raises(UserError, match="choose a single device"):
            step(two, batches_of(signed.manifest, store))


@pytest.mark.gpu
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_a_graphics_card_trains_like_the_processor(tmp_path: Path, optimizer: str) -> None:
    signed, store = tiny_run(tmp_path, inner__optimizer=optimizer)
    own, card = (trainer_of(signed.manifest, store, devices=[torch.device(name)]) for name in ("cpu", "cuda"))
    for seed in range(5):
        losses = [step(trainer, batches_of(signed.manifest, store, seed=seed)).loss for trainer in (own, card)]
        assert losses[0] == pytest.approx(losses[1], rel=0.01)


def test_there_are_not_more_devices_than_sequences(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path, inner__step_sequences=1)
    trainer = trainer_of(signed.manifest, store, devices=[torch.device("cpu")] * 2)
    assert step(trainer, batches_of(signed.manifest, store)).loss > 0
