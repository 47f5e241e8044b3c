"""The client of fetch.py that uses the transport of the peers. It starts a p2pd with a temporary key.

It is not part of fetch.py, because its imports load hivemind, which must not happen beside py-libp2p.
"""

import asyncio
import shutil
import tempfile
from pathlib import Path

from llm_node.status_client.fetch_request import PROTOCOL_REFUSED, FetchFailure, FetchRequest
from node.runtime.home import Home
from protocol.errors import DeadlineError, NoWayError, PeerUnreachableError, StreamClosedError
from protocol.identity import Identity
from protocol.libp2p.addresses import PUBLIC_RELAYS, on_all_interfaces
from protocol.libp2p.daemon import OTHER_PEER_ANSWERS
from protocol.libp2p.process import DaemonConfig
from protocol.libp2p.rendezvous import CALL_TIMEOUT_S
from protocol.libp2p.transport import Libp2pTransport
from protocol.run.gate import Gate
from protocol.run.private_streams import open_private
from protocol.wire.messages import read_frame


def fetch_with_p2pd(request: FetchRequest) -> bytes | FetchFailure:
    """The frame, or why there is none.

    Raises:
        NotInvitedError: the peer refuses the member.
        NoWayError: the call through the public relays has failed.
        UserError: p2pd does not start.
        ProtocolError: the frame is too long.
    """
    with tempfile.TemporaryDirectory(prefix="llm-node-fetch-") as folder:
        home = Home(Path(folder))
        try:
            return asyncio.run(_fetch(request, home))
        finally:
            shutil.rmtree(home.runtime, ignore_errors=True)


async def _fetch(request: FetchRequest, home: Home) -> bytes | FetchFailure:
    is_call = request.path == PUBLIC_RELAYS
    listen = (
        on_all_interfaces(0) if is_call else ["/ip4/127.0.0.1/tcp/0"]
    )  # only hole punching needs a port on the network
    config = DaemonConfig(runtime_dir=home.runtime, listen=listen, port_mapping=False)
    transport = Libp2pTransport(identity=Identity.load_or_create(home.identity), config=config, validator=None)
    Gate(transport).present(request.member, request.certificate)  # refuses all peers
    async with transport:
        try:
            async with asyncio.timeout(request.timeout_s + CALL_TIMEOUT_S * is_call):
                return await _ask(transport, request)
        except (TimeoutError, DeadlineError):
            return FetchFailure.TIMEOUT


async def _ask(transport: Libp2pTransport, request: FetchRequest) -> bytes | FetchFailure:
    try:
        await transport.dial(request.address)
    except NoWayError:
        raise
    except PeerUnreachableError as error:
        return FetchFailure.OTHER_PEER if OTHER_PEER_ANSWERS in str(error) else FetchFailure.UNREACHABLE
    try:
        async with open_private(transport, request.peer, request.protocol, timeout_s=request.timeout_s) as stream:
            return await read_frame(stream, max_bytes=request.max_bytes)
    except PeerUnreachableError as error:
        return FetchFailure.NOT_SERVED if PROTOCOL_REFUSED in str(error) else FetchFailure.CUT_SHORT
    except StreamClosedError:
        return FetchFailure.CUT_SHORT
