"""CUDA's rules for autocast. They are read from torch's C++ header, so that they follow its version."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from tests.gpu.emulated.memory import is_on_gpu
from tests.gpu.emulated.private import TORCH_C
from tests.gpu.emulated.spec import KIND

_POLICY = re.compile(r"#define AT_FORALL_(LOWER_PRECISION_FP|FP32|FP32_SET_OPT_DTYPE|PROMOTE)\(_\)(.*)")
_AUTOCAST_KEY = TORCH_C.DispatchKeySet(TORCH_C.DispatchKey.AutocastPrivateUse1)


def autocast_policies() -> Iterator[tuple[str, str]]:
    """The name of each operation whose arguments autocast converts, with its policy."""
    header = (Path(torch.__path__[0]) / "include/ATen/autocast_mode.h").read_text().replace("\\\n", "")
    for policy, body in _POLICY.findall(header):
        for name in re.findall(r" _\((.*?)\)", body):
            yield "aten::" + name.replace(", ", "."), policy


def run_with_autocast(operation: Any, policy: str, /, *args: Any, **kwargs: Any) -> Any:
    """Convert the arguments, and run the operation. Unlike torch, this keeps no cache of converted weights."""
    dtype = torch.get_autocast_dtype(KIND)
    has_fp32 = any(_is_convertible(arg) and arg.dtype == torch.float32 for arg in args)
    if policy.startswith("FP32") or (policy == "PROMOTE" and has_fp32):
        dtype = torch.float32
    names_dtype = any(isinstance(arg, torch.dtype) for arg in (*args, *kwargs.values()))
    with TORCH_C._ExcludeDispatchKeyGuard(_AUTOCAST_KEY):
        if policy == "FP32_SET_OPT_DTYPE" and names_dtype:
            return operation(*args, **kwargs)
        return operation(*[arg.to(dtype) if _is_convertible(arg) else arg for arg in args], **kwargs)


def _is_convertible(value: Any) -> bool:
    return is_on_gpu(value) and value.is_floating_point() and value.dtype != torch.float64
