"""Events about the training data. Shards and blobs are named by the first digits of their ids."""

from dataclasses import dataclass

from node.events.event import NodeEvent


@dataclass(frozen=True, kw_only=True)
class WaitingForData(NodeEvent):
    """No node has delivered the tokenizer or the list of shards yet."""

    NAME = "waiting_for_data"
    LEVEL = "warning"
    IS_LASTING = True

    reason: str

    def sentence(self) -> str:
        return f"Waiting for the run's data: {self.reason}"


@dataclass(frozen=True, kw_only=True)
class LocalDataRead(NodeEvent):
    """The volunteer's local data was read."""

    NAME = "text_read"

    summary: str

    def sentence(self) -> str:
        return self.summary


@dataclass(frozen=True, kw_only=True)
class MirrorFailed(NodeEvent):
    """A mirror has not delivered a file."""

    NAME = "mirror_failed"

    url: str
    reason: str

    def sentence(self) -> str:
        return f"The mirror {self.url} has failed ({self.reason}); trying other sources"


@dataclass(frozen=True, kw_only=True)
class PrefetchFailed(NodeEvent):
    """A shard could not be downloaded."""

    NAME = "prefetch_failed"
    LEVEL = "detail"

    shard: str
    reason: str

    def sentence(self) -> str:
        return f"Could not download data shard {self.shard}…: {self.reason}"


@dataclass(frozen=True, kw_only=True)
class ShardLate(NodeEvent):
    """A shard is needed before its download has ended."""

    NAME = "shard_late"
    LEVEL = "detail"

    shard: str

    def sentence(self) -> str:
        return f"Data shard {self.shard}… has not arrived yet; using another one meanwhile"


@dataclass(frozen=True, kw_only=True)
class ShardUnavailable(NodeEvent):
    """No node delivers a shard that is needed now, and no other shard is stored here."""

    NAME = "shard_unavailable"
    LEVEL = "warning"

    shard: str
    reason: str

    def sentence(self) -> str:
        return f"Data shard {self.shard}… is not available ({self.reason}); waiting for a peer that has it"


@dataclass(frozen=True, kw_only=True)
class PartPrepared(NodeEvent):
    """The bootstrap node has added a part of a large dataset. The numbers include all earlier parts."""

    NAME = "part_prepared"

    percent: int
    tokens: int

    def sentence(self) -> str:
        return f"Prepared {self.percent} % of the data: {self.tokens:,} tokens"
