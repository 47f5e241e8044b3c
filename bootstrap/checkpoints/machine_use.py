"""How much of its machine the bootstrap node uses for loss checks and samples.

After a loss check or a set of samples, the node pauses in proportion to the time that this took. During a pause, it checks
only a final model, and weights that a peer hands over.
Samples are written once per approved checkpoint, so the pauses limit them too.
With `llm-node train`, the organiser's own peer runs on the same machine. Then the pauses are much longer, and a final model
whose loss that peer has measured is not evaluated again. Audits have a separate budget of the same size (auditing.py).
"""

import asyncio
import contextlib
import math
from collections.abc import Iterator
from pathlib import Path

from node.computing.device_choice import InferenceDevice
from node.storage.home import peer_home
from node.swarm.progress import Progress
from node.swarm.swarm_node import SwarmNode
from protocol.errors import UserError
from protocol.identity import Identity
from protocol.run.records import PeerRecord, SnapshotRef, TrainerRecord

TIME_FRACTION = 1 / 3
SHARED_TIME_FRACTION = 0.05
"""A peer on the same machine has about half its speed during this fraction of the time."""


class MachineUse:
    """The computing time of one bootstrap node.

    Args:
        folder: the run's folder.
        device: the value of `--device`.
        progress: tells the peers how long the work takes.
    """

    def __init__(self, node: SwarmNode, folder: Path, *, device: str, progress: Progress) -> None:
        self._device = device
        self._progress = progress
        self._node = node
        self._key_file = peer_home(folder).identity
        self._is_shared = False
        self._pause_until_s = -math.inf

    def is_shared(self) -> bool:
        """Whether the organiser's own peer has been seen. After it has left, `train` needs the machine for the export."""
        self._is_shared = self._is_shared or self._own_record() is not None
        return self._is_shared

    def device(self) -> InferenceDevice:
        """For loss checks, samples and audits. The run cannot end without a check, so the CPU may always take over."""
        return InferenceDevice(self._device, must_finish=True, is_shared=self.is_shared())

    def is_pausing(self) -> bool:
        """Whether the work so far has used up this node's fraction of the time."""
        return asyncio.get_running_loop().time() < self._pause_until_s

    @contextlib.contextmanager
    def computing(self) -> Iterator[None]:
        """Count the duration of the block."""
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        fraction = SHARED_TIME_FRACTION if self.is_shared() else TIME_FRACTION
        try:
            with self._progress.evaluating():
                yield
        finally:
            self._pause_until_s = max(self._pause_until_s, started_s) + (loop.time() - started_s) / fraction

    def has_lone_peer_at_end(self) -> bool:
        """Whether only the organiser's own peer trains, and it has taken its last step."""
        record = self._own_record()
        if not isinstance(record, TrainerRecord) or [*self._node.directory.trainers] != [record.peer]:
            return False
        return bool(record.ending or record.end.data_end_round)

    def measured_loss(self, result: SnapshotRef) -> float | None:
        """The held-out loss of a final model, if the organiser's own peer has measured it."""
        record = self._own_record()
        if not isinstance(record, TrainerRecord) or record.has_diverged:
            return None
        return record.heldout_loss if record.result == result and record.heldout_round == result.round else None

    def _own_record(self) -> PeerRecord | None:
        """The peer is known by its key in this home, so no other peer can pose as it."""
        with contextlib.suppress(UserError):
            if self._key_file.exists():
                return self._node.directory.peers.get(Identity.load(self._key_file).peer_id)
        return None
