"""The data and the memory of a peer that trains a full language model, or of a machine that runs stage peers."""

import asyncio
from collections.abc import Callable, Iterator

from model.data.shards import Tokens
from model.hardware.devices import is_cpu
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_optimizations import NO_OPTIMIZATIONS
from model.training.recipe import Recipe
from node.data.batches import BatchSource, open_source
from node.data.data_updates import DataUpdates, report_waiting_for_data
from node.limits.monitor import Pause
from node.peer.lifecycle import Lifecycle, Trigger
from node.peer.little_change import little_change_warning, worse_model_warning
from node.peer.memory_budget import MemoryBudget
from node.peer.options import PeerOptions
from node.peer.workload import Workload
from node.swarm.session import Session
from node.swarm.swarm_node import HeartbeatCallback, SwarmNode
from node.swarm.time_left import WorkLeft
from protocol.deadlines import FORGET_FAILURE_S
from protocol.errors import TransportError

DATA_TIMEOUT_S = 120.0


class LanguageModelWorkload(Workload):
    """Gets the data of a language model, and keeps training within the free memory. Only subclasses make learners.

    Raises:
        UserError: this machine has too little memory.
    """

    def __init__(
        self,
        session: Session,
        options: PeerOptions,
        *,
        lifecycle: Lifecycle,
        estimate_type: type[MemoryEstimate] = MemoryEstimate,
    ) -> None:
        super().__init__(session, is_organisers_own=options.is_organisers_own)
        self._options = options
        self._lifecycle = lifecycle
        self._memory = MemoryBudget(session.manifest, options, session.compute, estimate_type)
        self._data: tuple[BatchSource, Tokens] | None = None
        self._is_slowed = False

    def data_and_memory_tasks(self) -> Iterator[HeartbeatCallback]:
        """What to do after each heartbeat of a training phase."""
        yield self.use_freed_memory
        if (updates := self.data_updates) is not None:
            yield updates.lost_shards.poll
            yield updates.poll
            yield updates.fetch_shards

    @property
    def data_updates(self) -> DataUpdates | None:
        """None before `prepare`, and with local data."""
        return None if self._data is None else self._data[0].updates

    async def pause(self) -> Pause | None:
        return await self._memory.pause()

    async def prepare(self) -> None:
        session = self._session
        affordable = await self._memory.affordable_sequence_tokens() if session.manifest.has_local_data else 0
        self._data = await open_data(session, self._options, node=session.node, affordable_tokens=affordable)
        self._memory.use_sequence_tokens(self._data[0].sequence_tokens)

    async def follow_data(self) -> None:
        if (updates := self.data_updates) is not None:
            await updates.poll()

    async def choose[T](self, chooser: Callable[[PeerOptions, MemoryEstimate, WorkLeft], T]) -> T:
        """Begin a training phase, and call `chooser` (choose_recipe.py) with the memory that is free now."""
        session = self._session
        has_trained = session.progress.session_tokens > 0
        options = self._memory.options(has_trained=has_trained)
        await self.follow_data()  # the data may have changed in a pause, or with a rollback
        if not is_cpu(options.device) and not has_trained:
            session.events.info(
                "checking_gpu",
                f"Checking the results and the speed of {options.device}; the first time, this can take a minute",
                device=options.device,
            )
        return await session.compute.run(chooser, options, self._memory.estimate, session.run.work_left)

    def note_recipe(self, recipe: Recipe) -> None:
        """Tell `use_freed_memory` how this phase trains."""
        self._is_slowed = recipe.optimizations != NO_OPTIMIZATIONS and not self._options.saves_memory

    async def use_freed_memory(self) -> None:
        """Begin a new training phase if a lack of memory has slowed this one, and more is free now. Otherwise one evening
        with a game would slow this peer for the rest of the run."""
        if not self._is_slowed:
            return
        await asyncio.sleep(FORGET_FAILURE_S)
        if await self._memory.has_grown():
            self._lifecycle.advance(Trigger.MEMORY_FREED)

    def count_memory_failure(self, cause: str) -> None:
        self._memory.count_failure(cause, tokens=self._session.progress.session_tokens)

    def little_change(self) -> str:
        session = self._session
        if session.run.facts.ends_with_base:
            return worse_model_warning(session.manifest)
        is_public = session.manifest.has_local_data and not session.progress.local_set
        return little_change_warning(
            session.manifest,
            before=None if is_public else session.progress.initial_loss,
            after=session.progress.heldout_loss,
            num_steps=session.run.facts.trained.num_steps,
        )


async def open_data(
    session: Session, options: PeerOptions, *, node: SwarmNode, affordable_tokens: int = 0
) -> tuple[BatchSource, Tokens]:
    """Like `open_source`, but this tries for DATA_TIMEOUT_S. `node` downloads and stores the data."""
    deadline_s = asyncio.get_running_loop().time() + DATA_TIMEOUT_S
    while True:
        try:
            return await open_source(
                node,
                run=session.run,
                progress=session.progress,
                local_data=options.local_data,
                reading=options.reading,
                has_noise=bool(options.noise),
                uses_spare_ram=not options.memory_bytes,
                is_organisers_own=options.is_organisers_own,
                affordable_tokens=affordable_tokens,
            )
        except TransportError as error:
            if asyncio.get_running_loop().time() > deadline_s:
                raise
            report_waiting_for_data(session.events, str(error))
            await asyncio.sleep(1.0)
            await session.node.beat()
