"""Sending the signed manifest to members, on streams `/llm-node/manifest/1`.

A run outlives the version that has created it, so a second frame has the sender's wire format. Only the organiser's number
is believed, because any other member could make newcomers leave with a false one.
"""

import asyncio
import contextlib

from protocol.deadlines import RETRY_SOON_S, SLOW_REPLY_S
from protocol.errors import ProtocolError, StreamClosedError, UserError
from protocol.identity import PeerId
from protocol.run.private_streams import open_private, serve_private
from protocol.run.signed_manifest import SignedManifest, UnreadableRunError
from protocol.version import WIRE_FORMAT, upgrade_here
from protocol.wire.messages import MAX_MESSAGE_BYTES, read_frame, write_frame
from protocol.wire.transport import Stream, Transport, time_limit

MANIFEST_PROTOCOL = "/llm-node/manifest/1"
NUM_TRIES = 3
"""A new connection sometimes breaks at once, for example when many peers join together."""
_NUMBER_BYTES = 2


def publish_manifest(transport: Transport, signed: SignedManifest) -> None:
    """Send `signed` to every member that asks for it."""
    data = signed.pack()

    async def serve(stream: Stream) -> None:
        await write_frame(stream, data)
        await write_frame(stream, WIRE_FORMAT.to_bytes(_NUMBER_BYTES))

    serve_private(transport, MANIFEST_PROTOCOL, serve)


async def fetch_manifest(transport: Transport, peer: PeerId) -> SignedManifest:
    """Get the manifest of the run that `peer` takes part in, and check its signature. Tries again if a stream breaks.

    Raises:
        NotInvitedError: the peer refuses the credentials of the transport's gate.
        UnreadableRunError: another version has made the manifest, or the organiser has another wire format.
        ProtocolError: the peer sent no valid, signed manifest.
        PeerUnreachableError: the peer cannot be reached or serves no manifest.
        StreamClosedError: the stream ended early each time.
        DeadlineError: it took longer than SLOW_REPLY_S.
    """
    async with time_limit(SLOW_REPLY_S, f"the peer did not send its manifest within {SLOW_REPLY_S:g} s"):
        for tries_left in reversed(range(NUM_TRIES)):
            try:
                async with open_private(transport, peer, MANIFEST_PROTOCOL, timeout_s=SLOW_REPLY_S) as stream:
                    data = await read_frame(stream, max_bytes=MAX_MESSAGE_BYTES)
                    wire_format = await _read_wire_format(stream)
                    break
            except StreamClosedError:
                if not tries_left:
                    raise
                await asyncio.sleep(RETRY_SOON_S)
    try:
        signed = SignedManifest.unpack(data)
    except UnreadableRunError:
        raise
    except UserError as error:
        raise ProtocolError(str(error), peer=peer) from None
    if peer == signed.manifest.organiser:
        _check_wire_format(wire_format or signed.manifest.format, signed)
    return signed


async def _read_wire_format(stream: Stream) -> int | None:
    """Up to format 26, nodes send none. Their number is that of the manifest."""
    with contextlib.suppress(StreamClosedError):
        return int.from_bytes(await read_frame(stream, max_bytes=_NUMBER_BYTES))
    return None


def _check_wire_format(found: int, signed: SignedManifest) -> None:
    if found != WIRE_FORMAT:
        newer = upgrade_here("the organiser has a newer version")
        older = "the organiser has an older version of llm-node and must upgrade; the run then continues"
        manifest = signed.manifest
        raise UnreadableRunError(
            newer if found > WIRE_FORMAT else older, run=manifest.run_id, organiser=manifest.organiser
        )
