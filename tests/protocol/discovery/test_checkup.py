"""The checkup stream on a simulated network: who may use it, how much, and what it measures."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from protocol.discovery.checkup import (
    CHECKUP_PROTOCOL,
    MAX_CHECKUPS,
    MAX_TEST_BYTES,
    WINDOW_S,
    CheckupRequest,
    Checkups,
    SpeedTest,
    begin_checkup,
    measure_bytes_per_s,
)
from protocol.errors import ProtocolError, StreamClosedError
from protocol.identity import Identity, PeerId
from protocol.run.control import Control, pack_control
from protocol.run.gate import Gate
from protocol.run.invitations import Certificate
from protocol.run.membership import Membership
from protocol.run.private_streams import NotInvitedError, open_private
from protocol.run.run_facts import RunFacts
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.messages import decode_message, pack, write_message
from protocol.wire.transport import Stream
from tests.protocol.samples import ORGANISER, Log, certificate, identity, manifest, offenders, ticket, virtual

MEMBER = identity(1)
CALLER = identity(2).peer_id
VALID = certificate(MEMBER.peer_id)


@asynccontextmanager
async def caller_of_a_node(network: MemoryNetwork, *, is_open: bool = False) -> AsyncIterator[MemoryTransport]:
    async with MemoryTransport(network, ORGANISER.peer_id) as node, MemoryTransport(network, CALLER) as caller:
        facts = RunFacts(manifest(ORGANISER))
        if is_open:
            facts.update(pack_control(Control(run=facts.run, number=1, open_ticket=ticket(kind="public")), ORGANISER))
        membership = Membership(facts, unix_time=time.time)
        Gate(node, membership)
        Checkups(node, membership)
        Gate(caller).present(MEMBER, VALID)
        yield caller


async def begin(stream: Stream) -> str:
    return (await begin_checkup(stream, ports=[4001])).status


async def status(caller: MemoryTransport, shown: Certificate | None = VALID, member: Identity = MEMBER) -> str:
    Gate(caller).present(member, shown)
    async with open_private(caller, ORGANISER.peer_id, CHECKUP_PROTOCOL) as stream:
        return await begin(stream)


@pytest.mark.parametrize(("upload", "download"), [(2e4, 3e5), (1e7, 1e8)])
@virtual
async def test_both_directions_are_measured_with_few_bytes(upload: float, download: float) -> None:
    def link(source: PeerId, target: PeerId) -> LinkSpec:
        return LinkSpec(latency_s=0.02, bytes_per_s=upload if source == CALLER else download)

    async with (
        caller_of_a_node(MemoryNetwork(links=link)) as caller,
        open_private(caller, ORGANISER.peer_id, CHECKUP_PROTOCOL) as stream,
    ):
        assert await begin(stream) == "ok"
        assert await measure_bytes_per_s(stream, "upload") == pytest.approx(upload, rel=0.05)
        assert await measure_bytes_per_s(stream, "download") == pytest.approx(download, rel=0.05)
        assert caller.traffic.total_bytes < 2 * MAX_TEST_BYTES


@pytest.mark.parametrize("shown", [None, certificate(identity(3).peer_id)], ids=["none", "another peer's"])
@virtual
async def test_a_caller_without_a_valid_certificate_is_refused(shown: Certificate | None) -> None:
    async with caller_of_a_node(MemoryNetwork()) as caller:
        with pytest.raises(NotInvitedError):
            await status(caller, shown)


@virtual
async def test_all_strangers_of_an_open_run_share_one_limit() -> None:
    async with caller_of_a_node(MemoryNetwork(), is_open=True) as caller:
        found = [await status(caller, None, identity(10 + number)) for number in range(MAX_CHECKUPS + 1)]
        assert found == ["ok"] * MAX_CHECKUPS + ["busy"]
        assert await status(caller) == "ok"


@virtual
async def test_each_invitation_has_a_limited_number_of_checkups_in_a_while() -> None:
    async with caller_of_a_node(MemoryNetwork()) as caller:
        assert [await status(caller) for _ in range(MAX_CHECKUPS + 1)] == ["ok"] * MAX_CHECKUPS + ["busy"]
        assert await status(caller, ticket("others").certify(MEMBER.peer_id)) == "ok"
        await asyncio.sleep(WINDOW_S)
        assert await status(caller) == "ok"


@pytest.mark.expects_warning("broke the protocol /llm-node/checkup")
@virtual
async def test_asking_for_too_many_bytes_is_a_violation(caplog: Log) -> None:
    async with (
        caller_of_a_node(MemoryNetwork()) as caller,
        open_private(caller, ORGANISER.peer_id, CHECKUP_PROTOCOL) as stream,
    ):
        await begin(stream)
        await write_message(stream, SpeedTest(download_bytes=MAX_TEST_BYTES))
        await stream.read_exactly(1 + MAX_TEST_BYTES)
        await write_message(stream, SpeedTest(download_bytes=1))
        with pytest.raises(StreamClosedError):
            await stream.read_exactly(1)
    assert offenders(caplog) == [CALLER]


def test_a_caller_can_name_only_four_ports() -> None:
    assert decode_message(pack({"ports": [1, 2, 3, 4]}), CheckupRequest)
    with pytest.raises(ProtocolError):
        decode_message(pack({"ports": [1, 2, 3, 4, 5]}), CheckupRequest)


@virtual
async def test_a_caller_that_gets_no_speed_test_is_still_dialled_back() -> None:
    async with caller_of_a_node(MemoryNetwork()) as caller:
        for _ in range(MAX_CHECKUPS):
            await status(caller)
        async with open_private(caller, ORGANISER.peer_id, CHECKUP_PROTOCOL) as stream:
            reply = await begin_checkup(stream, ports=[4001])
    assert (reply.status, reply.reach) == ("busy", "direct")
