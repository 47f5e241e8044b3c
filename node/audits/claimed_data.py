"""Reads some of the sequences that a public peer claims to have trained on, and their control sequences."""

import asyncio
import random
from collections import defaultdict
from dataclasses import dataclass

import torch
from torch import Tensor

from model.data.shards import ShardIndex
from node.audits.claims import Claim
from node.data.batches import MAX_SHARD_BYTES, shard_windows
from node.data.data_blobs import current_plan
from node.data.data_order import WorkUnit
from node.data.public_order import PublicOrder, control_place
from node.data.run_files import fetch_run_file
from node.data.shard_supply import MAX_INDEX_BYTES, usable_shards
from node.swarm.service import Service
from protocol.errors import UserError
from protocol.identity import BlobId


@dataclass(frozen=True, slots=True)
class _Pick:
    """The sequence at this share of a work unit."""

    unit: WorkUnit
    share: float


class ClaimedData:
    """Gets the shards from this node's store, or from other nodes."""

    def __init__(self, service: Service) -> None:
        self.downloaded_bytes = 0
        self._service = service
        self._manifest = service.membership.manifest

    async def pairs(self, claim: Claim, *, num_pairs: int, dice: random.Random) -> list[Tensor]:
        """At most this many different pairs of a claimed and a control sequence, each int64 [2, T + 1]. One comes from
        each of as many equal parts of the claim.

        Raises:
            TransportError: no node provides a shard at the moment.
            UserError: the run's data has changed, or a file is damaged, or the disk is full.
        """
        control, commitment = self._service.membership.control, claim.commitment
        if commitment.plan != (control.data and control.data.plan):
            raise UserError("the run's data has changed")
        plan = await asyncio.to_thread(current_plan, self._manifest, control, self._service.store)
        order = PublicOrder(self._manifest, peer=claim.peer, plan=plan, plan_blob=commitment.plan)
        shards: list[BlobId] = []
        for part in plan.parts:
            index = await asyncio.to_thread(ShardIndex.unpack, await self._read(BlobId(part.index), MAX_INDEX_BYTES))
            shards += usable_shards(index.entries, self._manifest)
        picks: dict[tuple[BlobId, int], list[_Pick]] = defaultdict(list)
        for number in range(num_pairs):
            position = commitment.start + (commitment.end - commitment.start) * (number + dice.random()) / num_pairs
            unit = order.unit(int(position))
            picks[shards[unit.shard % len(shards)], unit.epoch].append(_Pick(unit, position % 1.0))
        pairs = []
        for (blob, epoch), picked in picks.items():
            data = await self._read(blob, MAX_SHARD_BYTES)
            pairs += await asyncio.to_thread(self._pairs_in, data, picked, seed=f"{order.seed}/{epoch}/{blob}")
        return pairs

    def _pairs_in(self, data: bytes, picks: list[_Pick], *, seed: str) -> list[Tensor]:
        windows = shard_windows(data, self._manifest, seed=seed)
        size = windows.num_sequences
        ranges = [(each.unit.places(size, self._service.membership.ledger.units), each.share) for each in picks]

        def sequence_at(place: int) -> Tensor:
            windows.cursor = place % size
            return windows.next(1)

        places = sorted({places.start + int(share * len(places)) for places, share in ranges})
        return [torch.cat((sequence_at(place), sequence_at(control_place(place, size)))) for place in places]

    async def _read(self, blob: BlobId, max_bytes: int) -> bytes:
        store = self._service.store
        if is_missing := not store.has(blob):
            await fetch_run_file(blob, service=self._service, max_bytes=max_bytes)
        if store.is_larger(blob, max_bytes):  # an amendment can name a snapshot
            raise UserError("a file of the run's data is too large")
        data = await asyncio.to_thread(store.read, blob)
        self.downloaded_bytes += is_missing * len(data)
        return data
