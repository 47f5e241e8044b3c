"""Audits one public peer after another, within a fraction of this node's time and of its uplink.

The work is cut into chunks of one claimed and one control sequence, and a rest follows each chunk. So an audit never
delays training or an exchange for longer than a micro-batch does.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import shutil
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeVar

import torch
from torch import Tensor

from averaging.config import DEFAULT_CONFIG, AuditConfig
from kernels import lattice
from model.data.shards import ShardIndex, index_bytes
from node.audits.claims import Claim, Claims
from node.audits.proof import AuditModel, area_under_curve, evidence_of
from node.data.batches import MAX_SHARD_BYTES, shard_windows
from node.data.data_blobs import current_plan
from node.data.data_order import WorkUnit
from node.data.public_order import PublicOrder, control_place
from node.data.run_files import fetch_run_file
from node.data.shard_supply import usable_shards
from node.runtime.compute import Compute
from node.swarm.swarm_node import HeartbeatCallback, SwarmNode
from protocol.blobs.store import BlobStore
from protocol.blobs.transfer import fetch_blob
from protocol.errors import LlmNodeError, ProtocolError, TransportError, UserError
from protocol.identity import BlobId
from protocol.run.loss_scale import guessing_loss
from protocol.run.sizes import deadlines_of, exchange_plan

T = TypeVar("T")

BURST_FACTOR = 8
"""The traffic of this much time may be used at once, because all volunteers of a new run need an audit.
In multiples of `ExchangePlan.planned_period_s`."""
MIN_CLAIMS_PER_PASS = 8
"""A pass holds at least as long as this many claims take, and this many audits of each verified peer. So it does not expire
only because the peer or the auditor is slow."""


@dataclass(frozen=True, kw_only=True)
class AuditWeights:
    """The weights with which a node audits.

    Args:
        loss: returns their loss; infinite if they are outdated, and None if they cannot be used now.
        model: called on the compute thread; may raise LlmNodeError.
        time_fraction: returns the fraction of that thread's time that audits may take.
    """

    loss: Callable[[], float | None]
    model: Callable[[], AuditModel]
    time_fraction: Callable[[], float]


class Auditor:
    """The audits of one node."""

    def __init__(
        self,
        node: SwarmNode,
        weights: AuditWeights,
        *,
        compute: Compute,
        config: AuditConfig = DEFAULT_CONFIG.defence.audit,
    ) -> None:
        self._node = node
        self._weights = weights
        self._compute = compute
        self._config = config
        self._manifest = node.facts.manifest
        self._reputations = node.reputations
        self._claims = Claims(node, config)
        self._data = ClaimedData(node)
        self._paid_until_s = -math.inf

    @property
    def callbacks(self) -> list[HeartbeatCallback]:
        """To be run after every heartbeat."""
        return [self._claims.poll, self._audit_due_peers]

    async def _audit_due_peers(self) -> None:
        while (claim := self._take_claim()) is not None and (loss := self._weights.loss()) is not None:
            with contextlib.suppress(LlmNodeError):  # our data, disk or memory has failed, which is no evidence
                await self._audit(claim, loss=loss)
            await self._wait_for_traffic()

    async def _wait_for_traffic(self) -> None:
        """A token bucket."""
        now_s = asyncio.get_running_loop().time()
        bytes_per_s = self._config.traffic_fraction * self._manifest.sync.uplink_bytes_per_s
        self._paid_until_s = max(
            self._paid_until_s, now_s - BURST_FACTOR * exchange_plan(self._manifest).planned_period_s
        )
        self._paid_until_s += self._data.downloaded_bytes / bytes_per_s
        self._data.downloaded_bytes = 0
        await asyncio.sleep(self._paid_until_s - now_s)

    def _take_claim(self) -> Claim | None:
        """Verified peers come first, then those that are about to pass. Among the rest, each invitation has the same
        chance, however many keys it has."""
        reputations, newest = self._reputations, self._claims.newest
        if not (due := [claim for claim in newest.values() if reputations.is_audit_due(claim.peer)]):
            return None
        dice = self._secret_rng("audit-order", f"{asyncio.get_running_loop().time()}")
        draws = {invitation: dice.random() for invitation in sorted({claim.invitation for claim in due})}
        chosen = max(
            due,
            key=lambda claim: (
                reputations.uses_updates_of(claim.peer),
                draws[claim.invitation],
                reputations.evidence(claim.peer) > 0.0,
                dice.random(),
            ),
        )
        return newest.pop(chosen.peer)

    async def _audit(self, claim: Claim, *, loss: float) -> None:
        loop, config = asyncio.get_running_loop(), self._config
        try:
            proof = await self._download(claim)
            started_s = loop.time()  # not earlier, or a slow upload would earn a longer pass
            model = await self._in_budget(self._weights.model)
            shift = await self._in_budget(model.read_shift, proof, config)
        except (TransportError, ProtocolError, TimeoutError):
            if self._node.directory.trainers:  # otherwise we may be offline
                self._reputations.count_missing_proof(claim.peer)
            return
        dice = self._secret_rng("audit-picks", f"{claim.peer} {claim.commitment.proof}")
        pairs = await self._data.pairs(claim, num_pairs=config.num_sequences, dice=dice)
        auc = await self._compare(model, shift, pairs)
        evidence = evidence_of(auc, num_sequences=len(pairs), config=config)
        self._node.events.detail("peer_audited", peer=claim.peer, auc=round(auc, 3), evidence=round(evidence, 2))
        if not loss <= config.max_loss_fraction * guessing_loss(self._manifest):  # honest peers would fail too
            evidence = max(evidence, -max(self._reputations.evidence(claim.peer), 0.0))
        # Unverified peers come last. So they do not delay the next audit, and cannot make a pass last longer.
        num_verified = 1 + sum(map(self._reputations.uses_updates_of, self._node.directory.trainers))
        self._reputations.count_audit(
            claim.peer,
            evidence,
            tokens_per_s=min(
                claim.tokens / claim.seconds, config.max_flops / (6 * self._manifest.model.num_parameters)
            ),
            min_pass_s=MIN_CLAIMS_PER_PASS * max(claim.seconds, num_verified * (loop.time() - started_s)),
        )

    async def _download(self, claim: Claim) -> bytes:
        """Into a store of its own. A store downloads each blob only once at a time, and a claim can name any blob. So a
        public peer could otherwise hold up the download of a snapshot or a shard, by sending it slowly as its proof."""
        transport, blob = self._node.transport, BlobId(claim.commitment.proof)
        max_bytes = lattice.payload_bytes(self._config.max_weights)
        limit_s = deadlines_of(self._manifest).proof_s
        folder = self._node.store.root.with_name(f"{self._node.store.root.name}-audited")
        try:
            store = BlobStore(folder, budget=self._node.store.budget)
            async with asyncio.timeout(limit_s + max_bytes / max(transport.traffic.download.bytes_per_s, 1.0)):
                await fetch_blob(blob, transport=transport, store=store, donors=[claim.peer], max_bytes=max_bytes)
            proof = await asyncio.to_thread(store.read, blob)
        finally:
            shutil.rmtree(folder, ignore_errors=True)
        self._data.downloaded_bytes += len(proof)
        return proof

    async def _compare(self, model: AuditModel, shift: Tensor, pairs: list[Tensor]) -> float:
        drops = [await self._in_budget(model.loss_drops, pair, shift) for pair in pairs]
        claimed, controls = zip(*drops, strict=True)
        return area_under_curve(claimed, controls)

    async def _in_budget(self, function: Callable[..., T], *arguments: object) -> T:
        result, seconds = await self._compute.timed(function, *arguments)
        await asyncio.sleep(seconds * (1.0 / self._weights.time_fraction() - 1.0))
        return result

    def _secret_rng(self, purpose: str, subject: str) -> random.Random:
        """Only this node can predict them."""
        return random.Random(self._node.resources.identity.sign(purpose, subject.encode()))


@dataclass(frozen=True, slots=True)
class _Pick:
    """The sequence at this fraction of a work unit."""

    unit: WorkUnit
    fraction: float


class ClaimedData:
    """Reads some of the sequences that a public peer claims to have trained on, and their control sequences.

    It gets the shards from this node's store, or from other nodes."""

    def __init__(self, node: SwarmNode) -> None:
        self.downloaded_bytes = 0
        self._node = node
        self._manifest = node.facts.manifest

    async def pairs(self, claim: Claim, *, num_pairs: int, dice: random.Random) -> list[Tensor]:
        """At most this many different pairs of a claimed and a control sequence, each int64 [2, T + 1]. One comes from
        each of as many equal parts of the claim.

        Raises:
            TransportError: no node provides a shard at the moment.
            UserError: the run's data has changed, or a file is damaged, or the disk is full.
        """
        control, commitment = self._node.facts.control, claim.commitment
        if commitment.plan != (control.data and control.data.plan):
            raise UserError("the run's data has changed")
        plan = await asyncio.to_thread(current_plan, self._manifest, control, self._node.store)
        order = PublicOrder(self._manifest, peer=claim.peer, plan=plan, plan_blob=commitment.plan)
        shards: list[BlobId] = []
        for part in plan.parts:
            packed = await self._read(BlobId(part.index), index_bytes(part.num_shards))
            index = await asyncio.to_thread(ShardIndex.unpack, packed)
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
        ranges = [(pick.unit.places(size, self._node.facts.ledger.units), pick.fraction) for pick in picks]

        def sequence_at(place: int) -> Tensor:
            windows.cursor = place % size
            return windows.next(1)

        places = sorted({places.start + int(fraction * len(places)) for places, fraction in ranges})
        return [torch.cat((sequence_at(place), sequence_at(control_place(place, size)))) for place in places]

    async def _read(self, blob: BlobId, max_bytes: int) -> bytes:
        store = self._node.store
        if is_missing := not store.has(blob):
            await fetch_run_file(blob, node=self._node, max_bytes=max_bytes)
        if store.is_larger(blob, max_bytes):  # an amendment can name a snapshot
            raise UserError("a file of the run's data is too large")
        data = await asyncio.to_thread(store.read, blob)
        self.downloaded_bytes += is_missing * len(data)
        return data
