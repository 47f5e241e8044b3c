"""Streams for members that may not be nodes of the run yet: a joining peer, `llm-node doctor`, or `llm-node status`.

    caller                       node
    Credentials  ──────────────►        an empty frame if the caller has none
                 ◄──────────────  CredentialsAnswer
    the stream's own protocol follows, unless the caller was refused

On other streams the gate asks the caller for its certificate, and closes the stream without a reason (gate.py). That does not
do here, because these callers may have a temporary key, and their owners must learn why they are refused.
"""

import contextlib
from collections.abc import AsyncIterator, Callable

from protocol.deadlines import REPLY_S
from protocol.errors import UserError
from protocol.identity import PeerId
from protocol.run.control import SignedRevocations
from protocol.run.membership import REVOKED_INVITATION, REVOKED_PEER, WITHHELD
from protocol.wire.messages import Message, RefusalText, read_frame, read_message, write_frame, write_message
from protocol.wire.transport import Handler, Stream, Transport

MAX_CREDENTIALS_BYTES = 2048
_USUAL_REMEDY = "ask the organiser for an invitation link, and join with --peer LINK"
_REMEDIES = {
    WITHHELD: "tell the organiser, and try again",
    REVOKED_INVITATION: "ask the organiser for a new link, and join with --peer LINK",
    REVOKED_PEER: "ask the organiser whether you may join again with a new --home",
}


class CredentialsAnswer(Message):
    """A node's answer to credentials."""

    refusal: RefusalText = ""
    revocations: SignedRevocations | None = None
    """For a revoked caller, on the control stream."""

    def check(self) -> None:
        """Raise NotInvitedError if this is a refusal."""
        if self.refusal:
            raise NotInvitedError(self.refusal, revocations=self.revocations)


class NotInvitedError(UserError):
    """A peer does not belong to the run.

    Args:
        problem: see `Membership.problem`. If another node has sent it, it may be false.
        revocations: that node's proof, which is not checked yet.
        has_credit: whether the peer has trained in the run.
    """

    def __init__(self, problem: str, *, revocations: SignedRevocations | None = None, has_credit: bool = False) -> None:
        loses_credit = has_credit and problem in (REVOKED_INVITATION, REVOKED_PEER)
        consequence = ", so your credit in this run is removed" * loses_credit
        super().__init__(f"{problem}{consequence}; {_REMEDIES.get(problem, _USUAL_REMEDY)}")
        self.problem = problem
        self.revocations = revocations


def serve_private(
    transport: Transport,
    protocol: str,
    handler: Handler,
    *,
    revocations: Callable[[], SignedRevocations | None] = lambda: None,
) -> None:
    """Serve this protocol to callers with a member's credentials, and in an open run to all. `revocations`: see `admit`."""

    async def serve(stream: Stream) -> None:
        if await admit(transport, stream, revocations=revocations) is not None:
            await handler(stream)

    transport.handle(protocol, serve, is_open=True)


async def admit(
    transport: Transport, stream: Stream, *, revocations: Callable[[], SignedRevocations | None] = lambda: None
) -> bytes | None:
    """Read the caller's credentials, and answer. Returns them, or None if the caller was refused.

    Args:
        revocations: returns the proof for a caller that is revoked.
    """
    credentials = await read_frame(stream, max_bytes=MAX_CREDENTIALS_BYTES)
    gate = transport.incoming.gate
    refusal = "" if gate is None else gate.refusal(credentials, caller=stream.peer)
    proof = revocations() if refusal in (REVOKED_INVITATION, REVOKED_PEER) else None
    await write_message(stream, CredentialsAnswer(refusal=refusal, revocations=proof))
    return None if refusal else credentials


@contextlib.asynccontextmanager
async def open_private(
    transport: Transport, peer: PeerId, protocol: str, *, timeout_s: float = REPLY_S
) -> AsyncIterator[Stream]:
    """Like `Transport.open`, and show the credentials of the transport's gate. Leaving the block closes the stream.

    Raises:
        NotInvitedError: the peer has refused them.
    """
    gate = transport.incoming.gate
    async with await transport.open(peer, protocol, timeout_s=timeout_s) as stream:
        await write_frame(stream, b"" if gate is None else gate.credentials(caller=transport.peer_id, called=peer))
        (await read_message(stream, CredentialsAnswer)).check()
        yield stream
