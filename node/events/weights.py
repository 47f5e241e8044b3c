"""Events about where a peer's weights come from. `root` is the beginning of a snapshot's blob id."""

from dataclasses import dataclass

from node.events.event import NodeEvent, loss_clause, peers_in_words
from node.units import count


@dataclass(frozen=True, kw_only=True)
class FetchingPublishedModel(NodeEvent):
    """The files of the model that the run began with are being downloaded."""

    NAME = "fetching_weights"

    files: int

    def sentence(self) -> str:
        return f"Downloading the weights of the published model ({self.files} files)"


@dataclass(frozen=True, kw_only=True)
class HubUsed(NodeEvent):
    """The published model is read from the Hugging Face Hub, or from its cache on this machine."""

    NAME = "hub_used"

    model: str
    is_cached: bool

    def sentence(self) -> str:
        return f"Getting {self.model} from {'your Hugging Face cache' if self.is_cached else 'the Hugging Face Hub'}"


@dataclass(frozen=True, kw_only=True)
class HubFailed(NodeEvent):
    """The Hugging Face Hub has not delivered the published model."""

    NAME = "hub_failed"

    model: str
    reason: str

    def sentence(self) -> str:
        return f"Cannot get {self.model} from the Hugging Face Hub ({self.reason}); trying other sources"


@dataclass(frozen=True, kw_only=True)
class WaitingForSnapshot(NodeEvent):
    """A new peer has found no usable snapshot yet."""

    NAME = "waiting_for_state"
    LEVEL = "warning"
    IS_LASTING = True

    def sentence(self) -> str:
        return "Waiting until the weights of the run can be downloaded"


@dataclass(frozen=True, kw_only=True)
class CheckpointResumed(NodeEvent):
    """The peer continues from its own checkpoint."""

    NAME = "resumed"
    ENDS = WaitingForSnapshot

    round: int
    step: int
    tokens: int
    unit: str = "tokens"

    def sentence(self) -> str:
        return f"Continuing from the checkpoint: round {self.round}, step {self.step}, {count(self.tokens)} {self.unit}"


@dataclass(frozen=True, kw_only=True)
class SnapshotAdopted(NodeEvent):
    """The peer has replaced its weights by a snapshot that `donors` nodes offer."""

    NAME = "state_adopted"
    ENDS = WaitingForSnapshot

    round: int
    loss: float | None
    donors: int

    def sentence(self) -> str:
        return (
            f"Downloaded the weights of round {self.round} from {peers_in_words(self.donors)}{loss_clause(self.loss)}"
        )


@dataclass(frozen=True, kw_only=True)
class SnapshotPublished(NodeEvent):
    """The peer offers its own weights as a snapshot."""

    NAME = "snapshot_published"
    LEVEL = "detail"

    round: int
    root: str

    def sentence(self) -> str:
        return f"Published the weights of round {self.round} for new peers"


@dataclass(frozen=True, kw_only=True)
class SnapshotKept(NodeEvent):
    """The peer has checked another peer's snapshot, and offers it too."""

    NAME = "snapshot_kept"
    LEVEL = "detail"

    round: int
    root: str

    def sentence(self) -> str:
        return f"Stored a copy of the weights of round {self.round} for new peers"


@dataclass(frozen=True, kw_only=True)
class SnapshotFailed(NodeEvent):
    """There was too little memory or disk space to publish a snapshot."""

    NAME = "snapshot_failed"
    LEVEL = "warning"

    round: int
    reason: str

    def sentence(self) -> str:
        return f"Could not store the weights of round {self.round} for new peers: {self.reason}. Training goes on"


@dataclass(frozen=True, kw_only=True)
class SnapshotUnavailable(NodeEvent):
    """The download of a snapshot has failed."""

    NAME = "state_unavailable"
    LEVEL = "detail"

    round: int
    root: str
    reason: str

    def sentence(self) -> str:
        return f"Could not download the weights of round {self.round}: {self.reason}"


@dataclass(frozen=True, kw_only=True)
class SnapshotRefused(NodeEvent):
    """A downloaded snapshot is invalid or too bad."""

    NAME = "state_refused"
    LEVEL = "warning"

    round: int
    root: str
    reason: str

    def sentence(self) -> str:
        return f"Refused the downloaded weights of round {self.round}: {self.reason}"


@dataclass(frozen=True, kw_only=True)
class StageBackedUp(NodeEvent):
    """The peer has a new copy of the next stage."""

    NAME = "stage_archived"  # the name of version 1.0
    LEVEL = "detail"

    stage: int
    round: int
    root: str

    def sentence(self) -> str:
        return f"Stored stage {self.stage} after round {self.round}"


@dataclass(frozen=True, kw_only=True)
class DivergedFromSwarm(NodeEvent):
    """The weights of most partners are far from ours."""

    NAME = "diverged_from_swarm"
    LEVEL = "warning"

    round: int

    def sentence(self) -> str:
        return f"After round {self.round} our weights are far from those of the other peers; downloading theirs"
