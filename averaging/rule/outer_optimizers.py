"""The outer optimizers: how the training between two exchanges, and the mean with the partners, become new weights.

    φ   the weights after the last outer step
    θ   the weights after the inner steps since then
    Δ   θ − φ; the papers call −Δ the pseudo-gradient, or outer gradient

An outer step has two halves, with the exchange between them:

    before_exchange(θ, φ)  ─►  the mean with the partners, weighted by tokens  ─►  after_exchange(mean)  ─►  the new φ

Each slice of the weights has its own optimizer. `Slice` (slice.py) does everything else: codec, defence, and keeping the inner
steps that are taken during the exchange.
docs/guides/methods.md says what differs from the papers, and docs/contributors/recipes.md how to add a method.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from averaging.rule.swarm_size import SwarmSize
from protocol.run.step_rule import outer_momentum_fraction

_CHUNK = 1 << 20


@dataclass(kw_only=True)
class OuterOptimizer:
    """The base class, which is plain averaging (local SGD). The methods get fp32 vectors [N] in RAM.

    Args:
        hyperparameters: see `OuterMethod`.
        state: a vector [N] for each entry of `STATE`. They are saved in checkpoints, and set to zero when the weights are replaced.
        shapes: of all trained tensors, in the order in which they form the vector of weights.
        span: the place of this optimizer's N weights in that vector. It may begin and end inside a tensor.
        num_steps: the finished outer steps in `state`, as for Adam's bias correction. It is saved and set to zero with `state`.
        period: the number of this outer step in the whole run, from 0, as for a schedule. It follows from the round, so it
            is also right on a peer that has skipped rounds, or has started from a snapshot.
    """

    STATE: ClassVar[Mapping[str, torch.dtype]] = {}

    hyperparameters: Mapping[str, float]
    state: Mapping[str, Tensor]
    swarm_size: SwarmSize
    shapes: Mapping[str, torch.Size]
    span: slice
    num_steps: int = 0
    period: int = 0

    def before_exchange(self, theta: Tensor, phi: Tensor, *, num_inner_steps: int) -> None:
        """Change `theta` in place to what is sent and averaged. `num_inner_steps` have led from φ to θ."""

    def after_exchange(self, mean: Tensor) -> Tensor:
        """The new φ. `mean` must not be changed. Without a partner, it is what this peer has sent.

        This is skipped if the peer has no training of its own to contribute. It then only takes the mean.
        """
        return mean


class LocalMomentum(OuterOptimizer):
    """Our own method: each peer applies momentum to its own pseudo-gradient, before the exchange.

        v ← μ·v + Δ
        φ ← mean(θ + b·v)

    μ is `momentum`. b and the inner learning rate grow with the size of the swarm (swarm_size.py). A peer that trains alone
    has b = 0, and so trains as it would without llm-node.

    The pull towards the partners never enters v. It is large between peers of unequal speed, and momentum would make them
    overshoot. It would also multiply the harm of a Byzantine peer.
    """

    STATE: ClassVar = {"momentum": torch.bfloat16}

    def before_exchange(self, theta: Tensor, phi: Tensor, *, num_inner_steps: int) -> None:
        momentum = self.state["momentum"]
        if not (full_step := self.swarm_size.gains.momentum_step):
            if momentum.any():  # it may be in a file, which each write wears out
                momentum.zero_()
            return
        fraction = outer_momentum_fraction(num_inner_steps)
        mu = self.hyperparameters["momentum"] ** fraction
        b = full_step * fraction
        chunks = (torch.split(vector, _CHUNK) for vector in (theta, phi, momentum))  # to save memory
        for weights, start, stored in zip(*chunks, strict=True):
            v = (weights - start).add_(stored, alpha=mu)
            stored.copy_(v)
            weights.add_(v.mul_(b))


class DiLoCo(OuterOptimizer):
    """SGD with Nesterov momentum on the mean pseudo-gradient of all peers (Douillard et al., arXiv 2311.08105, algorithm 1).

        g ← φ − mean(θ)
        v ← μ·v + g
        φ ← φ − η·(g + μ·v)

    η is `lr`, and μ is `momentum`. In the paper, all peers have the same φ, so g is the mean of −Δ. If a peer has missed an
    exchange, g also pulls it back to the others.
    """

    STATE: ClassVar = {"phi": torch.float32, "momentum": torch.float32}

    def before_exchange(self, theta: Tensor, phi: Tensor, *, num_inner_steps: int) -> None:
        self.state["phi"].copy_(phi)

    def after_exchange(self, mean: Tensor) -> Tensor:
        eta = self.hyperparameters["lr"]
        mu = self.hyperparameters["momentum"]
        phi = self.state["phi"]
        g = phi - mean
        v = self.state["momentum"].mul_(mu).add_(g)
        return phi.sub_(g.add_(v, alpha=mu), alpha=eta)


class NoLoCo(OuterOptimizer):
    """Momentum on the mean of a random pair, with a pull towards the partner (Kolehmainen et al., arXiv 2506.10911).

        δ ← α·δ + β·mean(Δ) + γ·(mean(φ) − φ)
        φ ← φ + δ

    α is `momentum`, β is `lr`, and γ is `pull` times β. The authors' code has γ = β. The paper prints −β, but its appendix
    and that code have +β. Pairs converge only if γ < 2·(1 − α²).

    The paper sends both φ and Δ. We send only x = φ + (β/γ)·Δ, because the last two terms equal γ·(mean(x) − φ).
    """

    STATE: ClassVar = {"phi": torch.float32, "momentum": torch.float32}

    def before_exchange(self, theta: Tensor, phi: Tensor, *, num_inner_steps: int) -> None:
        self.state["phi"].copy_(phi)
        theta.lerp_(phi, 1.0 - 1.0 / self.hyperparameters["pull"])

    def after_exchange(self, mean: Tensor) -> Tensor:
        alpha = self.hyperparameters["momentum"]
        gamma = self.hyperparameters["pull"] * self.hyperparameters["lr"]
        phi = self.state["phi"]
        delta = self.state["momentum"].mul_(alpha).add_(mean - phi, alpha=gamma)
        return phi.add_(delta)


OUTER_OPTIMIZERS: dict[str, type[OuterOptimizer]] = {
    "local-momentum": LocalMomentum,
    "noloco": NoLoCo,
    "diloco": DiLoCo,
}
"""The outer optimizers, by the names in `OUTER_METHODS` (protocol/run/sync_methods.py)."""
