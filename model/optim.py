"""The inner optimizers.

There are three: AdamW (torch's fused kernel), Muon for the weight matrices of the layers with AdamW for all other
parameters, and one without state for peers with little memory.

Muon (Jordan et al. 2024) orthogonalises the momentum of each matrix, so that a step is about equally large in all
directions. Its steps are scaled to the size of AdamW's (arXiv 2502.16982), so both use the same learning rate.
torch.optim.Muon always computes in bfloat16, which is 200 times slower than fp32 on CPUs without bfloat16
instructions. So this module has its own version.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim.adamw import adamw

from kernels.outer_step import write_rounded
from kernels.threads import in_threads
from model.transformer import trained_parameters

NEWTON_SCHULZ = 3.4445, -4.7750, 2.0315
"""Coefficients a, b and c of the polynomial a·x + b·x³ + c·x⁵, which is applied to the singular values. It is steep at
zero, so that small values grow quickly."""
NUM_STEPS = 5
"""How often the polynomial is applied."""
BETAS = 0.9, 0.95
"""Decay rates of the means of the gradient and of its square in AdamW."""
MUON_MOMENTUM = 0.9
"""Decay rate of the mean gradient in Muon."""
ADAMW_RMS = 0.2
"""Typical root mean square of an AdamW step with a learning rate of 1."""
_MAX_PARALLEL_MATRICES = 8
"""More threads would need too much memory."""
_LEAST_NORM = 1e-7
_ROWS = 4096
"""Rows of an embedding that are changed at once. All at once would need several times the embedding's memory."""
_LEAST_LENGTH = 0.01
"""Rows of rare tokens have a short momentum. If it is shorter than this share of the mean, they move less."""


def orthogonalised(matrix: Tensor, *, dtype: torch.dtype) -> Tensor:
    """An approximation of U·Vᵀ for the matrix U·S·Vᵀ.

    Its singular values lie between 0.7 and 1.2, except where those of the matrix are very small.

    Args:
        matrix: [m, n].
        dtype: of the computation and of the result.
    """
    x = matrix.to(dtype, copy=True)
    is_tall = len(x) > x.shape[1]
    x = x.T if is_tall else x
    x.div_(x.norm().clamp(min=_LEAST_NORM))
    for _ in range(NUM_STEPS):
        x = torch.addmm(x, _polynomial(x), x, beta=NEWTON_SCHULZ[0])
    return x.T if is_tall else x


def _polynomial(x: Tensor) -> Tensor:
    """b·G + c·G² for G = x @ x.T. On CPUs, numpy takes half the time of torch for such symmetric products, but it
    uses only one thread (node/__main__.py)."""
    _, b, c = NEWTON_SCHULZ
    if x.device.type != "cpu" or x.dtype != torch.float32 or torch.get_num_threads() > 2:
        gram = x @ x.T
        return torch.addmm(gram, gram, gram, beta=b, alpha=c)
    with np.errstate(all="ignore"):  # on some Macs, numpy warns without a reason (numpy issue 28687)
        values = x.numpy()
        products = values @ values.T
        return torch.from_numpy(b * products + c * (products @ products.T))


@functools.cache
def fast_dtype(device: torch.device) -> torch.dtype:
    """bfloat16 on devices with instructions for bfloat16 matrix products, else float32."""
    if device.type == "cuda":
        return torch.bfloat16 if torch.cuda.is_bf16_supported(including_emulation=False) else torch.float32
    capabilities: Mapping[str, Any] = getattr(torch.cpu, "get_capabilities", dict)()  # older torch has none
    is_fast = device.type != "cpu" or any(capabilities.get(name) for name in ("amx_bf16", "avx512_bf16"))
    return torch.bfloat16 if is_fast else torch.float32


class InnerOptimizer:
    """Muon for some parameters and AdamW for all others.

    It has the attributes and methods of torch's optimizers that this project needs. It does not derive from their base
    class, because the first use of that class loads torch's compiler, which takes 2 seconds and 70 MB.

    Args:
        groups: each has the keys `params` and `weight_decay`, and may have `uses_muon`, which is only for matrices.
            With a `smoothing` of s, all moment estimates cover s times as many steps.
    """

    def __init__(self, groups: Iterable[dict[str, Any]]) -> None:
        self.param_groups = [{"lr": 0.0, "smoothing": 1.0, "uses_muon": False} | group for group in groups]
        self.state: dict[Tensor, dict[str, Tensor]] = {}

    @torch.no_grad()
    def step(self) -> None:
        """Change all parameters that have a gradient."""
        for group in self.param_groups:
            parameters = [parameter for parameter in group["params"] if parameter.grad is not None]
            if group["uses_muon"]:
                most = 1 if any(parameter.device.type != "cpu" for parameter in parameters) else _MAX_PARALLEL_MATRICES
                in_threads(functools.partial(self._step_muon, group=group), parameters, most=most)
            else:
                self._step_adamw(parameters, group)

    def state_dict(self) -> dict[int, dict[str, Tensor]]:
        """The state of each parameter by its number."""
        return {i: self.state[p] for i, p in enumerate(self._parameters()) if p in self.state}

    def load_state_dict(self, saved: Mapping[int, Mapping[str, Tensor]]) -> None:
        """Restore what `state_dict` returned."""
        parameters = self._parameters()
        for index, state in saved.items():
            self.state[parameters[index]] = {k: v.to(parameters[index].device) for k, v in state.items()}

    def _parameters(self) -> list[Tensor]:
        return [parameter for group in self.param_groups for parameter in group["params"]]

    def _step_adamw(self, parameters: list[Tensor], group: dict[str, Any]) -> None:
        for new in (parameter for parameter in parameters if parameter not in self.state):
            means = {name: torch.zeros_like(new) for name in ("exp_avg", "exp_avg_sq")}
            self.state[new] = {"step": torch.zeros((), device=new.device), **means}
        states = [self.state[parameter] for parameter in parameters]
        adamw(
            parameters,
            [parameter.grad for parameter in parameters if parameter.grad is not None],
            [state["exp_avg"] for state in states],
            [state["exp_avg_sq"] for state in states],
            max_exp_avg_sqs=[],
            state_steps=[state["step"] for state in states],
            fused=True,
            amsgrad=False,
            maximize=False,
            beta1=BETAS[0] ** (1.0 / group["smoothing"]),
            beta2=BETAS[1] ** (1.0 / group["smoothing"]),
            eps=1e-8,
            lr=group["lr"],
            weight_decay=group["weight_decay"],
        )

    @torch.no_grad()  # in each thread
    def _step_muon(self, matrix: Tensor, group: dict[str, Any]) -> None:
        self._move(matrix, self._next_momentum(matrix, group), group)

    def _next_momentum(self, matrix: Tensor, group: dict[str, Any]) -> Tensor:
        """Add the gradient to Muon's state, and return the Nesterov momentum."""
        assert matrix.grad is not None
        if matrix not in self.state:
            self.state[matrix] = {"momentum_buffer": torch.zeros_like(matrix)}
        mean = self.state[matrix]["momentum_buffer"]
        beta = MUON_MOMENTUM ** (1.0 / group["smoothing"])
        mean.lerp_(matrix.grad, 1 - beta)
        return matrix.grad.lerp(mean, beta)

    def _move(self, matrix: Tensor, momentum: Tensor, group: dict[str, Any]) -> None:
        """Take Muon's step with this momentum."""
        update = orthogonalised(momentum, dtype=fast_dtype(matrix.device))
        self._add_update(matrix, update, group, longest_side=max(matrix.shape))

    @staticmethod
    def _add_update(matrix: Tensor, update: Tensor, group: dict[str, Any], *, longest_side: int) -> None:
        """Apply weight decay and an orthogonalised update to a matrix, or to some of its rows."""
        new = matrix.float().mul_(1 - group["lr"] * group["weight_decay"])
        write_rounded(matrix, new.add_(update, alpha=-group["lr"] * ADAMW_RMS * longest_side**0.5))


class StatelessOptimizer(InnerOptimizer):
    """Needs no memory besides the gradient, which it uses as momentum.

    So the gradient must not be set to zero before a step. It must be multiplied by MUON_MOMENTUM, and the new gradient
    is added to it. Matrices of the layers take the steps of Muon. The rows of the embedding and the head, and all
    vectors, move in the direction of their momentum by an equal distance, which is about that of an AdamW step. Rows of
    tokens that have not occurred for some time move less. The idea is from ScionLight (arXiv 2502.07529).
    """

    @torch.no_grad()
    def step(self) -> None:
        for group in self.param_groups:
            for parameter in group["params"]:
                if group["uses_muon"]:
                    self._move(parameter, parameter.grad, group)
                    continue
                rows, momenta = (each.view(-1, parameter.shape[-1]) for each in (parameter, parameter.grad))
                lengths = momenta.norm(dim=-1, keepdim=True, dtype=torch.float32)
                lengths.clamp_(min=max(_LEAST_LENGTH * float(lengths.mean()), _LEAST_NORM))
                distance = group["lr"] * ADAMW_RMS * parameter.shape[-1] ** 0.5
                pieces = (torch.split(each, _ROWS) for each in (rows, momenta, lengths))
                for some, momentum, length in zip(*pieces, strict=True):
                    new = some.float().mul_(1 - group["lr"] * group["weight_decay"])
                    write_rounded(some, new.addcdiv_(momentum.float(), length, value=-distance))


CLIP_NORM = 1.0
"""Gradients are scaled down to this global L2 norm."""
_BYTES_ADAMW, _BYTES_MUON = 8.0, 4.0


def build_optimizer(model: nn.Module, kind: str, *, weight_decay: float) -> InnerOptimizer:
    """The optimizer for all parameters of a model. Weight decay applies to matrices only, not to norms.

    Args:
        model: its parameters must already be flattened and on their final device.
        kind: adamw, muon or stateless.
        weight_decay: per unit of learning rate.
    """
    trained = trained_parameters(model).values()
    in_layers = _layer_matrices(model)
    by_muon = {id(p) for p in in_layers} if kind in ("muon", "stateless") else set()
    groups = [
        {"params": [p for p in trained if p.ndim >= 2 and id(p) not in by_muon], "weight_decay": weight_decay},
        {"params": [p for p in trained if p.ndim < 2], "weight_decay": 0.0},
    ]
    if by_muon:
        groups.insert(0, {"params": in_layers, "weight_decay": weight_decay, "uses_muon": True})
    return StatelessOptimizer(groups) if kind == "stateless" else InnerOptimizer(groups)


def _layer_matrices(model: nn.Module) -> list[nn.Parameter]:
    return [p for name, p in trained_parameters(model).items() if p.ndim == 2 and "layers." in name]


def state_bytes_per_parameter(model: nn.Module, optimizer: str) -> float:
    """Mean bytes of optimizer state per trained parameter. The model may be on the meta device."""
    if optimizer == "stateless":
        return 0.0
    total = sum(parameter.numel() for parameter in trained_parameters(model).values())
    by_muon = sum(parameter.numel() for parameter in _layer_matrices(model)) if optimizer == "muon" else 0
    return (_BYTES_ADAMW * (total - by_muon) + _BYTES_MUON * by_muon) / total


def set_weight_decay(optimizer: InnerOptimizer, weight_decay: float) -> None:
    """Give this weight decay to every parameter group that has one. Norms keep none."""
    for group in optimizer.param_groups:
        if group.get("weight_decay"):
            group["weight_decay"] = weight_decay


def set_learning_rate(optimizer: InnerOptimizer, lr: float, *, smoothing: float = 1.0) -> None:
    """Give every parameter group this learning rate and this smoothing (see `InnerOptimizer`)."""
    for group in optimizer.param_groups:
        group["lr"] = lr
        group["smoothing"] = smoothing
