"""The life of a peer as a state machine.

    JOINING ──► TRAINING ──► FINISHING ──► LEAVING
     ▲ ▲         │ │ │                        ▲
     │ └ MOVING ◄┘ │ └──► FOLLOWING ──────────┘
     └── PAUSED ◄──┘

These are the main arrows; TRANSITIONS has all of them. Other peers see a coarser state in this peer's record. Training
runs inside `Lifecycle.work`, and joining inside `Lifecycle.joining`. Both are cancelled when the state changes.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from enum import Enum, auto

from node.swarm.announcement import AnnouncedState, Announcement


class PeerState(Enum):
    """What a peer is doing."""

    JOINING = auto()
    """Getting data and weights. Nothing needs to be saved."""
    READY = auto()
    """Waiting for the run to start (waiting.py). This is a part of joining, so nothing needs to be saved."""
    TRAINING = auto()
    """Training in rounds."""
    WAITING = auto()
    """Holding a part of the model, while another part has no peer."""
    FINISHING = auto()
    """Agreeing with the other peers on the final model, after the last round."""
    MOVING = auto()
    """Saving a checkpoint, to begin a new training afterwards: after a rollback, or with more memory."""
    PAUSED = auto()
    """Saving a checkpoint, and then waiting without a model, because of the owner's limits or for free memory."""
    OUT_OF_QUOTA = auto()
    """Ending, to join again when the monthly quota allows it. A pause is not enough, because a paused peer has some traffic."""
    FOLLOWING = auto()
    """Saving a checkpoint and ending, to join the organiser's new run afterwards."""
    LEAVING = auto()
    """Saving a checkpoint and ending."""
    FAILED = auto()
    """Saving a checkpoint after an error or a cancellation."""


class Trigger(Enum):
    """What changes the state of a peer."""

    PEERS_AWAITED = auto()
    RUN_STARTED = auto()
    WEIGHTS_LOADED = auto()
    MODEL_INCOMPLETE = auto()
    MODEL_COMPLETE = auto()
    LAST_ROUND_DONE = auto()
    WORK_DONE = auto()
    """The final model is submitted, or the owner's number of rounds is reached."""
    OWNER_STOPPED = auto()
    LIMIT_REACHED = auto()
    PAUSE_ENDED = auto()
    QUOTA_USED = auto()
    END_MISSED = auto()
    """The other peers have finished the run during the pause."""
    NEW_RUN_FOUND = auto()
    EXCLUDED = auto()
    """The peer's invitation was revoked or has expired, or the run needs a newer version."""
    ROLLED_BACK = auto()
    RUN_GOES_ON = auto()
    """After this peer's last round, the run has become longer, or some of its training has turned out to be lost."""
    FELL_BEHIND = auto()
    """The peer is so far out of step with the others that it must join again."""
    CHECKPOINT_SAVED = auto()
    INTERRUPTED = auto()
    """An error or a cancellation has ended the training."""
    MEMORY_FREED = auto()
    """Another program has freed memory, so the peer begins a new training with more."""
    OUT_OF_MEMORY = auto()
    """Memory ran out, so the peer begins a new training with less."""


TRANSITIONS: Mapping[tuple[PeerState, Trigger], PeerState] = {
    (PeerState.JOINING, Trigger.WEIGHTS_LOADED): PeerState.TRAINING,
    (PeerState.JOINING, Trigger.OUT_OF_MEMORY): PeerState.JOINING,
    (PeerState.JOINING, Trigger.LIMIT_REACHED): PeerState.PAUSED,
    (PeerState.JOINING, Trigger.EXCLUDED): PeerState.LEAVING,
    (PeerState.JOINING, Trigger.OWNER_STOPPED): PeerState.LEAVING,
    (PeerState.JOINING, Trigger.PEERS_AWAITED): PeerState.READY,
    (PeerState.READY, Trigger.RUN_STARTED): PeerState.JOINING,
    (PeerState.READY, Trigger.LIMIT_REACHED): PeerState.PAUSED,
    (PeerState.READY, Trigger.NEW_RUN_FOUND): PeerState.FOLLOWING,
    (PeerState.READY, Trigger.EXCLUDED): PeerState.LEAVING,
    (PeerState.READY, Trigger.OWNER_STOPPED): PeerState.LEAVING,
    (PeerState.WAITING, Trigger.MODEL_COMPLETE): PeerState.TRAINING,
    (PeerState.WAITING, Trigger.OWNER_STOPPED): PeerState.LEAVING,
    (PeerState.WAITING, Trigger.INTERRUPTED): PeerState.FAILED,
    (PeerState.TRAINING, Trigger.MODEL_INCOMPLETE): PeerState.WAITING,
    (PeerState.TRAINING, Trigger.LIMIT_REACHED): PeerState.PAUSED,
    (PeerState.TRAINING, Trigger.LAST_ROUND_DONE): PeerState.FINISHING,
    (PeerState.TRAINING, Trigger.WORK_DONE): PeerState.LEAVING,
    (PeerState.TRAINING, Trigger.OWNER_STOPPED): PeerState.LEAVING,
    (PeerState.TRAINING, Trigger.NEW_RUN_FOUND): PeerState.FOLLOWING,
    (PeerState.TRAINING, Trigger.FELL_BEHIND): PeerState.MOVING,
    (PeerState.TRAINING, Trigger.MEMORY_FREED): PeerState.MOVING,
    (PeerState.TRAINING, Trigger.ROLLED_BACK): PeerState.MOVING,
    (PeerState.TRAINING, Trigger.EXCLUDED): PeerState.LEAVING,
    (PeerState.TRAINING, Trigger.INTERRUPTED): PeerState.FAILED,
    (PeerState.FINISHING, Trigger.WORK_DONE): PeerState.LEAVING,
    (PeerState.FINISHING, Trigger.OWNER_STOPPED): PeerState.LEAVING,
    (PeerState.FINISHING, Trigger.ROLLED_BACK): PeerState.MOVING,
    (PeerState.FINISHING, Trigger.RUN_GOES_ON): PeerState.MOVING,
    (PeerState.FINISHING, Trigger.INTERRUPTED): PeerState.FAILED,
    (PeerState.MOVING, Trigger.CHECKPOINT_SAVED): PeerState.JOINING,
    (PeerState.MOVING, Trigger.OUT_OF_MEMORY): PeerState.JOINING,
    (PeerState.MOVING, Trigger.OWNER_STOPPED): PeerState.LEAVING,
    (PeerState.PAUSED, Trigger.PAUSE_ENDED): PeerState.JOINING,
    (PeerState.PAUSED, Trigger.OWNER_STOPPED): PeerState.LEAVING,
    (PeerState.PAUSED, Trigger.QUOTA_USED): PeerState.OUT_OF_QUOTA,
    (PeerState.PAUSED, Trigger.END_MISSED): PeerState.LEAVING,
    (PeerState.PAUSED, Trigger.EXCLUDED): PeerState.LEAVING,
    (PeerState.PAUSED, Trigger.NEW_RUN_FOUND): PeerState.FOLLOWING,
    (PeerState.OUT_OF_QUOTA, Trigger.OWNER_STOPPED): PeerState.LEAVING,
    (PeerState.FOLLOWING, Trigger.OWNER_STOPPED): PeerState.LEAVING,
    (PeerState.LEAVING, Trigger.OWNER_STOPPED): PeerState.LEAVING,
    (PeerState.FAILED, Trigger.OUT_OF_MEMORY): PeerState.JOINING,
    (PeerState.FAILED, Trigger.OWNER_STOPPED): PeerState.LEAVING,
}
"""The next state for each state and trigger. A pair that is not listed changes nothing."""

_ANNOUNCED: Mapping[PeerState, AnnouncedState] = {
    PeerState.JOINING: "joining",
    PeerState.READY: "waiting",
    PeerState.TRAINING: "training",
    PeerState.WAITING: "waiting",
    PeerState.FINISHING: "training",
    PeerState.MOVING: "joining",
    PeerState.PAUSED: "paused",
    PeerState.OUT_OF_QUOTA: "leaving",
    PeerState.FOLLOWING: "leaving",
    PeerState.LEAVING: "leaving",
    PeerState.FAILED: "leaving",
}
_WORKING = (PeerState.TRAINING, PeerState.WAITING, PeerState.FINISHING)


class Lifecycle:
    """The current state of one peer.

    Args:
        announcement: its `state` follows this one.
    """

    def __init__(self, announcement: Announcement) -> None:
        self.state = PeerState.JOINING
        self.has_done_work = False
        """Whether the peer leaves because its work is done, and not because it was stopped."""
        self._announcement = announcement
        self._work: asyncio.Task[None] | None = None
        self._joining: asyncio.Timeout | None = None

    @property
    def is_joining(self) -> bool:
        """Whether the peer is JOINING or READY."""
        return self.state in (PeerState.JOINING, PeerState.READY)

    def advance(self, trigger: Trigger) -> bool:
        """Follow the table; returns False if it has no transition for `trigger` in the current state."""
        if (self.state, trigger) not in TRANSITIONS:
            return False
        self.state = TRANSITIONS[self.state, trigger]
        self.has_done_work |= trigger is Trigger.WORK_DONE
        self._announcement.state = _ANNOUNCED[self.state]
        self._announcement.facts.changes.notify()
        if self._work is not None and self.state not in _WORKING:
            self._work.cancel()
            self._work = None
        self._cancel_joining()
        return True

    @contextlib.asynccontextmanager
    async def joining(self) -> AsyncIterator[None]:
        """If the peer stops joining before it trains, cancel the block, and continue after it."""
        try:
            async with asyncio.timeout(None) as interrupter:
                self._joining = interrupter
                self._cancel_joining()
                yield
        except TimeoutError:
            if not interrupter.expired():
                raise
        finally:
            self._joining = None

    def _cancel_joining(self) -> None:
        if self._joining is not None and not self.is_joining:
            if self.state not in _WORKING:
                self._joining.reschedule(0.0)
            self._joining = None

    async def work(self, train: Callable[[], Awaitable[None]]) -> None:
        """Run `train` until it ends or the peer is no longer TRAINING, WAITING or FINISHING. Then it is cancelled, and this
        returns normally. Errors, and a cancellation of the caller, are passed on."""
        if self.state not in _WORKING:
            return
        self._work = asyncio.create_task(self._until_done(train))
        try:
            await self._work
        except asyncio.CancelledError:
            caller = asyncio.current_task()
            if caller is None or caller.cancelling():
                raise
        finally:
            self.advance(Trigger.INTERRUPTED)  # changes nothing if the state has changed already

    async def _until_done(self, train: Callable[[], Awaitable[None]]) -> None:
        await train()
        self._work = None
        self.advance(Trigger.WORK_DONE)  # here, so that no other trigger can come first
