"""The payloads of tasks: how activations and their gradients are encoded as bytes.

A tensor is encoded on its own device, so only the payload is copied from a GPU. It is decoded on the
CPU, because that happens in a second thread while the GPU computes another pass.
"""

import math
from dataclasses import dataclass
from typing import Self

import numpy as np
import torch
from torch import Tensor

from kernels.rotated import (
    decode_rotated,
    encode_largest,
    encode_rotated,
    largest_bytes,
    restore_largest,
    rotated_bytes,
)
from node.computing.compute import Compute
from protocol.errors import ProtocolError
from protocol.run.manifest import Manifest

MAX_RMS = 1e4
"""Largest root mean square accepted in activations or gradients; trained models stay below a few hundred."""
ACTIVATION_BITS = 5
GRADIENT_BITS = 3
"""Bits per code in q4. Errors of activations raise the loss, while errors of gradients average out over the tokens."""
LARGEST_FRACTION = 1 / 64
"""The fraction of the tokens whose activations q4 also sends in 16 bits."""

Shape = tuple[int, int, int]
"""Sequences, tokens, width."""


class PayloadFormat:
    """Turns fp32 tensors of one shape into payloads of `num_bytes` bytes and back."""

    def __init__(self, shape: Shape, num_bytes: int) -> None:
        self.shape = shape
        self.num_bytes = num_bytes

    def encode(self, tensor: Tensor) -> memoryview:
        """Encode a tensor that is on any device."""
        payload = self._encode(tensor.detach().float().reshape(-1, self.shape[2]))
        return memoryview(payload.cpu().contiguous().numpy()).cast("B")

    def decode(self, data: memoryview | bytes | bytearray) -> Tensor:
        """Decode any bytes.

        Raises:
            ProtocolError: the length is wrong, values are not finite, or their root mean square is above MAX_RMS.
        """
        if len(data) != self.num_bytes:
            raise ProtocolError("payload of a wrong size")
        values = self._decode(torch.frombuffer(bytearray(data), dtype=torch.uint8))
        rms = float(values.square().mean().sqrt())
        if not rms <= MAX_RMS:  # also true of NaN
            raise ProtocolError("activations or gradients are not finite or far too large")
        return values.view(self.shape)

    def _encode(self, rows: Tensor) -> Tensor:
        """fp32 [sequences · tokens, width] → uint8 [num_bytes]."""
        raise NotImplementedError

    def _decode(self, payload: Tensor) -> Tensor:
        """uint8 [num_bytes] → all values, fp32."""
        raise NotImplementedError


class FloatFormat(PayloadFormat):
    """Each value as a floating-point number."""

    def __init__(self, shape: Shape, dtype: torch.dtype) -> None:
        super().__init__(shape, math.prod(shape) * dtype.itemsize)
        self._dtype = dtype

    def _encode(self, rows: Tensor) -> Tensor:
        return rows.reshape(-1).to(self._dtype).view(torch.uint8)

    def _decode(self, payload: Tensor) -> Tensor:
        return payload.view(self._dtype).float()


class RotatedFormat(PayloadFormat):
    """A few bits per value, followed by a fraction of the largest tokens in 16 bits (kernels/rotated.py)."""

    def __init__(self, shape: Shape, *, bits: int, largest_fraction: float = 0.0) -> None:
        self._size = shape[0] * shape[1], shape[2]
        self._bits = bits
        self._num_largest = math.ceil(largest_fraction * shape[0] * shape[1])
        self._rotated_bytes = rotated_bytes(*self._size, bits=bits)
        super().__init__(shape, self._rotated_bytes + largest_bytes(self._num_largest, shape[2]))

    def _encode(self, rows: Tensor) -> Tensor:
        payload = encode_rotated(rows, bits=self._bits)
        return torch.cat((payload, encode_largest(rows, self._num_largest))) if self._num_largest else payload

    def _decode(self, payload: Tensor) -> Tensor:
        rows = decode_rotated(payload[: self._rotated_bytes], *self._size, bits=self._bits)
        return restore_largest(payload[self._rotated_bytes :], rows, self._num_largest) if self._num_largest else rows


def plain_tokens(hidden: Tensor) -> Tensor:
    """Tokens [B, T + 1] for hidden states [B, T, W] of plain text, whose ids do not matter after the embedding."""
    return torch.zeros(len(hidden), hidden.shape[1] + 1, dtype=torch.int64)


class ActivationFormat(PayloadFormat):
    """Values in another format, followed by the tokens of the micro-batch. These show each stage where conversations
    begin, which prompts they share, and how many tokens count in the loss.

    Any tokens are valid, and their number is fixed. So a sender cannot make the receiver fail.
    """

    def __init__(self, values: PayloadFormat) -> None:
        self._values = values
        super().__init__(values.shape, values.num_bytes + 4 * values.shape[0] * (values.shape[1] + 1))

    def encode(self, tensor: Tensor, tokens: Tensor | None = None) -> memoryview:
        """Encode hidden states, with their tokens [B, T + 1] in RAM. Plain text needs none."""
        numbers = (plain_tokens(tensor) if tokens is None else tokens).numpy().astype("<i4")
        return memoryview(bytearray().join((self._values.encode(tensor), numbers.tobytes())))

    def decode(self, data: memoryview | bytes | bytearray) -> Tensor:
        if len(data) != self.num_bytes:
            raise ProtocolError("payload of a wrong size")
        return self._values.decode(memoryview(data)[: self._values.num_bytes])

    def decode_tokens(self, data: memoryview | bytes | bytearray) -> Tensor:
        """The tokens, int64 [B, T + 1], in a payload that `decode` has accepted."""
        numbers = np.frombuffer(data, dtype="<i4", offset=self._values.num_bytes)
        return torch.from_numpy(numbers.astype(np.int64)).view(self.shape[0], -1)


@dataclass(frozen=True, slots=True)
class ActivationCodec:
    """The formats in which a micro-batch travels forward and back."""

    activations: ActivationFormat
    gradients: PayloadFormat

    @classmethod
    def named(cls, name: str, shape: Shape) -> Self:
        """The codec for a value of `pipeline.codec`."""
        if name == "q4":
            activations = RotatedFormat(shape, bits=ACTIVATION_BITS, largest_fraction=LARGEST_FRACTION)
            return cls(ActivationFormat(activations), RotatedFormat(shape, bits=GRADIENT_BITS))
        assert name == "bf16"
        return cls(ActivationFormat(FloatFormat(shape, torch.bfloat16)), FloatFormat(shape, torch.bfloat16))

    @classmethod
    def of_run(cls, manifest: Manifest) -> Self:
        """The codec for the micro-batches of a run."""
        spec = manifest.pipeline
        shape = spec.microbatch_sequences, manifest.inner.sequence_tokens, manifest.model.hidden_size
        return cls.named(spec.codec, shape)

    def for_hop(self, *, is_local: bool) -> ActivationCodec:
        """This codec between two machines, and exact fp32 within one."""
        exact = FloatFormat(self.gradients.shape, torch.float32)
        return ActivationCodec(ActivationFormat(exact), exact) if is_local else self

    def of_task(self, kind: str) -> PayloadFormat:
        """The format of the payload that comes with a task of this kind."""
        return self.activations if kind in ("forward", "loss") else self.gradients

    @property
    def mean_bytes(self) -> int:
        """Mean size of a payload. For each micro-batch, a peer sends and receives one payload in each format. So this
        size gives the exact load of its uplink and downlink."""
        return (self.activations.num_bytes + self.gradients.num_bytes) // 2


class PassResult:
    """The result of a pass, with its payloads. It keeps the values, because a substitute may need another format than
    the planned receiver.

    Args:
        values: [B, T, W], on any device.
        tokens: those of activations; None for a gradient.
    """

    def __init__(self, codec: ActivationCodec, values: Tensor, tokens: Tensor | None = None) -> None:
        self.values = values
        self.tokens = tokens
        self._codec = codec
        self.payloads: dict[bool, memoryview] = {}
        """The encoded payloads, by whether the receiver is on this machine."""

    def encode(self, *, is_local: bool) -> Self:
        """Add a payload. This must run on the compute thread."""
        codec = self._codec.for_hop(is_local=is_local)
        if self.tokens is None:
            self.payloads[is_local] = codec.gradients.encode(self.values)
        else:
            self.payloads[is_local] = codec.activations.encode(self.values, self.tokens)
        return self

    async def payload(self, compute: Compute, *, is_local: bool) -> memoryview:
        """The payload for a receiver on this machine or on another one. Each is encoded only once."""
        if is_local not in self.payloads:
            await compute.run(self.encode, is_local=is_local)
        return self.payloads[is_local]
