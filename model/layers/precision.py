"""The dtype in which the layers compute."""

from __future__ import annotations

import torch
from torch import Tensor


def product_dtype(hidden: Tensor) -> torch.dtype:
    """The dtype in which matrix products with `hidden` are computed."""
    device = hidden.device.type
    is_cast = torch.amp.is_autocast_available(device) and torch.is_autocast_enabled(device)
    return torch.get_autocast_dtype(device) if is_cast else hidden.dtype
