"""What the peers' records say about each stage."""

from __future__ import annotations

from collections.abc import Mapping

from protocol.discovery.directory import Directory, DirectoryView
from protocol.identity import PeerId
from protocol.run.records import PeerRecord

Records = Mapping[PeerId, PeerRecord]


class StageView(DirectoryView):
    """The part of the directory that lists the peers of one stage.

    Averaging, snapshots and joining use this view, so they need no special code for models that are split into stages.

    Args:
        directory: the directory of all peers.
        stage: the stage whose peers to list.
    """

    def __init__(self, directory: Directory, stage: int) -> None:
        self._directory = directory
        self._stage = stage

    @property
    def peers(self) -> Records:
        """The other live peers of the stage."""
        records = self._directory.stage_peers
        return {peer: record for peer, record in records.items() if record.stage == self._stage}

    async def refresh(self, *, extra: bytes | None = None) -> Records:
        """Read the directory again; returns the new `peers`."""
        await self._directory.refresh(extra=extra)
        return self.peers
