"""Events about files that are written or removed, or cannot be written."""

from dataclasses import dataclass

from node.events.event import NodeEvent
from node.units import gibibytes, size


@dataclass(frozen=True, kw_only=True)
class DiskFailed(NodeEvent):
    """A file can no longer be written."""

    NAME = "disk_error"
    LEVEL = "warning"
    IS_LASTING = True

    path: str
    reason: str

    def sentence(self) -> str:
        return f"Cannot write {self.path}: {self.reason}; check free space and permissions. Training goes on"

    @property
    def subject(self) -> str:
        return self.path


@dataclass(frozen=True, kw_only=True)
class DiskRecovered(NodeEvent):
    """A file can be written again."""

    NAME = "disk_recovered"
    ENDS = DiskFailed

    path: str

    def sentence(self) -> str:
        return f"{self.path} can be written again"

    @property
    def subject(self) -> str:
        return self.path


@dataclass(frozen=True, kw_only=True)
class CheckpointFailed(NodeEvent):
    """A checkpoint could not be saved."""

    NAME = "checkpoint_failed"
    LEVEL = "warning"
    IS_LASTING = True

    reason: str

    def sentence(self) -> str:
        return f"Could not save a checkpoint: {self.reason}"


@dataclass(frozen=True, kw_only=True)
class CheckpointSaved(NodeEvent):
    """A checkpoint was saved, which took `seconds`."""

    NAME = "checkpoint_saved"
    ENDS = CheckpointFailed

    seconds: float


@dataclass(frozen=True, kw_only=True)
class HistoryUnusable(NodeEvent):
    """The file with the history of the swarm cannot be opened."""

    NAME = "history_unusable"
    LEVEL = "warning"

    reason: str

    def sentence(self) -> str:
        return f"{self.reason}. Until then the history for the status page is kept in memory only"


@dataclass(frozen=True, kw_only=True)
class OldRunRemoved(NodeEvent):
    """The files of a run that this peer took part in earlier were deleted."""

    NAME = "old_run_removed"

    run: str
    name: str
    freed_bytes: int

    def sentence(self) -> str:
        return f"Removed the files of the old run {self.name} ({self.run[:8]}…), which frees {size(self.freed_bytes)}"


@dataclass(frozen=True, kw_only=True)
class AveragingOnDisk(NodeEvent):
    """Main memory is too small for the averaging state, so it is kept in a file."""

    NAME = "averaging_on_disk"
    LEVEL = "warning"

    written_bytes_per_day: int
    missing_bytes: int

    def sentence(self) -> str:
        return (
            f"Main memory is short, so the averaging state is kept on the disk. That writes up to "
            f"{size(self.written_bytes_per_day)} a day; {gibibytes(self.missing_bytes)} more free memory would avoid it"
        )
