"""Rounding must not ruin the small running variances of a script's BatchNorm."""

import contextlib
from unittest.mock import Mock

import torch

from averaging.rule.slice import RemoteUpdate
from model.training.flat_parameters import FlatWeights
from node.rounds.training_state import TrainingState
from protocol.identity import PeerId
from protocol.run.manifest import SyncSpec
from tests.node.virtual_swarm import VirtualCompute


def state_with(variances: torch.Tensor, means: torch.Tensor) -> TrainingState:
    shapes = {"norm.running_mean": means.shape, "norm.running_var": variances.shape}
    flat = FlatWeights(shapes, torch.cat((torch.zeros_like(means), variances)), num_buffer_values=2 * len(means))
    learner = Mock(changing=lambda span: contextlib.nullcontext(), sample_loss=lambda span, values: None)
    state = TrainingState(
        learner, flat, sync=SyncSpec(), num_slices=1, keeps_ema=False, compute=VirtualCompute(seconds_per_call=0.0)
    )
    flat.views(flat.theta)["norm.running_mean"].copy_(means)
    state.count_step(1)
    return state


def test_a_small_variance_beside_large_means_stays_near_the_true_mean() -> None:
    dice = torch.Generator().manual_seed(0)
    variances = torch.linspace(0.02, 1.0, 128)
    own, other = (state_with(factor * variances, torch.randn(128, generator=dice)) for factor in (1.0, 0.7))
    theirs = RemoteUpdate(peer=PeerId("other"), round=0, tokens=1, payload=other.end_round(1).payload)
    assert own.apply(own.end_round(1), [theirs]).kind != "refused"
    for vector in (own.flat.theta, own.result):
        assert (own.flat.views(vector)["norm.running_var"] / variances).min() >= 0.5
