"""Noise that protects a volunteer's text: how much a sequence can change, what is stated, and what is not published."""

import itertools
import math
from pathlib import Path
from statistics import NormalDist

import numpy as np
import pytest
import torch
from torch import nn

from bootstrap.creation.new_run import make_run
from bootstrap.creation.run_request import RunRequest
from model.data.batches import Windows
from model.training.privacy import MAX_NORM, NoisyGradient, check_noise, epsilon
from protocol.blobs.store import BlobStore
from protocol.errors import UserError, first_leaf
from protocol.run.signed_manifest import SignedManifest
from tests.node.runs import TINY, tiny_run, with_settings, write_corpus
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER


def mean_gradient(sequences: list[list[float]], *, noise: float) -> torch.Tensor:
    """The noisy mean of these gradients."""
    parameter = nn.Parameter(torch.zeros(len(sequences[0])))
    noisy = NoisyGradient([parameter], noise=noise)
    for gradient in sequences:
        parameter.grad = torch.tensor(gradient)
        noisy.add()
    noisy.finish(len(sequences))
    assert parameter.grad is not None
    return parameter.grad


def test_each_sequence_has_a_limited_influence() -> None:
    small, large, broken = [0.3, 0.0, -0.4], [0.0, 5e6, 0.0], [math.nan, math.inf, 1.0]
    assert mean_gradient([small, large], noise=0.0).tolist() == pytest.approx([0.15, 0.5 * MAX_NORM, -0.2])
    for strange in (large, broken):
        change = mean_gradient([small, strange], noise=0.0) - mean_gradient([small, [0.0, 0.0, 0.0]], noise=0.0)
        assert float(change.norm()) <= 0.5 * MAX_NORM + 1e-6


def test_the_noise_has_the_stated_strength() -> None:
    nothing = [0.0] * 40_000
    assert float(mean_gradient([nothing] * 4, noise=2.0).std()) == pytest.approx(2.0 * MAX_NORM / 4, rel=0.05)


@pytest.mark.parametrize("bit", [32, 62, 255])
def test_noise_and_drawn_sequences_depend_on_a_key_of_256_bits(monkeypatch: pytest.MonkeyPatch, bit: int) -> None:
    """torch's generator for CPUs uses only 32 bits of its seed, so all seeds could be tried."""
    batches = Windows(np.arange(10_000, dtype=np.uint16), seed=0, sequence_tokens=10)

    def outcome(key: int) -> tuple[torch.Tensor, torch.Tensor]:
        monkeypatch.setattr("secrets.randbits", lambda bits: key % (1 << bits))
        return mean_gradient([[0.0] * 100], noise=1.0), batches.draw_secretly(100)

    assert all(map(torch.equal, outcome(12345), outcome(12345), strict=True))
    assert not any(map(torch.equal, outcome(12345), outcome(12345 + (1 << bit)), strict=True))


@pytest.mark.slow
def test_epsilon_is_an_upper_bound_and_close_to_the_exact_value() -> None:
    """If each step uses all sequences, δ is known exactly for each ε (Balle and Wang, arXiv 1805.06530, theorem 8)."""
    num_steps, noise = 25, 10.0
    found, delta = epsilon(noise=noise, num_steps=num_steps, step_sequences=1000, num_sequences=1000)
    total = noise / math.sqrt(num_steps)

    def exact_delta(value: float) -> float:
        normal = NormalDist()
        return normal.cdf(0.5 / total - value * total) - math.exp(value) * normal.cdf(-0.5 / total - value * total)

    assert delta == 1e-4
    assert exact_delta(found) < delta < exact_delta(0.8 * found)
    assert epsilon(noise=0.0, num_steps=1, step_sequences=1, num_sequences=9)[0] == math.inf


def test_noise_is_refused_where_it_protects_nothing(tmp_path: Path) -> None:
    signed, _ = tiny_run(tmp_path)
    with pytest.raises(UserError, match="public text; join without --noise"):
        check_noise(signed.manifest, 1.0)


@pytest.mark.slow
def test_a_peer_with_noise_learns_and_does_not_publish_its_training_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seeds = itertools.count()
    monkeypatch.setattr("secrets.randbits", lambda bits: next(seeds))  # always the same noise
    corpus, store = write_corpus(tmp_path / "corpus"), BlobStore(tmp_path / "blobs")
    request = RunRequest(
        name="private",
        organiser=ORGANISER.peer_id,
        model="1m",
        data=["local"],
        heldout=str(corpus),
        heldout_tokens=256,
        overrides=with_settings(TINY, inner__step_sequences=8, sync__round_s=20.0, sync__min_peers=1),
    )
    manifest = make_run(request, store)
    check_noise(manifest, 0.2)
    swarm = VirtualSwarm((SignedManifest.sign(manifest, ORGANISER), store), tmp_path)
    swarm.train("a", "b", local_data=corpus, noise=0.2, max_rounds=3)
    for name in ("a", "b"):
        summary, progress = swarm.summaries[name], swarm.peers[name].progress
        assert summary.heldout_loss_start is not None
        assert summary.heldout_loss_end is not None
        assert summary.heldout_loss_end < summary.heldout_loss_start - 0.1
        assert progress.train_loss is None
        assert "protected with ε" in summary.privacy
    with pytest.raises(ExceptionGroup) as caught:
        swarm.train("a", local_data=corpus, max_rounds=1)
    assert "join with --noise 0.2 again" in str(first_leaf(caught.value))
    swarm.train("c", local_data=corpus, max_rounds=1)
    swarm.train("c", local_data=corpus, noise=1.0, max_rounds=1)
    assert "not protected" in swarm.summaries["c"].privacy


@pytest.mark.slow
def test_no_privacy_is_spent_before_the_first_step() -> None:
    assert epsilon(noise=0.0, num_steps=0, step_sequences=1, num_sequences=9)[0] == 0.0


@pytest.mark.slow
@pytest.mark.expects_warning("the model hardly learns")
def test_noise_that_prevents_learning_gets_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    manifest = tiny_run(tmp_path)[0].manifest
    check_noise(manifest.model_copy(update={"data": manifest.data.model_copy(update={"kind": "local"})}), 100.0)
    assert "the model hardly learns" in caplog.text
