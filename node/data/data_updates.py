"""A peer follows the data plan that the control record names (protocol/run/data_plan.py)."""

import asyncio
from collections.abc import Awaitable, Callable

from model.data.shards import ShardIndex, index_bytes
from node.data.data_blobs import current_plan
from node.data.lost_shards import LostShards
from node.data.shard_supply import ShardSupply
from node.data.work_unit_choice import WorkUnitChoice
from node.events import EventLog
from node.swarm.swarm_node import SwarmNode
from protocol.deadlines import RETRY_S
from protocol.errors import LlmNodeError, UserError
from protocol.identity import BlobId
from protocol.run.amendments import DataChange
from protocol.wire.messages import MAX_MESSAGE_BYTES


class DataUpdates:
    """Keeps a peer's choice of work units and its supply of shards up to date.

    Args:
        read: returns a blob of at most this many bytes, and downloads it if necessary.
    """

    def __init__(
        self,
        node: SwarmNode,
        *,
        choice: WorkUnitChoice,
        supply: ShardSupply,
        read: Callable[[BlobId, int], Awaitable[bytes]],
    ) -> None:
        self._node = node
        self._manifest = node.facts.manifest
        self._choice = choice
        self._supply = supply
        self._read = read
        self.lost_shards = LostShards(node, supply, read)
        self._followed: DataChange | None = None
        self._was_waiting = False

    async def poll(self) -> None:
        """Like `follow`. While the new plan is not available, training goes on with the old one."""
        try:
            await self.follow()
        except LlmNodeError as error:
            report_waiting_for_data(self._node.events, str(error))
            await asyncio.sleep(RETRY_S)
        is_waiting = self._choice.awaits_next_part
        if is_waiting and not self._was_waiting:
            report_waiting_for_data(self._node.events, "the bootstrap node is still preparing the next part")
        self._was_waiting = is_waiting

    async def fetch_shards(self) -> None:
        """Download the data ahead of its use. A public peer cannot finish a run alone, so it does not."""
        if self._choice.run.member.is_trusted:
            await self._supply.fetch_all()

    async def follow(self) -> None:
        """Download the newest plan and its lists of shards, and use them.

        Raises:
            TransportError: no peer provides them at the moment.
            UserError: they are invalid, or the disk is full.
        """
        control = self._node.facts.control
        if (change := control.data) is None or change == self._followed:
            return
        await self._read(BlobId(change.plan), MAX_MESSAGE_BYTES)
        plan = current_plan(self._manifest, control, self._node.store)
        if plan.parts[0].index != self._manifest.data.index:
            raise UserError("the list of this run's data does not begin with that of its manifest; tell its organiser")
        entries: list[tuple[str, int]] = []
        dropped: set[str] = set()
        read_parts = [
            p for dataset, weight in zip(plan.datasets, plan.weights, strict=False) if weight for p in dataset.parts
        ]
        for part in plan.parts:
            index = ShardIndex.unpack(await self._read(BlobId(part.index), index_bytes(part.num_shards)))
            if len(index.entries) != part.num_shards:
                raise UserError("a list of this run's shards has the wrong length; tell its organiser")
            entries += index.entries
            if part not in read_parts:
                dropped.update(blob for blob, _ in index.entries)
        self._supply.replace_index(ShardIndex(tuple(entries)), dropped=dropped)
        self._choice.follow(plan, blob=change.plan)
        self._node.pins.replace("data_plan", [change.plan, *(part.index for part in plan.parts)])
        self._followed = change


def report_waiting_for_data(events: EventLog, reason: str) -> None:
    """Warn the owner that the tokenizer, the list of shards or the next part of the data has not arrived."""
    events.warn("waiting_for_data", f"Waiting for the run's data: {reason}", until=["training"], reason=reason)
