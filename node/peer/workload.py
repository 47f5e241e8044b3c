"""What a peer trains in a run. It lasts as long as the peer, and makes a new learner for each training phase.

Each kind of run (protocol/run/kinds.py) has one workload: full_model_workload.py, stage_peer.py and script_workload.py.
"""

from collections.abc import Iterator

from node.checkpoints.joining import Joining, Start
from node.checkpoints.own_checkpoints import Checkpoints
from node.checkpoints.snapshots import Snapshots
from node.limits.monitor import Pause
from node.rounds.learner import Learner
from node.rounds.loop import RoundLoop
from node.swarm.session import Session
from node.swarm.swarm_node import HeartbeatCallback
from protocol.errors import OutOfMemoryError


class Workload:
    """The decisions of a kind of run. A peer with weights needs `new_learner`."""

    def __init__(self, session: Session, *, is_organisers_own: bool = False) -> None:
        self._session = session
        self._is_organisers_own = is_organisers_own

    async def pause(self) -> Pause | None:
        """Why no learner can be made now; None if one can. Called only while there is none."""
        return None

    async def prepare(self) -> None:
        """Get what all learners need, such as the data. A pause cancels this, and it is then called again."""

    async def follow_data(self) -> None:
        """Download the lists of the data that the organiser has added, and use them."""

    async def new_learner(self) -> Learner:
        """A learner with the run's initial weights.

        Raises:
            UserError: the owner must fix something.
            TransportError: no other peer provides these weights.
        """
        raise NotImplementedError

    async def load_weights(self, snapshots: Snapshots, checkpoints: Checkpoints) -> Start:
        """Give the new learner the weights from which it starts. Raises like `Joining.start`."""
        session = self._session
        joining = Joining(
            snapshots,
            checkpoints,
            announcement=session.announcement,
            events=session.events,
            is_organisers_own=self._is_organisers_own,
        )
        return await joining.start()

    def tasks(self, learner: Learner) -> Iterator[HeartbeatCallback]:
        """What to do after each heartbeat while `learner` trains."""
        yield from ()

    async def run_rounds(self, rounds: RoundLoop, snapshots: Snapshots) -> bool:
        """See `RoundLoop.run`. Returns False if the peer leaves without making the run's final model."""
        await rounds.run()
        return True

    @property
    def may_hand_over(self) -> bool:
        """Whether the peer offers its learner's weights when it stops or pauses (hand_over.py)."""
        return True

    async def release(self) -> None:
        """Forget the newest learner, so that its memory is free."""

    async def on_pause(self) -> None:
        """A pause has begun, perhaps before the first learner. The owner may need the GPU."""

    async def finish(self) -> None:
        """The run has ended, or the owner's number of rounds is done. Not called if the peer is stopped before."""

    def count_memory_failure(self, cause: str) -> None:
        """Memory has run out. Plan with less, or raise OutOfMemoryError to end the peer."""
        raise OutOfMemoryError(f"{cause}; close other programs, or use a machine with more memory")

    @property
    def is_privacy_spent(self) -> bool:
        """Whether the owner's data is protected by noise, and no further step may use it."""
        return False

    def little_change(self) -> str:
        """A warning if the finished run has hardly improved the model; otherwise empty."""
        return ""

    def privacy(self) -> str:
        """A sentence on how well the owner's data is protected; empty if that does not apply."""
        return ""
