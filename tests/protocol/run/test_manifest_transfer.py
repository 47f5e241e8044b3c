"""Fetching the manifest from a peer."""

from collections.abc import Callable

import pytest

from protocol.errors import (
    DeadlineError,
    LlmNodeError,
    PeerUnreachableError,
    ProtocolError,
    StreamClosedError,
    VersionError,
)
from protocol.identity import Identity
from protocol.run.manifest_transfer import MANIFEST_PROTOCOL, fetch_manifest, publish_manifest
from protocol.run.private_streams import serve_private
from protocol.run.signed_manifest import SignedManifest
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.simulated.virtual_time import run_virtual
from protocol.version import WIRE_FORMAT
from protocol.wire.messages import write_frame
from protocol.wire.transport import Handler, Stream
from tests.protocol.manifests import NEWCOMER, PEER, SIGNED
from tests.protocol.other_versions import signed_with
from tests.protocol.samples import stall


def fetch_from(prepare: Callable[[MemoryTransport], None]) -> SignedManifest:
    """Run `prepare(peer)`, and fetch the manifest from that peer."""

    async def scenario() -> SignedManifest:
        network = MemoryNetwork()
        async with (
            MemoryTransport(network, PEER.peer_id) as peer,
            MemoryTransport(network, NEWCOMER.peer_id) as newcomer,
        ):
            prepare(peer)
            return await fetch_manifest(newcomer, PEER.peer_id)

    return run_virtual(scenario())


def test_a_manifest_is_asked_for_again_if_the_stream_breaks() -> None:
    answers = iter([b"", b"\0", SIGNED.pack()])

    async def break_twice(stream: Stream) -> None:
        answer = next(answers)
        await (write_frame(stream, answer) if len(answer) > 1 else stream.write(answer))

    assert fetch_from(lambda peer: serve_private(peer, MANIFEST_PROTOCOL, break_twice)) == SIGNED


async def forge(stream: Stream) -> None:
    await write_frame(stream, SIGNED.pack().replace(b"a-test", b"b-test"))


async def claim_4_gib(stream: Stream) -> None:
    await stream.write(b"\xff\xff\xff\xff" + bytes(1000))


async def leave(stream: Stream) -> None:
    await stream.write(b"\0\0\1")


def test_a_manifest_can_be_fetched_from_a_peer() -> None:
    assert fetch_from(lambda peer: publish_manifest(peer, SIGNED)) == SIGNED


@pytest.mark.parametrize(
    ("handler", "expected", "reason"),
    [
        (forge, ProtocolError, "not signed"),
        (claim_4_gib, ProtocolError, "allowed"),
        (stall, DeadlineError, "within 30 s"),
        (leave, StreamClosedError, "early"),
    ],
)
def test_an_invalid_answer_raises_an_error_with_the_reason(
    handler: Handler, expected: type[LlmNodeError], reason: str
) -> None:
    with pytest.raises(expected, match=reason) as error:
        fetch_from(lambda peer: serve_private(peer, MANIFEST_PROTOCOL, handler))
    assert not isinstance(error.value, ProtocolError) or error.value.peer == PEER.peer_id


def test_a_peer_that_serves_no_manifest_counts_as_unreachable() -> None:
    with pytest.raises(PeerUnreachableError):
        fetch_from(lambda peer: None)


@pytest.mark.parametrize(
    ("wire_format", "words"),
    [(None, "the organiser has an older version"), (WIRE_FORMAT + 1, "this machine has llm-node")],
)
def test_an_organiser_with_another_wire_format_is_refused_but_no_other_peer_is_believed(
    wire_format: int | None, words: str
) -> None:
    def fetch(signer: Identity) -> SignedManifest:
        async def answer(stream: Stream) -> None:
            await write_frame(stream, signed_with(signer, format=26))
            if wire_format:
                await write_frame(stream, wire_format.to_bytes(2))

        return fetch_from(lambda peer: serve_private(peer, MANIFEST_PROTOCOL, answer))

    with pytest.raises(VersionError, match=f"{words} .*must upgrade"):
        fetch(PEER)
    assert fetch(NEWCOMER).manifest.format == 26
