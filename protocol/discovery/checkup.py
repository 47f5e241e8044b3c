"""Tests of a volunteer's connection for `llm-node doctor`, on streams `/llm-node/checkup/1` of the bootstrap node.

    caller                                  bootstrap node
    CheckupRequest  ──────────────────────►
                    ◄──────────────────────  CheckupReply, after it has dialled the caller back
    SpeedTest, then the bytes to upload  ─►  any number of times, within the limits
                    ◄──────────────────────  one byte, then the bytes to download

The caller has a temporary key, because the volunteer's peer may be running with the real one. So the stream begins with a
member's credentials (protocol/run/private_streams.py).
"""

import asyncio
from collections import deque
from typing import Annotated, Literal

from pydantic import Field

from protocol.errors import ProtocolError
from protocol.identity import PeerId
from protocol.run.gate import read_credentials
from protocol.run.invitations import member_of
from protocol.run.membership import Membership
from protocol.run.private_streams import admit
from protocol.wire.messages import Message, read_bulk, read_message, write_bulk, write_message
from protocol.wire.transport import Reach, Stream, Transport

CHECKUP_PROTOCOL = "/llm-node/checkup/1"
MAX_PORTS = 4
MAX_TEST_BYTES = 4 << 20
"""The most that one checkup sends in each direction."""
MAX_SPEED_TESTS = 32
MAX_CHECKUPS = 12
WINDOW_S = 600.0
"""One invitation gets MAX_CHECKUPS with speed tests within this time. A dial-back is cheap, so every caller gets one."""
FIRST_TEST_BYTES = 32 << 10
LONG_ENOUGH_S = 1.0
"""TCP starts slowly, so the size of the tests is doubled until one takes this long."""
_NUM_PINGS = 3


class CheckupRequest(Message):
    """Asks for a checkup. `ports` are those at which the caller expects connections."""

    ports: Annotated[list[Annotated[int, Field(ge=1, le=65_535)]], Field(max_length=MAX_PORTS)]


class CheckupReply(Message):
    """Whether speed tests may follow, and how the caller could be reached."""

    status: Literal["ok", "busy"]
    reach: Reach = "none"


class SpeedTest(Message):
    """The bytes that follow this message, and those that the other side then sends."""

    upload_bytes: Annotated[int, Field(ge=0, le=MAX_TEST_BYTES)] = 0
    download_bytes: Annotated[int, Field(ge=0, le=MAX_TEST_BYTES)] = 0


class Checkups:
    """Serves checkups from now on. Like every open stream, each ends after SLOW_REPLY_S."""

    def __init__(self, transport: Transport, membership: Membership) -> None:
        self._transport = transport
        self._membership = membership
        self._started_at_s: dict[str, deque[float]] = {}
        """The times of the latest checkups of each invitation."""
        transport.handle(CHECKUP_PROTOCOL, self._serve, is_open=True)

    async def _serve(self, stream: Stream) -> None:
        if (credentials := await admit(self._transport, stream)) is None:
            return
        request = await read_message(stream, CheckupRequest)
        reach = await self._transport.dial_back(stream, request.ports)
        if not self._take_turn(self._invitation_in(credentials, caller=stream.peer)):
            await write_message(stream, CheckupReply(status="busy", reach=reach))
        else:
            await write_message(stream, CheckupReply(status="ok", reach=reach))
            await _serve_speed_tests(stream)

    def _invitation_in(self, credentials: bytes, *, caller: PeerId) -> str:
        """The invitation's key. It is empty for the strangers that an open run admits, so they share one limit."""
        shown = read_credentials(credentials, caller=caller, called=self._transport.peer_id)
        if shown is None or self._membership.problem(PeerId(shown.member), shown.certificate):
            return ""
        return member_of(shown.member, shown.certificate).invitation

    def _take_turn(self, invitation: str) -> bool:
        now_s = asyncio.get_running_loop().time()
        times = self._started_at_s.setdefault(invitation, deque(maxlen=MAX_CHECKUPS))
        if len(times) == MAX_CHECKUPS and now_s < times[0] + WINDOW_S:
            return False
        times.append(now_s)
        return True


async def _serve_speed_tests(stream: Stream) -> None:
    upload_bytes = download_bytes = 0
    for _ in range(MAX_SPEED_TESTS):
        test = await read_message(stream, SpeedTest)
        upload_bytes += test.upload_bytes
        download_bytes += test.download_bytes
        if max(upload_bytes, download_bytes) > MAX_TEST_BYTES:
            raise ProtocolError(f"speed tests of more than {MAX_TEST_BYTES} bytes", peer=stream.peer)
        await read_bulk(stream, test.upload_bytes)
        await write_bulk(stream, bytes(1 + test.download_bytes))


async def begin_checkup(stream: Stream, *, ports: list[int]) -> CheckupReply:
    """Ask for a checkup on a stream from `open_private`. After "ok", `measure_bytes_per_s` may follow once per direction."""
    await write_message(stream, CheckupRequest(ports=ports[:MAX_PORTS]))
    return await read_message(stream, CheckupReply)


async def measure_bytes_per_s(stream: Stream, direction: Literal["upload", "download"]) -> float:
    """The bandwidth in one direction."""
    round_trip_s = min([await _seconds_for(stream, SpeedTest()) for _ in range(_NUM_PINGS)])
    num_bytes = FIRST_TEST_BYTES
    while True:
        test = SpeedTest(upload_bytes=num_bytes) if direction == "upload" else SpeedTest(download_bytes=num_bytes)
        seconds = await _seconds_for(stream, test)
        if seconds - round_trip_s >= LONG_ENOUGH_S or 2 * num_bytes >= MAX_TEST_BYTES:
            return num_bytes / max(seconds - round_trip_s, 0.1 * seconds, 1e-6)
        num_bytes *= 2


async def _seconds_for(stream: Stream, test: SpeedTest) -> float:
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    await write_message(stream, test)
    await write_bulk(stream, bytes(test.upload_bytes))
    await read_bulk(stream, 1 + test.download_bytes)
    return loop.time() - started_s
