"""An operation has a plain torch reference, and fast versions that are used once they have passed a check (checks.py).

A call takes the first version that applies to its arguments and is correct on their device, or else the reference. The check
calls the version with small random arguments that have the same dtypes and widths, so it runs the code that will train. It
compares the results, and the gradients if there are any, with those of the reference on the CPU in fp32.

The first argument of an operation is a tensor on the device that computes. Only the first axis of a tensor may count tokens.
"""

import functools
import importlib
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, cast

import torch
from torch import Tensor

from kernels.checks import find_problem

HALVES = torch.bfloat16, torch.float16
EXAMPLE_TOKENS = 200
_TOLERANCE = 0.03
"""The largest relative error of a result. Rounding to bf16 causes less than 0.01."""

triton_devices: set[torch.device] = set()
"""The GPUs on which this process may compile Triton kernels. Compiling takes seconds, so only training adds one, and
generating with experts."""
_wants_reference = ContextVar("wants_reference", default=False)
"""The reference of a check may call other operations."""


@dataclass(frozen=True)
class Version:
    """One implementation of an operation.

    Attributes:
        name: who provides it, for messages.
        applies: gets the arguments of a call, and says whether this version takes them.
        depends_on_widths: whether other widths run other code, and so need their own check.
    """

    name: str
    function: Callable[..., Any]
    applies: Callable[..., bool]
    depends_on_widths: bool = False


def in_triton(path: str, applies: Callable[..., bool], *, depends_on_widths: bool = True) -> Version:
    """The version `module.function` in kernels/gpu. It is imported at its first use."""
    module, name = path.split(".")
    load = functools.cache(lambda: getattr(importlib.import_module(f"kernels.gpu.{module}"), name))

    def is_allowed(*arguments: Any) -> bool:
        return arguments[0].device in triton_devices and applies(*arguments)

    return Version("Triton", lambda *arguments: load()(*arguments), is_allowed, depends_on_widths)


class Operation[*Arguments, Result]:
    """Call it like its reference, with positional arguments.

    Args:
        example: gets the arguments of a call, and returns small ones on the CPU. Those that require a gradient get it compared.
            If the operation returns nothing, its changed arguments are compared.
        versions: the fastest first.
        empty_result: gets the arguments, and returns tensors like the results. With it, `torch.compile` keeps the
            operation whole. Otherwise it compiles the reference.
    """

    def __init__(
        self,
        reference: Callable[[*Arguments], Result],
        example: Callable[..., Sequence[Any]],
        *versions: Version,
        empty_result: Callable[..., Any] | None = None,
    ) -> None:
        self.reference = reference
        self.name = reference.__name__.lstrip("_")
        self.example = example
        self.versions = versions
        self._for_compiler = reference if empty_result is None else opaque(self._dispatch, empty_result, like=reference)

    def __call__(self, *arguments: *Arguments) -> Result:
        return self._for_compiler(*arguments) if torch.compiler.is_compiling() else self._dispatch(*arguments)

    def _dispatch(self, *arguments: *Arguments) -> Result:
        version = None if _wants_reference.get() else self.version_for(*arguments)
        return self.reference(*arguments) if version is None else version.function(*arguments)

    def version_for(self, *arguments: Any) -> Version | None:
        """The version that a call would take; None for the reference. This may run its check."""
        for version in self.versions:
            if version.applies(*arguments):
                device = arguments[0].device
                kinds = [_kind(argument, with_widths=version.depends_on_widths) for argument in arguments]
                check = functools.partial(self._check, version, arguments)
                consequence = (
                    f"{version.name} fails in {self.name} on {device} ({{problem}}), so slower code replaces it"
                )
                if not find_problem((version.name, self.name, *kinds), device, check, consequence=consequence):
                    return version
        return None

    def _check(self, version: Version, arguments: Sequence[Any]) -> str:
        device = arguments[0].device
        with (  # the call may come from inside a forward or backward pass, with or without checkpointing
            torch.enable_grad(),
            torch.autocast(device.type, enabled=False),
            torch.autocast("cpu", enabled=False),
            torch.autograd.graph.saved_tensors_hooks(Tensor.detach, Tensor.detach),
        ):
            error = self.error(version, self.example(*arguments), device)
        return "" if error <= _TOLERANCE else "its results are wrong"

    def error(self, version: Version, example: Sequence[Any], device: torch.device) -> float:
        """The largest relative error among the results of a version on this device, for arguments on the CPU."""
        found = _results(version.function, [_copy(argument, device) for argument in example])
        with _wants_reference.set(True):
            expected = _results(self.reference, [_in_fp32(argument) for argument in example])
        errors = [
            (own - plain).norm() / plain.norm().clamp(min=1e-30) for own, plain in zip(found, expected, strict=True)
        ]
        return float(torch.stack(errors).nan_to_num(torch.inf).max())


def opaque[Function: Callable[..., Any]](
    function: Function, empty_result: Callable[..., Any], *, like: Function
) -> Function:
    """`function` as an operator that `torch.compile` does not look into. It gets the name and the annotations of `like`."""
    schema = torch.library.infer_schema(like, mutates_args=())
    operator = torch.library.custom_op(
        f"llm_node::{like.__name__.lstrip('_')}", function, mutates_args=(), schema=schema
    )
    operator.register_fake(empty_result)
    return cast(Function, operator)


def has_tensor_cores(device: torch.device) -> bool:
    """Whether FlashAttention and Triton's matmuls support this GPU: NVIDIA's from the RTX 30 on, and AMD's."""
    return device.type == "cuda" and torch.cuda.get_device_capability(device) >= (8, 0)


def is_nvidia(tensor: Tensor) -> bool:
    """Whether a tensor is on a GPU of NVIDIA. torch calls those of AMD `cuda` too."""
    return tensor.is_cuda and torch.version.hip is None


def random_like(tensor: Tensor, *shape: int, seed: int = 0) -> Tensor:
    """Normal values on the CPU for an example, with the dtype and `requires_grad` of `tensor`."""
    values = torch.randn(shape, generator=torch.Generator().manual_seed(seed))
    return values.to(tensor.dtype).requires_grad_(tensor.requires_grad)


def random_rows(tensor: Tensor, *, seed: int = 0) -> Tensor:
    """`random_like`, with EXAMPLE_TOKENS rows of the shape that those of `tensor` have."""
    return random_like(tensor, EXAMPLE_TOKENS, *tensor.shape[1:], seed=seed)


def _kind(argument: object, *, with_widths: bool) -> object:
    if isinstance(argument, Tensor):
        return argument.dtype, argument.requires_grad, with_widths and tuple(argument.shape[1:])
    return bool(argument) if isinstance(argument, int | float) else argument


def _copy(argument: Any, device: torch.device | str, dtype: torch.dtype | None = None) -> Any:
    if not isinstance(argument, Tensor):
        return argument
    return argument.detach().to(device, dtype, copy=True).requires_grad_(argument.requires_grad)


def _in_fp32(argument: Any) -> Any:
    if isinstance(argument, Tensor):
        return _copy(argument, "cpu", torch.float32 if argument.is_floating_point() else None)
    return torch.float32 if isinstance(argument, torch.dtype) else argument


def _results(function: Callable[..., Any], arguments: Sequence[Any]) -> list[Tensor]:
    result = function(*arguments)
    given = [argument for argument in arguments if isinstance(argument, Tensor)]
    results = given if result is None else [result] if isinstance(result, Tensor) else [*result]
    if outputs := [output for output in results if output.requires_grad]:
        sums = [(output * _random_factors(output, seed)).sum() for seed, output in enumerate(outputs)]
        results.extend(torch.autograd.grad(sums, [argument for argument in given if argument.requires_grad]))
    return [tensor.detach().float().cpu() for tensor in results]


def _random_factors(output: Tensor, seed: int) -> Tensor:
    return torch.randn(output.shape, generator=torch.Generator().manual_seed(100 + seed)).to(output.device)
