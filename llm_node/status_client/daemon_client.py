"""One attempt of fetch.py, with the transport of the peers. It starts a p2pd with a temporary key.

It is not part of fetch.py, because its imports load torch unless `keep_torch_out` is called first.
"""

import asyncio
import contextlib
import functools
import sys
import tempfile
from pathlib import Path

from llm_node.status_client.fetch_request import FetchFailure, FetchRequest
from node.storage.home import Home
from protocol.errors import DeadlineError, NoWayError, PeerUnreachableError, StreamClosedError, UserError
from protocol.identity import Identity
from protocol.libp2p.addresses import PUBLIC_RELAYS, on_all_interfaces, relay_of
from protocol.libp2p.daemon import OTHER_PEER_ANSWERS
from protocol.libp2p.process import DaemonConfig
from protocol.libp2p.transport import Libp2pTransport
from protocol.run.gate import Gate
from protocol.run.private_streams import open_private
from protocol.wire.messages import read_frame

_PROTOCOL_REFUSED = "protocols not supported"
"""Part of p2pd's error if the peer has refused a stream. Other errors mean that the stream broke."""


def fetch_with_p2pd(request: FetchRequest) -> bytes | FetchFailure:
    """The frame, or why there is none.

    Raises:
        NotInvitedError: the peer refuses the member.
        UserError: p2pd does not start, or a call through public relays fails.
        ProtocolError: the frame is too long.
    """
    with tempfile.TemporaryDirectory(prefix="llm-node-fetch-") as folder:
        return asyncio.run(_fetch(request, Home(Path(folder))))


async def _fetch(request: FetchRequest, home: Home) -> bytes | FetchFailure:
    inquiry = request.inquiry
    may_call = inquiry.public_relays and PUBLIC_RELAYS in request.paths
    listen = on_all_interfaces(0) if may_call else ["/ip4/127.0.0.1/tcp/0"]  # a called node may connect back
    config = DaemonConfig(
        listen=listen,
        port_mapping=False,
        public_relays=inquiry.public_relays,
        link_relays=inquiry.link_relays,
        public_nodes_file=inquiry.public_nodes_file,
    )
    own = Identity.load_or_create(home.identity)
    transport = Libp2pTransport(identity=own, config=config, validator=None, report=_tell_once)
    gate = Gate(transport)  # refuses all peers
    if inquiry.ticket is None:
        gate.present(inquiry.member, inquiry.certificate)
    else:
        gate.present(own, inquiry.ticket.certify(own.peer_id))
    async with transport:
        try:
            # A call through public relays has its own limit.
            async with asyncio.timeout(None if may_call else request.timeout_s) as limit:
                if (failure := await _dial(transport, request)) is not None:
                    return failure
                limit.reschedule(limit.when() or asyncio.get_running_loop().time() + request.timeout_s)
                return await _ask(transport, request)
        except TimeoutError, DeadlineError:
            return FetchFailure.TIMEOUT


@functools.cache
def _tell_once(text: str) -> None:
    sys.stderr.write(f"{text}\n")


async def _dial(transport: Libp2pTransport, request: FetchRequest) -> FetchFailure | None:
    """Dial all addresses at the same time, until one answers."""
    tasks = [asyncio.create_task(transport.dial(address)) for address in request.addresses]
    try:
        for attempt in asyncio.as_completed(tasks):
            with contextlib.suppress(PeerUnreachableError):
                await attempt
                return None
    finally:
        for task in tasks:
            task.cancel()
        errors = await asyncio.gather(*tasks, return_exceptions=True)
    if request.inquiry.ticket is None and any(map(relay_of, request.addresses)):
        return FetchFailure.NEEDS_LINK
    for error in errors:
        if isinstance(error, NoWayError):
            raise UserError(f"cannot reach the node: {error}")
    return FetchFailure.OTHER_PEER if OTHER_PEER_ANSWERS in str(errors[0]) else FetchFailure.UNREACHABLE


async def _ask(transport: Libp2pTransport, request: FetchRequest) -> bytes | FetchFailure:
    try:
        async with open_private(transport, request.peer, request.protocol, timeout_s=request.timeout_s) as stream:
            return await read_frame(stream, max_bytes=request.max_bytes)
    except PeerUnreachableError as error:
        return FetchFailure.NOT_SERVED if _PROTOCOL_REFUSED in str(error) else FetchFailure.CUT_SHORT
    except StreamClosedError:
        return FetchFailure.CUT_SHORT
