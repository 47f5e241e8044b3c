"""How peers send data on streams: as messages (msgpack within limits), frames and bulk data.

One rule applies everywhere: a length is checked before anything is read. msgpack also has limits for the number of
entries, because it allocates memory for as many as a list or map claims to have.

A frame is a 32-bit big-endian length and that many bytes. A message is a frame that contains one msgpack map. Bulk data
(tensors, files) is raw bytes, and both sides know their exact number beforehand. All functions that read or write a
stream raise StreamClosedError if the stream ends too early.
"""

import mmap
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any, Self, cast

import msgpack
from pydantic import BaseModel, ConfigDict, Field, ValidationError

from protocol.deadlines import REPLY_S
from protocol.errors import ProtocolError, first_problem
from protocol.identity import PeerId
from protocol.scale_model import scale
from protocol.wire.transport import Stream, time_limit

MAX_MESSAGE_BYTES = 1 << 16
MAX_ITEMS = 1024
"""Maximum number of entries of one list or map in a message."""
CHUNK_BYTES = (1 << 20) // scale()
"""Bulk data is sent and received in chunks of this size. Each chunk has its own deadline."""
MIN_BYTES_PER_S = 16_384.0 / scale()
"""Slowest transfer that is allowed."""

Value = None | bool | int | float | str | bytes | list["Value"] | dict[str, "Value"]
"""What a message can contain."""
Hash = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
"""Type of a field that holds a 256-bit hash as text."""
PeerIdText = Annotated[str, Field(pattern=r"^12D3KooW[1-9A-HJ-NP-Za-km-z]{44}$")]
"""Type of a field that holds a peer id."""
RefusalText = Annotated[str, Field(max_length=200, pattern=r"^[A-Za-z ,'-]*$")]
"""Type of a field that says why a caller is refused. Its owner reads it, so it cannot contain a link or a command line."""
Count = Annotated[int, Field(ge=0, lt=2**63)]
"""Type of a field that counts something."""


class Message(BaseModel):
    """Base class of everything that peers send as a message: exact types, finite numbers, immutable.

    Unknown fields are ignored, so that a later version can add some. So pass on a signed message as the bytes that were
    received. Subclasses must limit the length of every text and list, and the range of every number.

    A number outside its range is refused when it is read, and saturates when this node writes it: the constructor and
    `model_copy` replace it by the nearest limit. Nodes adopt each other's counters and times, and calculate with them. So
    a valid value near a limit would otherwise make the receiver's own messages invalid.
    """

    model_config = ConfigDict(strict=True, frozen=True, extra="ignore", allow_inf_nan=False)

    if not TYPE_CHECKING:

        def __init__(self, /, **fields: Any) -> None:
            try:
                super().__init__(**fields)
            except ValidationError:
                super().__init__(**fields | self._saturate(fields))

        __init__.__pydantic_base_init__ = True  # otherwise pydantic would also call it for what it reads

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """A copy with other values, which saturate."""
        changes = dict(update or {})
        return super().model_copy(update=changes | self._saturate(vars(self) | changes), deep=deep)

    @classmethod
    def _saturate(cls, fields: dict[str, Any]) -> dict[str, Any]:
        """New values for the fields that have a number outside its range, also in a list or a map."""
        changes: dict[str, Any] = {}
        for _ in range(2):  # an infinite number first becomes finite
            try:
                cls.model_validate(fields | changes)
                break
            except ValidationError as error:
                for problem in error.errors():
                    match problem["loc"], _nearest_valid(problem):
                        case [str(name)], int() | float() as number:
                            changes[name] = number
                        case [str(name), key], int() | float() as number:
                            changes.setdefault(name, fields[name].copy())[key] = number
        return changes


def _nearest_valid(problem: Mapping[str, Any]) -> float | None:
    """None if this error of pydantic is not about the range of a number. NaN counts as too large, like a diverged loss."""
    number = problem["input"]
    if problem["type"] == "finite_number":
        return -sys.float_info.max if number < 0 else sys.float_info.max
    for kind, inward in {"ge": 0, "le": 0, "gt": 1, "lt": -1}.items():
        if (limit := problem.get("ctx", {}).get(kind)) is not None:
            step = 1 if isinstance(limit, int) else sys.float_info.epsilon * max(abs(limit), 1.0)
            return cast(float, limit + inward * step)
    return None


# ---- messages ----


def pack(value: Value) -> bytes:
    """The msgpack bytes of `value`."""
    return cast(bytes, msgpack.packb(value))


def unpack(data: bytes) -> Value:
    """Decode one msgpack value from a peer.

    Raises:
        ProtocolError: `data` is not valid msgpack or too long, or contains extension types or a map with equal keys.
    """
    if len(data) > MAX_MESSAGE_BYTES:
        raise ProtocolError(f"bad msgpack: longer than {MAX_MESSAGE_BYTES} bytes")
    limits = {"max_array_len": MAX_ITEMS, "max_map_len": MAX_ITEMS, "max_ext_len": 0}
    try:
        return cast(Value, msgpack.unpackb(data, object_pairs_hook=_map_of, **limits))
    except ValueError as error:  # the base class of all errors of msgpack
        raise ProtocolError(f"bad msgpack: {str(error) or type(error).__name__}") from None


def _map_of(pairs: list[tuple[str, Value]]) -> dict[str, Value]:
    if len(found := dict(pairs)) < len(pairs):
        raise ValueError("a map has the same key twice")
    return found


def encode_message(message: Message) -> bytes:
    """A message as one msgpack map from field name to value."""
    data = pack(message.model_dump())
    assert len(data) <= MAX_MESSAGE_BYTES
    return data


def decode_message[M: Message](data: bytes, message_type: type[M], *, peer: PeerId | None = None) -> M:
    """Decode and check a message that `peer` sent.

    Raises:
        ProtocolError: `data` is not a valid message of this type.
    """
    try:
        return check_message(unpack(data), message_type)
    except ProtocolError as error:
        raise ProtocolError(error.reason, peer=peer) from None


def check_message[M: Message](fields: Value, message_type: type[M]) -> M:
    """Like `decode_message`, for the result of `unpack`."""
    try:
        return message_type.model_validate(fields, strict=True)
    except ValidationError as error:
        raise ProtocolError(first_problem(error, f"bad {message_type.__name__}", remedy="")) from None


# ---- streams ----


async def write_frame(stream: Stream, payload: bytes) -> None:
    """Write a frame."""
    await stream.write(len(payload).to_bytes(4) + payload)


async def read_frame(stream: Stream, *, max_bytes: int) -> bytes:
    """Read a frame of at most `max_bytes`.

    Raises:
        ProtocolError: the peer announces a longer frame.
    """
    num_bytes = int.from_bytes(await stream.read_exactly(4))
    if num_bytes > max_bytes:
        raise ProtocolError(f"frame of {num_bytes} bytes where {max_bytes} are allowed", peer=stream.peer)
    return await stream.read_exactly(num_bytes) if num_bytes else b""


async def write_message(stream: Stream, message: Message) -> None:
    """Write `message` as one frame."""
    await write_frame(stream, encode_message(message))


async def read_message[M: Message](stream: Stream, message_type: type[M]) -> M:
    """Read one message of this type.

    Raises:
        ProtocolError: the frame is too long or does not contain a valid message of this type.
    """
    return decode_message(await read_frame(stream, max_bytes=MAX_MESSAGE_BYTES), message_type, peer=stream.peer)


def chunk_time_s(num_bytes: int) -> float:
    """The longest time that the first chunk of this much bulk data may take."""
    return REPLY_S + min(num_bytes, CHUNK_BYTES) / MIN_BYTES_PER_S


async def write_bulk(stream: Stream, data: bytes | bytearray | memoryview, *, chunk_timeout_s: float = REPLY_S) -> None:
    """Write all of `data` in chunks.

    Raises:
        DeadlineError: the peer reads too slowly.
    """
    view = memoryview(data).cast("B")
    for start in range(0, len(view), CHUNK_BYTES):
        chunk = view[start : start + CHUNK_BYTES]
        limit_s = chunk_timeout_s + len(chunk) / MIN_BYTES_PER_S
        async with time_limit(limit_s, f"the peer took too long to read, after {start} of {len(view)} bytes"):
            await stream.write(chunk)


async def read_bulk(stream: Stream, num_bytes: int) -> memoryview:
    """Read exactly `num_bytes` into a new buffer. If the peer has chosen the number, check it against a limit first.

    Raises the same errors as `read_bulk_into`.
    """
    data = bulk_buffer(num_bytes)
    await read_bulk_into(stream, data)
    return data


async def read_bulk_into(
    stream: Stream,
    out: memoryview,
    *,
    take_chunk: Callable[[memoryview], object] | None = None,
    max_pause_s: float = 0.0,
) -> None:
    """Fill `out` from the stream, without copies.

    Args:
        out: one-dimensional, of single bytes. After an error it is partly filled.
        take_chunk: called with each complete chunk. It blocks the event loop, so it must be quick.
        max_pause_s: how long the peer may pause before a chunk, in addition to the chunk's own time.

    Raises:
        DeadlineError: the peer sends too slowly.
    """
    for start in range(0, out.nbytes, CHUNK_BYTES):
        chunk = out[start : start + CHUNK_BYTES]
        limit_s = max_pause_s + chunk_time_s(chunk.nbytes)
        async with time_limit(limit_s, f"the peer sent too slowly, {start} of {out.nbytes} bytes arrived"):
            await stream.read_into(chunk)
        if take_chunk is not None:
            take_chunk(chunk)


def bulk_buffer(num_bytes: int) -> memoryview:
    """A writable buffer of zeros. The kernel allocates its memory only when it is written, so a peer that announces
    much data and sends none does not use up our memory.

    Huge pages are used if the kernel has them: 400 MB in pages of 4 KiB cause a hundred thousand page faults.
    """
    if num_bytes < mmap.PAGESIZE:
        return memoryview(bytearray(num_bytes))
    pages = mmap.mmap(-1, num_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if hasattr(mmap, "MADV_HUGEPAGE"):
        with suppress(OSError):  # the kernel was built without huge pages
            pages.madvise(mmap.MADV_HUGEPAGE)
    return memoryview(pages)
