"""The optional GPU kernels of `transformers`, such as those of flash-linear-attention for Qwen3.5.

If such a package is installed, `transformers` calls it for tensors on any device, and it fails on a CPU. One process
often computes on both. So each of these functions is replaced by one that chooses for each call.

The kernels are only used under autocast. fp32 is for exact losses and for GPUs that have failed a check, and some versions
of the kernels refuse it. model/training/choose_precision.py checks them, and turns them off if they are wrong.

Gated DeltaNet also gets the positions of packed conversations here, so that it keeps them apart (kernels/delta_rule.py).
"""

import inspect
import sys
from collections.abc import Callable
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from kernels.delta_rule import packed_convolution, packed_delta_rule

PACKED_POSITIONS = "packed_positions"
"""`transformers` hands this option of a model down to the functions."""
_CONVOLUTION, _DELTA_RULE = "causal_conv1d_fn", "torch_chunk_gated_delta_rule"
_FORGETTING = -40.0
"""With this logarithm of a decay, nothing is left of a state. A lower one would cost the kernel's sums precision."""
_DISTRIBUTIONS = {"fla": "flash-linear-attention", "causal_conv1d": "causal-conv1d", "mamba_ssm": "mamba-ssm"}
"""The names under which the packages are installed."""
_MINOR_PACKAGE = "causal-conv1d"
"""torch has a fast convolution too. The other packages replace loops in Python."""


class OptionalKernel:
    """Stands in for a function that `transformers` has decorated with `use_kernel_func_from_hub_with_fallback`."""

    are_allowed: ClassVar[bool] = True
    """Whether this process may use any of them."""

    def __init__(self, decorated: Callable[..., Any]) -> None:
        variables = inspect.getclosurevars(decorated).nonlocals
        self.package: str = _DISTRIBUTIONS.get(variables["package"], variables["package"])
        self.is_installed: bool = variables["is_new_implementation"]
        self._decorated = decorated
        self._plain = variables["torch_function"]
        self._plain_parameters = frozenset(inspect.signature(self._plain).parameters)

    @property
    def name(self) -> str:
        return str(self._plain.__name__)

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        device = next(value.device for value in (*arguments, *options.values()) if isinstance(value, Tensor))
        is_used = (
            self.is_installed and self.are_allowed and has_kernels(device) and torch.is_autocast_enabled(device.type)
        )
        positions = options.pop(PACKED_POSITIONS, None)
        if positions is not None and self.name == _CONVOLUTION:
            return _convolve_packed(positions, *arguments, **options)
        if positions is not None and self.name == _DELTA_RULE and options.get("use_qk_l2norm_in_kernel"):
            if not is_used:
                return _delta_rule_packed(positions, *arguments, **options)
            options["g"] = options["g"].masked_fill(positions[..., None] == 0, _FORGETTING)
        if is_used:
            return self._decorated(*arguments, **options)
        return self._plain(*arguments, **{name: options[name] for name in options if name in self._plain_parameters})


def resets_states(kernels: list[OptionalKernel]) -> bool:
    """Whether a network with these kernels takes PACKED_POSITIONS. Its trial shows whether that keeps conversations apart."""
    return any(kernel.name == _DELTA_RULE for kernel in kernels)


def _convolve_packed(
    positions: Tensor,
    x: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    activation: str | None = None,
    **unused: Any,
) -> Tensor:
    from transformers.activations import ACT2FN

    mixed = packed_convolution(x.mT, weight, bias, positions)
    return (mixed if activation is None else ACT2FN[activation](mixed)).mT


def _delta_rule_packed(
    positions: Tensor, queries: Tensor, keys: Tensor, values: Tensor, g: Tensor, beta: Tensor, **unused: Any
) -> tuple[Tensor, None]:
    if (group := values.shape[2] // keys.shape[2]) > 1:
        queries, keys = (heads.repeat_interleave(group, dim=2) for heads in (queries, keys))
    return packed_delta_rule(queries, keys, values, g, beta, positions), None


def has_kernels(device: torch.device) -> bool:
    """Whether the packages are made for this kind of device."""
    return device.type not in ("cpu", "meta", "mps")


def choose_kernels_by_device(network: nn.Module) -> list[OptionalKernel]:
    """Replace the functions in the Python modules that define a network, and return the replacements. A second call only
    returns them."""
    kernels = []
    for name in sorted({type(part).__module__ for part in network.modules()}):
        variables = vars(sys.modules[name]) if name.startswith("transformers.models.") else {}
        for key, value in [*variables.items()]:
            if inspect.isfunction(value) and "is_new_implementation" in value.__code__.co_freevars:
                variables[key] = OptionalKernel(value)
        kernels += [value for value in variables.values() if isinstance(value, OptionalKernel)]
    return kernels


def missing_packages(kernels: list[OptionalKernel]) -> list[str]:
    """What to install, if that would make a GPU much faster."""
    missing = sorted({kernel.package for kernel in kernels if not kernel.is_installed})
    return [] if missing == [_MINOR_PACKAGE] else missing
