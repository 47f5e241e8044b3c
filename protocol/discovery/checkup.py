"""Tests of a volunteer's connection for `llm-node doctor`, on streams `/llm-node/checkup/1` of the bootstrap node.

    caller                                  bootstrap node
    CheckupRequest  ──────────────────────►
                    ◄──────────────────────  CheckupReply, after it has dialled the caller back
    SpeedTest, then the bytes to upload  ─►  any number of times, within the limits
                    ◄──────────────────────  one byte, then the bytes to download

The caller has a temporary key, because the volunteer's peer may be running with the real one. So the gate cannot admit it.
The stream is open instead, and the request has the signature and the certificate of a member.
"""

import asyncio
from collections import deque
from typing import Annotated, Literal

from pydantic import Field

from protocol.errors import ProtocolError
from protocol.identity import SIGNATURE_BYTES, Identity, PeerId, verify
from protocol.run.invitations import Certificate, member_of
from protocol.run.membership import Membership
from protocol.wire.messages import Message, PeerIdText, read_bulk, read_message, write_bulk, write_message
from protocol.wire.transport import Reach, Stream, Transport

CHECKUP_PROTOCOL = "/llm-node/checkup/1"
MAX_PORTS = 4
MAX_TEST_BYTES = 4 << 20
"""The most that one checkup sends in each direction."""
MAX_SPEED_TESTS = 32
MAX_CHECKUPS = 12
WINDOW_S = 600.0
"""One invitation gets MAX_CHECKUPS within this time."""
FIRST_TEST_BYTES = 32 << 10
LONG_ENOUGH_S = 1.0
"""TCP starts slowly, so the size of the tests is doubled until one takes this long."""
_NUM_PINGS = 3


class CheckupRequest(Message):
    """Asks for a checkup in the name of `member`. `ports` are those at which the caller expects connections."""

    member: PeerIdText
    certificate: Certificate | None
    signature: Annotated[bytes, Field(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]
    ports: Annotated[list[Annotated[int, Field(ge=1, le=65_535)]], Field(max_length=MAX_PORTS)]


class CheckupReply(Message):
    """Whether the checkup takes place, and how the caller could be reached."""

    status: Literal["ok", "refused", "busy"]
    reach: Reach = "none"


class SpeedTest(Message):
    """The bytes that follow this message, and those that the other side then sends."""

    upload_bytes: Annotated[int, Field(ge=0, le=MAX_TEST_BYTES)] = 0
    download_bytes: Annotated[int, Field(ge=0, le=MAX_TEST_BYTES)] = 0


class Checkups:
    """Serves checkups from now on. Like every open stream, each ends after GUEST_TIMEOUT_S."""

    def __init__(self, transport: Transport, membership: Membership) -> None:
        self._transport = transport
        self._membership = membership
        self._started_at_s: dict[str, deque[float]] = {}
        """The times of the latest checkups of each invitation."""
        transport.handle(CHECKUP_PROTOCOL, self._serve, is_open=True)

    async def _serve(self, stream: Stream) -> None:
        request = await read_message(stream, CheckupRequest)
        member = PeerId(request.member)
        is_signed = verify(member, "checkup", _statement(stream.peer, self._transport.peer_id), request.signature)
        if not is_signed or self._membership.problem(member, request.certificate):
            await write_message(stream, CheckupReply(status="refused"))
        elif not self._admit(member, request.certificate):
            await write_message(stream, CheckupReply(status="busy"))
        else:
            reach = await self._transport.dial_back(stream, request.ports)
            await write_message(stream, CheckupReply(status="ok", reach=reach))
            await _serve_speed_tests(stream)

    def _admit(self, member: PeerId, certificate: Certificate | None) -> bool:
        now_s = asyncio.get_running_loop().time()
        invitation = member_of(member, certificate).invitation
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


async def begin_checkup(
    stream: Stream, *, caller: PeerId, member: Identity, certificate: Certificate | None, ports: list[int]
) -> CheckupReply:
    """Ask for a checkup on a new stream. If the reply is "ok", `measure_bytes_per_s` may follow once per direction.

    Args:
        caller: the peer id of the transport that has opened the stream.
    """
    signature = member.sign("checkup", _statement(caller, stream.peer))
    request = CheckupRequest(
        member=member.peer_id, certificate=certificate, signature=signature, ports=ports[:MAX_PORTS]
    )
    await write_message(stream, request)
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


def _statement(caller: PeerId, called: PeerId) -> bytes:
    """What the member signs. It names both ends, so that no other peer can use the signature."""
    return f"{caller} {called}".encode()
