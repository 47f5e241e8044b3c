"""What the updates of public partners can change in a slice, and updates that arrive one after the other."""

from dataclasses import replace

import pytest
import torch
from averaging.defence.recent_progress import SAMPLE_BLOCKS, secret_of
from torch import Tensor

from averaging.config import DEFAULT_CONFIG
from averaging.defence.admission import Admission
from averaging.rule.slice import RemoteUpdate
from kernels import lattice
from protocol.identity import PeerId
from tests.averaging.replicas import NUMEL, OneSlice, new_replica, noise, packed, train

STRANGER = PeerId("stranger")


def victim_with_path(numel: int = NUMEL) -> tuple[OneSlice, list[Tensor]]:
    """A replica that has trained alone and whose loss check passes everything, with its weights after each exchange."""
    victim = OneSlice(noise(0, 0.02, numel), admission=Admission(), loss=lambda weights: 1.0)
    path = []
    for round in range(4):
        train(victim, round + 1)
        victim.apply(victim.pack(round=0, tokens=100), [])
        path.append(victim.base.clone())
    return victim, path


def public_update(weights: Tensor, *, tokens: int = 100, distance: float = 3e-3) -> RemoteUpdate:
    payload = lattice.encode(weights, torch.full((lattice.num_blocks(len(weights)),), distance))
    return RemoteUpdate(peer=STRANGER, round=0, tokens=tokens, payload=payload.numpy().data, is_trusted=False)


def offer(victim: OneSlice, update: RemoteUpdate, *, seed: int = 99) -> str:
    train(victim, seed)
    return victim.apply(victim.pack(round=0, tokens=100), [update]).kind


@pytest.mark.parametrize("numel", [NUMEL, 2 * SAMPLE_BLOCKS * lattice.BLOCK + 7])
def test_old_weights_are_refused_and_do_not_raise_the_gains(numel: int) -> None:
    victim, path = victim_with_path(numel)
    assert offer(victim, public_update(path[-3])) == "refused"
    assert victim.swarm_size.value == 1.0


def test_the_initial_weights_are_refused_in_the_first_exchange() -> None:
    victim = OneSlice(noise(0, 0.02), admission=Admission(), loss=lambda weights: 1.0)
    assert offer(victim, public_update(noise(0, 0.02), distance=1.3e-3)) == "refused"


def test_an_honest_partner_that_uses_our_updates_is_used_even_if_all_steps_are_independent() -> None:
    victim, path = victim_with_path()
    honest = path[-1].clone()
    for round in range(20):
        honest += noise(200 + round, 1e-3)
        ours = victim.base + noise(100 + round, 1e-3)
        tokens = 100 if round >= 6 else 0  # at first its updates count for nothing, so it has fallen behind
        assert offer(victim, public_update(honest, tokens=tokens), seed=100 + round) != "refused"
        honest = (honest + ours) / 2


def test_beside_a_trusted_partner_a_public_one_hardly_raises_the_gains() -> None:
    (victim, path), (friend, _) = victim_with_path(), victim_with_path()
    victim.swarm_size.value = 2.5  # it changes only slowly
    train(victim, 98)
    train(friend, 99)
    public = public_update(path[-1] + noise(50, 1e-3))
    victim.apply(victim.pack(round=0, tokens=100), [packed(friend, 1), public])
    assert 2.0 < victim.swarm_size.value < 2.6  # three equal peers would give 3


def test_the_secret_depends_on_more_than_the_first_weights() -> None:
    weights = noise(0, 0.02)
    assert secret_of(weights) != secret_of(torch.cat([weights[: NUMEL // 2], noise(1, 0.02)[NUMEL // 2 :]]))


def test_a_slow_partner_is_not_refused_for_lagging() -> None:
    victim, path = victim_with_path()
    assert offer(victim, public_update(path[-3], tokens=10)) != "refused"


def test_a_partner_that_has_trained_apart_is_used_but_undoes_little_progress() -> None:
    victim, path = victim_with_path()
    assert offer(victim, public_update(path[-3] + noise(50, 2e-3))) != "refused"
    way = path[-1] - path[-3]
    undone = float((path[-1] + noise(99, 1e-3) - victim.base) @ way / (way @ way))
    max_lag = DEFAULT_CONFIG.defence.lag.max_lag
    assert 0.0 < undone < max_lag / 2 * 0.5  # its share is at most a half, and clipping halves that


def test_unreadable_blocks_with_huge_steps_do_not_make_our_rounding_ever_coarser() -> None:
    victim, _ = victim_with_path()
    num_blocks = lattice.num_blocks(NUMEL)
    for round in range(8):
        update = public_update(victim.base + noise(200 + round, 1e-3))
        payload = torch.frombuffer(update.payload, dtype=torch.uint8)
        payload[:8].view(torch.bfloat16).fill_(1000.0)
        payload[2 * num_blocks :][:8].view(torch.int16).fill_(12345)
        assert offer(victim, update, seed=100 + round) != "refused"
    assert float(victim.state_dict()["distance"].max()) < 1e-2


def test_a_public_partner_changes_neither_the_limits_nor_the_rounding_for_trusted_ones() -> None:
    found = []
    for has_public in (False, True):
        (victim, path), (friend, _) = victim_with_path(), victim_with_path()
        train(victim, 98)
        train(friend, 99)
        own = victim.pack(round=0, tokens=100)
        public = [public_update(path[-1] + noise(50, 2e-3))] * has_public
        outcome = victim.apply(own, [packed(friend, 1), *public])
        assert all(verdict.weight > 0.0 for verdict in outcome.verdicts.values())
        found.append((victim.admission.state_dict(), victim.state_dict()["distance"].tolist()))
    assert found[0] == found[1]


def test_an_early_update_moves_the_weights_at_once_and_does_not_change_the_mean() -> None:
    replicas = [new_replica() for _ in range(4)]
    for replica, seed in zip(replicas, (1, 1, 2, 3), strict=True):
        train(replica, seed)
    early, together = replicas[:2]
    first, second = packed(replicas[2], 2), replace(packed(replicas[3], 3), tokens=300)
    own = early.pack(round=0, tokens=100)
    early.add(own, [first])
    assert (early.theta - replicas[2].theta).norm() < 0.6 * (together.theta - replicas[2].theta).norm()
    early.apply(own, [first, second])
    together.apply(together.pack(round=0, tokens=100), [first, second])
    assert torch.equal(early.base, together.base)
    assert torch.allclose(early.theta, together.theta, atol=1e-7)
