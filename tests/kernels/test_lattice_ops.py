"""The operations on all weights: C and torch give the same bits, and both follow the averaging rule."""

from collections.abc import Callable
from typing import NamedTuple

import pytest
import torch
from torch import Tensor

from kernels import lattice, lattice_ops
from kernels.lattice_ops import PayloadPair
from tests.kernels.vectors import normal

SIZES = [1, 255, 256, 257, 5 * 256 + 100]
needs_library = pytest.mark.skipif(
    lattice_ops._library() is None,
    reason="kernels/lattice_ops.c is not compiled; install a C compiler, then run `make clean test`",
)


@pytest.fixture(params=["torch", pytest.param("C", marks=needs_library)])
def language(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the test with the operations in torch, and again with those in C."""
    if request.param == "torch":
        monkeypatch.setattr(lattice_ops, "_library", lambda: None)


class Weights(NamedTuple):
    """The vectors of one replica, named as in kernels/lattice_ops.py."""

    theta: Tensor
    base: Tensor
    distance: Tensor


def trained(numel: int, seed: int, *, scale: float = 1e-4) -> Weights:
    """A replica in the middle of a run. Replicas with different seeds differ by about `scale`."""
    base = normal(numel, 0.02, 0)
    return Weights(base + normal(numel, scale, seed), base, torch.zeros(lattice.num_blocks(numel)))


def packed(weights: Weights, *, drift: float = 0.0) -> Tensor:
    payload = torch.full((lattice.payload_bytes(weights.theta.numel()),), 0xA5, dtype=torch.uint8)
    lattice_ops.pack(*weights, payload, drift=drift)
    return payload


def whole_round(numel: int, change: Callable[[Tensor], object]) -> list[Tensor]:
    """All results of two rounds with two partners. `change` damages the weights of one and the payload of the other."""
    weights, partners = trained(numel, 1), [trained(numel, seed) for seed in (3, 5)]
    results = []
    for drift in (0.0, 1.0):
        change(partners[0].theta)
        ours, *theirs = (packed(values, drift=drift) for values in (weights, *partners))
        change(theirs[1])
        coarser = lattice.encode(weights.base, 3 * weights.distance)
        results += [
            ours,
            *theirs,
            *(lattice_ops.measure(weights.base, PayloadPair(ours, payload)) for payload in theirs),
        ]
        weights.theta.add_(normal(numel, 1e-5, 7))
        lattice_ops.average(
            weights.theta, weights.base, [(PayloadPair(ours, theirs[0]), 0.25), (PayloadPair(coarser, theirs[1]), 0.4)]
        )
        results += [tensor.clone() for tensor in weights]
    return results


def nothing(_: Tensor) -> None:
    pass


def break_first_value(x: Tensor) -> None:
    """Make the first weight very large, or the first step of a payload NaN."""
    if x.dtype == torch.uint8:
        x[:2] = 0xFF
    else:
        x[0] = 1e10


@needs_library
@pytest.mark.usefixtures("six_threads")
@pytest.mark.parametrize("change", [nothing, break_first_value, lambda x: x[: x.numel() // 2].zero_()])
@pytest.mark.parametrize("numel", SIZES)
def test_c_gives_the_same_bits_as_torch(
    numel: int, change: Callable[[Tensor], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    in_c = whole_round(numel, change)
    monkeypatch.setattr(lattice_ops, "_CHUNK", 512)
    in_threads = whole_round(numel, change)
    monkeypatch.setattr(lattice_ops, "_library", lambda: None)
    in_torch = whole_round(numel, change)
    for one, other, reference in zip(in_c, in_threads, in_torch, strict=True):
        assert torch.equal(one, reference)
        assert torch.equal(one, other)


@pytest.mark.usefixtures("language")
@pytest.mark.parametrize("numel", SIZES)
def test_a_step_follows_the_averaging_rule(numel: int) -> None:
    weights, partner = trained(numel, 1), trained(numel, 3)
    ours, theirs, before = packed(weights), packed(partner), weights.theta.double()
    difference = lattice.as_sent(partner.theta, theirs).double() - lattice.as_sent(weights.theta, ours).double()
    squares = lattice_ops.measure(weights.base, PayloadPair(ours, theirs))
    assert float(squares.sum()) == pytest.approx(float(difference.square().sum()), rel=1e-4)
    progress, mean = normal(numel, 1e-4, 7), before + 0.4 * difference
    weights.theta.add_(progress)
    only_mean = weights.base.clone()
    lattice_ops.average(only_mean, only_mean, [(PayloadPair(ours, theirs), 0.4)])
    lattice_ops.average(weights.theta, weights.base, [(PayloadPair(ours, theirs), 0.4)])
    torch.testing.assert_close(weights.base.double(), mean, rtol=0, atol=1e-8)
    torch.testing.assert_close(weights.theta.double(), mean + progress, rtol=0, atol=1e-8)
    assert torch.equal(only_mean, weights.base)


@pytest.mark.usefixtures("language")
def test_an_unreadable_block_is_ignored_and_the_others_are_averaged() -> None:
    weights, partner = trained(1000, 1), trained(1000, 3)
    ours, theirs, before = packed(weights), packed(partner), weights.theta.clone()
    theirs[2:4] = 0xFF  # the step of the second block is NaN
    assert (lattice_ops.measure(weights.base, PayloadPair(ours, theirs)) < 0).tolist() == [False, True, False, False]
    lattice_ops.average(weights.theta, weights.base, [(PayloadPair(ours, theirs), 0.5)])
    is_same = weights.base == before
    assert is_same[256:512].all()
    assert not is_same[:256].any()


@pytest.mark.usefixtures("language")
def test_the_expected_distance_grows_with_the_motion_of_our_own_weights() -> None:
    weights = Weights(torch.full((600,), 0.5), torch.full((600,), 0.5), torch.zeros(3))
    for moved, drift, expected in [
        (0.1, 0.0, 0.2),  # at first twice the motion
        (0.05, 0.0, 0.2),
        (0.05, 1.0, 0.25),  # after a round without a partner it grows by the motion
        (0.4, 0.0, 0.4),  # at least the motion
        (0.4, 1.0, 0.8),
        (0.4, 1.0, 0.9),  # but at most to the largest weight
    ]:
        weights.base.fill_(0.5)
        weights.theta.fill_(0.5 + moved)
        packed(weights, drift=drift)
        torch.testing.assert_close(weights.distance, torch.full((3,), expected))
