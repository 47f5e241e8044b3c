"""Private parts of torch, which have no complete type annotations."""

import functools
from typing import Any

import torch

TORCH_C: Any = torch._C
ATEN: Any = torch.ops.aten


@functools.cache
def operation_named(name: str) -> Any:
    """The operation with a name such as `aten::add.Tensor`."""
    namespace, _, rest = name.partition("::")
    packet, _, overload = rest.partition(".")
    return getattr(getattr(getattr(torch.ops, namespace), packet), overload or "default")
