"""What fetch.py asks of its two clients, and how they say that it has failed."""

from dataclasses import dataclass
from enum import Enum

from protocol.identity import Identity, PeerId
from protocol.run.invitations import Certificate

PROTOCOL_REFUSED = "protocols not supported"
"""Part of the error of go-libp2p and py-libp2p if the peer has refused a stream. Other errors mean that the stream broke."""


@dataclass(frozen=True, kw_only=True)
class FetchRequest:
    """Open a private stream of `protocol` in the name of `member`, and read one frame of at most `max_bytes`."""

    path: str
    """The peer's IP address and TCP port, as a multiaddress; or PUBLIC_RELAYS."""
    peer: PeerId
    member: Identity
    certificate: Certificate | None
    protocol: str
    max_bytes: int
    timeout_s: float
    """Limit for connecting and transfer together."""

    @property
    def address(self) -> str:
        """The peer's full multiaddress."""
        return f"{self.path}/p2p/{self.peer}"


class FetchFailure(Enum):
    """Why no frame has arrived. Each value is the message for the user."""

    UNREACHABLE = "{address} cannot be reached; check the address, and whether the peer is running and its port is open"
    TIMEOUT = "{address} did not answer within {timeout_s:g} s; check the address, and whether the peer is running"
    NOT_A_PEER = "{address} closed the connection; is it an llm-node peer?"
    OTHER_PEER = "another peer answers at {address}; ask for the current address"
    NOT_SERVED = "{address} answers but does not provide its {what}; is it an llm-node peer of this version?"
    CUT_SHORT = "{address} closed the connection before it had sent its whole {what}; try again"
