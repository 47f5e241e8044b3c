"""Audits public peers, in the order of audit_queue.py and within the limits of budget.py.

One audit computes at a time, in chunks with rests between them. An exchange waits for at most one
pair of sequences. Meanwhile, the next audits download their files, so a slow peer delays no other.
"""

import asyncio
import contextlib
import random
import shutil
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from averaging.config import DEFAULT_CONFIG, AuditConfig
from kernels import lattice
from model.data.batches import Windows
from model.data.shards import ShardIndex, index_bytes
from node.audits.audit_queue import AuditQueue
from node.audits.budget import AuditBudget
from node.audits.claims import Claim, Claims
from node.audits.downloads import AuditDownloads, downloads_folder
from node.audits.proof import AuditModel, area_under_curve, evidence_of
from node.computing.compute import Compute
from node.data.batches import MAX_SHARD_BYTES
from node.data.data_blobs import current_plan
from node.data.data_order import WorkUnit
from node.data.open_shards import shard_windows
from node.data.public_order import PublicOrder, control_place
from node.data.shard_supply import usable_shards
from node.swarm.swarm_node import HeartbeatCallback, SwarmNode
from protocol.deadlines import HEARTBEAT_S, REPLY_S
from protocol.errors import LlmNodeError, ProtocolError, TransportError, UserError
from protocol.helpers.changes import Changes
from protocol.identity import BlobId, PeerId
from protocol.run.auditors import Auditors
from protocol.run.loss_scale import guessing_loss
from protocol.run.records import AuditorNote

MAX_OPEN_AUDITS = 16
"""Only slow peers make so many downloads run at the same time."""
MIN_RENEWALS_PER_PASS = 8
"""A pass holds at least as long as this many audits of each verified peer take. So it does not expire only because the
auditor is slow. In a steady swarm, renewals then need a third of the budget. A slow peer gets no longer pass than others,
because an idle one would look the same."""
_HEAD_START_FRACTION = 0.75


@dataclass(frozen=True, kw_only=True)
class AuditWeights:
    """The weights with which a node audits.

    Args:
        loss: returns their loss; infinite if they are outdated, and None if they cannot be used now.
        model: called on the compute thread; may raise LlmNodeError.
        time_fraction: returns the fraction of that thread's time that audits may always take.
        tokens_per_s: returns the speed of a trusted trainer, whose fraction can grow; 0 for other nodes.
    """

    loss: Callable[[], float | None]
    model: Callable[[], AuditModel]
    time_fraction: Callable[[], float]
    tokens_per_s: Callable[[], float] = lambda: 0.0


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
        self._own = node.transport.peer_id
        self._budget = AuditBudget(
            self._manifest, time_fraction=weights.time_fraction, tokens_per_s=weights.tokens_per_s, config=config
        )
        self._queue = AuditQueue(
            node.reputations,
            own=self._own,
            round_s=self._manifest.sync.planned_round_s,
            dice=self._secret_rng("audit-order", f"{node.resources.unix_time()}"),
        )
        self._auditors = Auditors([])
        self._open: dict[PeerId, int] = {}
        """The audits in progress, each with the slot of its downloads."""
        self._downloaded: set[PeerId] = set()
        """The open audits that compute, or wait for `_computing`."""
        self._computing = asyncio.Lock()
        self._ends = Changes()
        shutil.rmtree(downloads_folder(node), ignore_errors=True)  # left by a crash

    @property
    def callbacks(self) -> list[HeartbeatCallback]:
        """The functions to call after every heartbeat."""
        return [self._claims.poll, self._update, self._audit_due_peers]

    async def _update(self) -> None:
        """Follow the directory, and tell other nodes about our queue."""
        node = self._node
        budget = self._budget
        auditors = self._auditors = Auditors(node.directory.all_records.values())
        self._queue.update([*self._claims.newest, *self._open], auditors)
        share = auditors.share_of(self._own)
        speeds = [self._reputations.audited_tokens_per_s(peer) for peer in node.directory.trainers if share]
        budget.num_verified = share * sum(map(bool, speeds))
        budget.verified_tokens_per_s = share * sum(speeds)
        budget.owner_bytes_per_s = node.transport.traffic.download.bytes_per_s
        node.announce_audits(self._note())

    def _note(self) -> AuditorNote | None:
        budget = self._budget
        directory = self._node.directory
        is_for_all = self._reputations.is_trusted and (directory.is_surveyor or not directory.layout.levels.unverified)
        if not is_for_all or budget.compute_s is None or self._weights.loss() is None:
            return None
        return AuditorNote(
            num_waiting=self._queue.num_newcomers,
            audit_s=budget.audit_s * (2 if self._queue.has_renewals else 1),
            min_audit_s=budget.min_audit_s,
        )

    async def _audit_due_peers(self) -> None:
        """Open audits somewhat faster than they can be computed, while there is room."""
        budget = self._budget
        self._open.clear()  # a task that is cancelled before it starts leaves its entry
        async with asyncio.TaskGroup() as tasks:
            while True:
                await self._ends.until(self._has_room)
                await asyncio.sleep(budget.traffic_wait_s())
                if (claim := self._take_claim()) is not None:
                    self._open[claim.peer] = min(set(range(MAX_OPEN_AUDITS)) - set(self._open.values()))
                    head_start_s = REPLY_S if budget.compute_s is None else _HEAD_START_FRACTION * budget.audit_s
                    await asyncio.wait([tasks.create_task(self._audit(claim))], timeout=head_start_s)
                elif self._open:
                    await self._ends.wait(HEARTBEAT_S)
                else:
                    return

    def _has_room(self) -> bool:
        """The downloaded audits should last until the next one has its files. More would only make their claims old."""
        backlog_s = (len(self._downloaded) - 1) * self._budget.audit_s
        return len(self._open) < MAX_OPEN_AUDITS and backlog_s < REPLY_S

    def _take_claim(self) -> Claim | None:
        newest = self._claims.newest
        if not newest or self._weights.loss() is None:
            return None
        chosen = self._queue.choose(claim for peer, claim in newest.items() if peer not in self._open)
        return None if chosen is None else newest.pop(chosen.peer)

    async def _audit(self, claim: Claim) -> None:
        try:
            with contextlib.suppress(LlmNodeError):  # our data, disk or memory has failed, which is no evidence
                if (files := await self._download(claim)) is not None:
                    self._downloaded.add(claim.peer)
                    async with self._computing:
                        await self._test(claim, *files)
        finally:
            del self._open[claim.peer]
            self._downloaded.discard(claim.peer)
            self._queue.remove(claim.peer)
            self._ends.notify()

    async def _download(self, claim: Claim) -> tuple[bytes, list[Tensor]] | None:
        """The proof and the pairs of sequences. The proof comes first, because the shards tell the peer what is tested."""
        config = self._config
        downloads = AuditDownloads(
            self._node, claim.peer, slot=self._open[claim.peer], charge=self._budget.spend_traffic
        )
        try:
            proof = await downloads.from_peer(BlobId(claim.commitment.proof), lattice.payload_bytes(config.max_weights))
        except TransportError, TimeoutError:
            if self._node.directory.trainers:  # otherwise we may be offline
                self._reputations.count_missing_proof(claim.peer)
            return None
        dice = self._secret_rng("audit-picks", f"{claim.peer} {claim.commitment.proof}")
        pairs = await ClaimedData(self._node, downloads).pairs(claim, num_pairs=config.num_sequences, dice=dice)
        self._budget.measure_traffic(downloads.num_bytes)
        return proof, pairs

    async def _test(self, claim: Claim, proof: bytes, pairs: list[Tensor]) -> None:
        if (loss := self._weights.loss()) is None:
            return
        model = await self._in_budget(self._weights.model)
        try:
            shift = await self._in_budget(model.read_shift, proof, self._config)
        except ProtocolError:
            self._reputations.count_missing_proof(claim.peer)
            return
        drops = []
        for pair in pairs:
            if not self._reputations.is_audit_due(claim.peer):  # another auditor was faster
                return
            drops.append(await self._in_budget(model.loss_drops, pair, shift, is_pair=True))
        self._count(claim, area_under_curve(*zip(*drops, strict=True)), num_pairs=len(pairs), loss=loss)

    def _count(self, claim: Claim, auc: float, *, num_pairs: int, loss: float) -> None:
        config = self._config
        evidence = evidence_of(auc, num_sequences=num_pairs, config=config)
        self._node.events.detail("peer_audited", peer=claim.peer, auc=round(auc, 3), evidence=round(evidence, 2))
        if not loss <= config.max_loss_fraction * guessing_loss(self._manifest):  # honest peers would fail too
            evidence = max(evidence, -max(self._reputations.evidence(claim.peer), 0.0))
        self._reputations.count_audit(
            claim.peer,
            evidence,
            tokens_per_s=min(
                claim.tokens / claim.seconds, config.max_flops / (6 * self._manifest.model.num_active_parameters)
            ),
            min_pass_s=MIN_RENEWALS_PER_PASS * self._renewals_s(),
        )

    def _renewals_s(self) -> float:
        """The time to audit each verified peer once. Neither unverified keys nor a slow upload can raise it."""
        directory = self._node.directory
        num_verified = 1 + sum(map(self._reputations.uses_updates_of, directory.trainers))
        share = self._auditors.share_of(self._own)
        if self._reputations.is_trusted and self._auditors.notes and not share:
            # Our pass holds for all peers, but other nodes will renew it. So our own speed does not matter.
            num_counted = 0 if directory.census is None else directory.census.count.num_trainers
            return max(num_verified, num_counted) / self._auditors.max_audits_per_s
        return (share or 1.0) * num_verified * self._budget.steady_audit_s

    async def _in_budget[T](self, function: Callable[..., T], *arguments: object, is_pair: bool = False) -> T:
        loop = asyncio.get_running_loop()
        called_s = loop.time()
        result, seconds = await self._compute.timed(function, *arguments)
        if is_pair:
            self._budget.measure_pair(seconds)
        await self._budget.spend_time(seconds, waited_s=loop.time() - called_s - seconds)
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
    """Reads some of the sequences that a public peer claims to have trained on, and their control sequences."""

    def __init__(self, node: SwarmNode, downloads: AuditDownloads) -> None:
        self._read = downloads.run_file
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
        order = PublicOrder(
            self._manifest, peer=claim.peer, plan=plan, plan_blob=commitment.plan, leases=commitment.leases
        )
        shards: list[BlobId] = []
        for part in plan.parts:
            packed = await self._read(BlobId(part.index), index_bytes(part.num_shards))
            index = await asyncio.to_thread(ShardIndex.unpack, packed)
            shards += usable_shards(index.entries, self._manifest)
        leased = {shard % len(shards) for shard in await asyncio.to_thread(order.shards_of_short_leases)}
        picks: dict[tuple[BlobId, BlobId, int], list[_Pick]] = defaultdict(list)
        for number in range(num_pairs):
            position = commitment.start + (commitment.end - commitment.start) * (number + dice.random()) / num_pairs
            unit = order.unit(int(position))
            shard = control_shard = unit.shard % len(shards)
            if order.has_recent_control(int(position)):
                control_shard = _nearest_shard(shard, outside=leased, num_shards=len(shards))
            picks[shards[shard], shards[control_shard], unit.epoch].append(_Pick(unit, position % 1.0))
        pairs = []
        for (blob, control_blob, epoch), picked in picks.items():
            data = await self._read(blob, MAX_SHARD_BYTES)
            controls = data if control_blob == blob else await self._read(control_blob, MAX_SHARD_BYTES)
            seed = f"{order.seed}/{epoch}/{blob}"
            pairs += await asyncio.to_thread(self._pairs_in, data, controls, picked, seed=seed)
        return pairs

    def _pairs_in(self, data: bytes, controls: bytes, picks: list[_Pick], *, seed: str) -> list[Tensor]:
        windows = shard_windows(data, self._manifest, seed=seed)
        control_windows = windows if controls is data else shard_windows(controls, self._manifest, seed=seed)
        size = windows.num_sequences
        ranges = [(pick.unit.places(size, self._node.facts.ledger.units), pick.fraction) for pick in picks]

        places = sorted({places.start + int(fraction * len(places)) for places, fraction in ranges})
        return [
            torch.cat((_sequence_at(windows, place), _sequence_at(control_windows, control_place(place, size))))
            for place in places
        ]


def _sequence_at(windows: Windows, place: int) -> Tensor:
    windows.cursor = place % windows.num_sequences
    return windows.next(1)


def _nearest_shard(shard: int, *, outside: set[int], num_shards: int) -> int:
    """Neighbours usually have text of the same source. A lease has only a part of the data, so there is one."""
    nearby = (shard + sign * distance for distance in range(1, num_shards) for sign in (1, -1))
    return next((other for other in nearby if 0 <= other < num_shards and other not in outside), shard)
