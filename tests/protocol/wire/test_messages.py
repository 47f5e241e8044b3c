"""Msgpack, messages, frames and bulk data: valid, damaged and malicious."""

import asyncio
import math
import subprocess
import sys
from collections.abc import Awaitable, Callable
from typing import Annotated, Any, Literal

import msgpack
import psutil
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import Field

from protocol.deadlines import REPLY_S
from protocol.errors import DeadlineError, ProtocolError, StreamClosedError
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.simulated.virtual_time import run_virtual
from protocol.wire import messages as wire
from protocol.wire.messages import Message, Value, pack, unpack
from protocol.wire.transport import Stream
from tests import ROOT
from tests.protocol.samples import ByteStream, damaged, fuzz, identity, stall

A, B = identity(1).peer_id, identity(2).peer_id


def attempt[T](action: Callable[[], T]) -> T | ProtocolError:
    """What `action` returns, or the ProtocolError that it raises."""
    try:
        return action()
    except ProtocolError as error:
        return error


# ---- msgpack ----


def extension(code: int, payload: bytes) -> bytes:
    packed: bytes = msgpack.packb(msgpack.ExtType(code, payload))
    return packed


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x00\x00",
        b"\xc1",
        b"\x91" * 60_000 + b"\x00",
        b"\x93\x00\x00",
        b"\xc6\xff\xff\xff\xffabc",
        pack([0] * 1025),
        pack({str(i): 0 for i in range(1025)}),
        b"\x81\x01\x02",  # a key that is not a string
        b"\x82\xa1a\x00\xd9\x01a\x01",  # two encodings of one key
        b"\xa3\xed\xa0\x80",  # a lone surrogate
        extension(0x40, b"\xc0"),
        b"\xd6\xff" + bytes(4),  # a timestamp, which msgpack would decode
        bytes(wire.MAX_MESSAGE_BYTES + 1),
    ],
)
def test_bad_msgpack_is_refused_with_a_reason(data: bytes) -> None:
    with pytest.raises(ProtocolError, match=r"bad msgpack: .") as error:
        unpack(data)
    assert error.value.reason.isprintable()


def test_values_at_the_limits_are_accepted() -> None:
    assert unpack(pack([0] * 1024)) == [0] * 1024
    assert unpack(pack("x" * 60_000)) == "x" * 60_000


# ---- frames and messages ----


class Greeting(Message):
    kind: Literal["hello", "bye"]
    number: Annotated[int, Field(ge=0, lt=2**32)]
    fraction: float = 0.5
    digest: Annotated[bytes, Field(max_length=32)] = b""
    names: list[str] = Field(default=[], max_length=4)


GREETING = Greeting(kind="hello", number=7, fraction=1.5, digest=b"\0\xff", names=["a", "b"])


async def test_frames_and_messages_are_read_back() -> None:
    stream = ByteStream()
    for payload in (b"", b"x", bytes(70_000)):
        await wire.write_frame(stream, payload)
    await wire.write_message(stream, GREETING)
    await wire.write_message(stream, Greeting(kind="bye", number=0))
    reader = ByteStream(stream.written)
    assert [await wire.read_frame(reader, max_bytes=70_000) for _ in range(3)] == [b"", b"x", bytes(70_000)]
    assert await wire.read_message(reader, Greeting) == GREETING
    assert await wire.read_message(reader, Greeting) == Greeting(kind="bye", number=0)


@fuzz
@given(data=st.binary(max_size=64) | damaged(b"\x00\x00\x00\x20" + bytes(32)) | st.just(b"\xff" * 100))
def test_the_length_of_a_frame_is_checked_before_its_content_is_read(data: bytes) -> None:
    stream = ByteStream(data)
    try:
        payload = asyncio.run(wire.read_frame(stream, max_bytes=48))
    except ProtocolError, StreamClosedError:
        assert stream.largest_read_bytes <= 48
    else:
        assert data.startswith(len(payload).to_bytes(4) + payload)


@pytest.mark.parametrize(
    "value",
    [
        None,
        [],
        {},
        {"kind": "hello"},
        {"kind": "howdy", "number": 1},
        {"kind": "hello", "number": "1"},
        {"kind": "hello", "number": True},
        {"kind": "hello", "number": 1.0},
        {"kind": "hello", "number": 2**32},
        {"kind": "hello", "number": 1, "fraction": math.nan},
        {"kind": "hello", "number": 1, "fraction": math.inf},
        {"kind": "hello", "number": 1, "digest": "text"},
        {"kind": "hello", "number": 1, "digest": bytes(33)},
        {"kind": "hello", "number": 1, "names": ["a"] * 5},
        {"kind": "hello", "number": 1, "names": "abc"},
    ],
)
async def test_the_error_for_an_invalid_message_names_its_sender(value: Value) -> None:
    stream = ByteStream()
    await wire.write_frame(stream, pack(value))
    with pytest.raises(ProtocolError, match="bad Greeting") as error:
        await wire.read_message(ByteStream(stream.written), Greeting)
    assert error.value.peer == B
    assert error.value.reason.isprintable()


@fuzz
@given(data=damaged(wire.encode_message(GREETING)))
def test_a_damaged_message_is_read_as_a_valid_one_or_raises_a_protocol_error(data: bytes) -> None:
    message = attempt(lambda: wire.decode_message(data, Greeting, peer=B))
    if isinstance(message, ProtocolError):
        assert message.peer == B
        assert message.reason.isprintable()
    else:
        assert wire.decode_message(wire.encode_message(message), Greeting) == message


# ---- short messages that claim huge contents, for every decoder ----


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can limit the memory of the test's process")
def test_every_decoder_refuses_every_bomb_without_allocating_much_memory() -> None:
    script = "from tests.protocol.wire.bombs import decode_bombs; decode_bombs()"
    done = subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


# ---- bulk data ----

BULK = bytes(range(256)) * 12_288 + b"tail"  # three chunks and 4 bytes
CHUNK_DEADLINE_S = REPLY_S + wire.CHUNK_BYTES / wire.MIN_BYTES_PER_S


def over_link[T](
    link: LinkSpec, serve: Callable[[Stream], Awaitable[None]], call: Callable[[Stream], Awaitable[T]]
) -> tuple[T, float]:
    """Run `call` on a stream to a peer that runs `serve`. Returns its result and how many virtual seconds it took."""

    async def scenario() -> tuple[T, float]:
        network = MemoryNetwork(link=link)
        async with MemoryTransport(network, A) as near, MemoryTransport(network, B) as far:
            far.handle("/llm-node/test/1", serve)
            async with await near.open(B, "/llm-node/test/1") as stream:
                started_s = asyncio.get_running_loop().time()
                result = await call(stream)
                return result, asyncio.get_running_loop().time() - started_s

    return run_virtual(scenario())


async def send_bulk(stream: Stream) -> None:
    await wire.write_bulk(stream, memoryview(BULK).cast("I"))


@pytest.mark.parametrize("bytes_per_s", [1e6, 20_000.0])
def test_bulk_data_arrives_completely_and_in_chunks(bytes_per_s: float) -> None:
    out, seen = memoryview(bytearray(len(BULK))), []

    async def call(stream: Stream) -> None:
        await wire.read_bulk_into(stream, out, take_chunk=lambda chunk: seen.append(bytes(chunk)))

    _, seconds = over_link(LinkSpec(latency_s=0.1, bytes_per_s=bytes_per_s), send_bulk, call)
    assert seconds == pytest.approx(0.1 + len(BULK) / bytes_per_s, rel=0.1)
    assert out == BULK == b"".join(seen)
    assert [len(chunk) for chunk in seen] == [wire.CHUNK_BYTES] * 3 + [4]
    assert over_link(LinkSpec(), send_bulk, lambda stream: wire.read_bulk(stream, len(BULK)))[0] == BULK


def test_a_peer_that_sends_or_reads_too_slowly_is_given_up() -> None:
    async def send_slowly(stream: Stream) -> None:
        await stream.write(BULK)

    async def read(stream: Stream) -> None:
        with pytest.raises(DeadlineError, match="too slowly, 0 of 3145732 bytes"):
            await wire.read_bulk(stream, len(BULK))

    async def write(stream: Stream) -> None:
        with pytest.raises(DeadlineError, match="too long to read"):
            await wire.write_bulk(stream, BULK * 4)

    assert over_link(LinkSpec(bytes_per_s=1000), send_slowly, read)[1] == pytest.approx(CHUNK_DEADLINE_S)
    assert over_link(LinkSpec(), stall, write)[1] == pytest.approx(CHUNK_DEADLINE_S)


async def test_memory_is_used_only_as_data_arrives() -> None:
    process = psutil.Process()
    before_bytes = process.memory_info().rss
    with pytest.raises(StreamClosedError):
        await wire.read_bulk(ByteStream(), 1 << 30)
    buffer = wire.bulk_buffer(1 << 30)
    buffer[5 << 20] = 1
    assert process.memory_info().rss - before_bytes < 64 << 20
    assert (buffer.nbytes, buffer[0], buffer[5 << 20]) == (1 << 30, 0, 1)
    assert (await wire.read_bulk(ByteStream(), 0)).nbytes == 0


# ---- numbers outside their range ----


class Ranges(Message):
    count: wire.Count = 0
    fraction: Annotated[float, Field(gt=0.0, le=1.0)] | None = None
    steps: list[wire.Count | None] = Field(default=[])


@pytest.mark.parametrize(
    ("name", "value", "nearest"),
    [
        ("count", 2**63, 2**63 - 1),
        ("count", -1, 0),
        ("fraction", 1.5, 1.0),
        ("fraction", math.inf, 1.0),
        ("fraction", math.nan, 1.0),
        ("fraction", -math.inf, sys.float_info.epsilon),
        ("steps", [-1, None, 3, 2**63], [0, None, 3, 2**63 - 1]),
    ],
)
def test_own_numbers_saturate_and_received_ones_are_refused(name: str, value: Any, nearest: object) -> None:
    for own in (Ranges(**{name: value}), Ranges().model_copy(update={name: value})):
        assert getattr(wire.decode_message(wire.encode_message(own), Ranges), name) == nearest
    with pytest.raises(ProtocolError):
        wire.decode_message(pack({name: value}), Ranges)
