"""Events about the audits of public peers."""

from dataclasses import dataclass

from node.events.event import NodeEvent

STANDING_LABELS = {
    "trusted": "trusted",
    "verified": "verified",
    "pending": "being verified",
    "unaudited": "not audited",
    "untrained": "audit failed",
    "undelivered": "proofs missing",
    "harmful": "harmful",
}
"""The name of each standing (averaging/defence/reputations.py). node/status/static/standing.js has the same."""

STANDING_SENTENCES = {
    "verified": "This peer is verified. Its updates and its tokens count like those of a trusted peer.",
    "pending": "This peer is being verified. It receives weights, but changes no other peer's weights until it passes "
    "an audit. Its tokens count once a trusted node has verified it.",
    "unaudited": "This run has no audits. Other peers use this peer's updates if they pass a loss check. Its work does "
    "not count towards the run's length.",
    "untrained": "This peer is not verified, because its proofs did not show the training that it claimed. A faulty GPU "
    "or `--noise` can cause this; `llm-node doctor` checks the GPU. It will be audited again.",
    "undelivered": "This peer is not verified, because other nodes could not download its proofs. Check the connection "
    "with `llm-node doctor`. It will be audited again.",
    "harmful": "Other peers ignore this peer's updates for now, because a trusted node found that they harmed the model "
    "over many rounds. Check the GPU with `llm-node doctor`, and tell the organiser if it finds no fault.",
}
"""What a public peer tells its owner."""


@dataclass(frozen=True, kw_only=True)
class PeerAudited(NodeEvent):
    """This node has audited one claim of a public peer. node/audits/proof.py explains the numbers."""

    NAME = "peer_audited"

    peer: str
    auc: float
    evidence: float


@dataclass(frozen=True, kw_only=True)
class VerificationFailed(NodeEvent):
    """A trusted node has judged this public peer. `verdict` is untrained, undelivered or harmful."""

    NAME = "verification_failed"
    LEVEL = "warning"
    IS_LASTING = True

    verdict: str

    def sentence(self) -> str:
        return STANDING_SENTENCES[self.verdict]


@dataclass(frozen=True, kw_only=True)
class StandingChanged(NodeEvent):
    """This public peer has a new standing: pending, verified or unaudited."""

    NAME = "standing_changed"
    ENDS = VerificationFailed

    standing: str

    def sentence(self) -> str:
        return STANDING_SENTENCES[self.standing]
