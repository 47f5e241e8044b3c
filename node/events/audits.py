"""Events about the audits of public peers."""

from dataclasses import dataclass

from node.events.event import NodeEvent


@dataclass(frozen=True, kw_only=True)
class PeerAudited(NodeEvent):
    """This node has audited one claim of a public peer. node/audits/proof.py explains the numbers."""

    NAME = "peer_audited"

    peer: str
    auc: float
    evidence: float
