"""The payloads of tasks: how activations and their gradients are encoded as bytes."""

import math

import torch
from torch import Tensor

from kernels.blockwise import decode_q8, encode_q8, q8_bytes
from protocol.errors import ProtocolError

MAX_RMS = 1e4
"""Largest root mean square accepted in activations or gradients; trained models stay below a few hundred."""


class ActivationCodec:
    """Turns activations and gradients of one shape into bytes and back.

    Args:
        name: fp32, bf16, or q8 for one byte per value (kernels/blockwise.py).
        shape: sequences, tokens, width.
    """

    def __init__(self, name: str, shape: tuple[int, int, int]) -> None:
        self._type = {"fp32": torch.float32, "bf16": torch.bfloat16}.get(name)
        self._shape = shape
        self._numel = math.prod(shape)
        self.num_bytes = self._numel * self._type.itemsize if self._type else q8_bytes(self._numel)

    def encode(self, tensor: Tensor) -> memoryview:
        """Encode an fp32 tensor."""
        flat = tensor.detach().to("cpu", torch.float32).reshape(-1)
        payload = flat.to(self._type).view(torch.uint8) if self._type else encode_q8(flat)
        return memoryview(payload.contiguous().numpy()).cast("B")  # type: ignore[arg-type]

    def decode(self, data: memoryview | bytes | bytearray) -> Tensor:
        """Decode an fp32 tensor.

        Raises:
            ProtocolError: values are not finite, or their root mean square is above MAX_RMS.
        """
        payload = torch.frombuffer(bytearray(data), dtype=torch.uint8)
        values = payload.view(self._type).float() if self._type else decode_q8(payload, self._numel)
        rms = float(values.square().mean().sqrt())
        if not rms <= MAX_RMS:  # also true of NaN
            raise ProtocolError("activations or gradients are not finite or far too large")
        return values.view(self._shape)
