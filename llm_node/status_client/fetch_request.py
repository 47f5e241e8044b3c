"""What fetch.py asks of daemon_client.py, and how an attempt can fail."""

from dataclasses import dataclass
from enum import Enum

from llm_node.status_client.inquiry import Inquiry
from protocol.identity import PeerId


@dataclass(frozen=True, kw_only=True)
class FetchRequest:
    """Open a private stream of `protocol` in the name of the inquiry's member, and read one frame of at most `max_bytes`."""

    paths: list[str]
    """Where the peer is dialled, all at the same time."""
    peer: PeerId
    inquiry: Inquiry
    protocol: str
    max_bytes: int
    timeout_s: float
    """Limit for connecting and transfer together."""

    @property
    def addresses(self) -> list[str]:
        """The peer's full multiaddresses."""
        return [f"{path}/p2p/{self.peer}" for path in self.paths]


class FetchFailure(Enum):
    """Why no frame has arrived. Each value is the message for the user."""

    UNREACHABLE = "{address} cannot be reached; check the address, and whether the peer is running and its port is open"
    TIMEOUT = "{address} did not answer within {timeout_s:g} s; check the address, and whether the peer is running"
    NEEDS_LINK = (
        "{address} cannot be reached, and its relay admits this command only with an invitation link; "
        "use --peer LINK, and check whether the peer is running"
    )
    OTHER_PEER = "another peer answers at {address}; ask for the current address"
    NOT_SERVED = "{address} answers but does not provide its {what}; is it an llm-node peer of this version?"
    CUT_SHORT = "{address} closed the connection before it had sent its whole {what}; try again"
