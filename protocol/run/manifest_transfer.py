"""Sending the signed manifest to members, on streams `/llm-node/manifest/1`."""

import asyncio

from protocol.deadlines import RETRY_SOON_S, SLOW_REPLY_S
from protocol.errors import ProtocolError, StreamClosedError, UserError
from protocol.identity import PeerId
from protocol.run.private_streams import open_private, serve_private
from protocol.run.signed_manifest import SignedManifest, UnreadableRunError
from protocol.wire.messages import MAX_MESSAGE_BYTES, read_frame, write_frame
from protocol.wire.transport import Stream, Transport, time_limit

MANIFEST_PROTOCOL = "/llm-node/manifest/1"
NUM_TRIES = 3
"""A new connection sometimes breaks at once, for example when many peers join together."""


def publish_manifest(transport: Transport, signed: SignedManifest) -> None:
    """Send `signed` to every member that asks for it."""
    data = signed.pack()

    async def serve(stream: Stream) -> None:
        await write_frame(stream, data)

    serve_private(transport, MANIFEST_PROTOCOL, serve)


async def fetch_manifest(transport: Transport, peer: PeerId) -> SignedManifest:
    """Get the manifest of the run that `peer` takes part in, and check its signature. Tries again if a stream breaks.

    Raises:
        NotInvitedError: the peer refuses the credentials of the transport's gate.
        UnreadableRunError: another version has made the manifest.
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
                    break
            except StreamClosedError:
                if not tries_left:
                    raise
                await asyncio.sleep(RETRY_SOON_S)
    try:
        return SignedManifest.unpack(data)
    except UnreadableRunError:
        raise
    except UserError as error:
        raise ProtocolError(str(error), peer=peer) from None
