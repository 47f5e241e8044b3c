"""The end of a run: all peers agree on one final model, and the organiser's node gets a copy.

1. The replicas average without training until they are close to each other.
2. The peer that reports the lowest held-out loss publishes its weights. If it does not, the next one does.
3. All others check and adopt these weights. If two peers have published, all adopt the weights that more peers list.
4. The peers stay until the organiser's node has downloaded the weights.
"""

import asyncio
import contextlib
import functools
import math

from node.events.training import ExchangeEnded, FinalAveragingStarted, HandingOver
from node.state.archive import ask_for_copy
from node.state.sharing import drawn_order
from node.state.snapshots import Snapshots
from node.training.rounds import exchange_note, new_averager
from protocol.identity import PeerId
from protocol.records import SnapshotRef

FINAL_ROUNDS = 2
"""Time limit of the final averaging in rounds. Steps 2 and 3 together have the same limit."""
MIN_FINAL_S = 20.0
"""Minimum of that time limit."""
FINAL_MARGIN = 0.15
"""A peer adopts a final model whose loss is at most this much higher than its own, in nats per token."""
POLL_INTERVAL_S = 0.5
HANDOVER_S = 12.0
"""Step 4 may take this long, plus the time to send the weights at HANDOVER_BYTES_PER_S, but at most MAX_HANDOVER_S."""
HANDOVER_BYTES_PER_S = 250_000.0
MAX_HANDOVER_S = 1800.0
HANDOVER_POLL_INTERVAL_S = 2.0


class FinalModel:
    """One peer's part in making the final model, after its last round."""

    def __init__(self, snapshots: Snapshots) -> None:
        self._snapshots = snapshots
        self._session = snapshots.session
        self._trainer = snapshots.trainer
        self._offers = snapshots.offers
        self._view = snapshots.offers.view
        self._peer = self._session.identity.peer_id
        self._round = self._session.manifest.sync.total_rounds

    async def agree(self) -> bool:
        """Steps 1 to 3. Returns whether this peer now has the same model as the others."""
        session, sync = self._session, self._session.manifest.sync
        if not sync.partners:
            return False
        last_round_ends_s = asyncio.get_running_loop().time() + session.clock.left_s(self._round - 1)
        patience_s = max(FINAL_ROUNDS * sync.round_s, MIN_FINAL_S)
        if trainers := self._view.trainers:
            session.events.emit(FinalAveragingStarted(peers=len(trainers)))
            await self._average_without_training(until_s=last_round_ends_s + patience_s)
            await self.measure_loss()
            await session.service.beat()
        is_common = await self._choose_one(until_s=last_round_ends_s + 2 * patience_s, patience_s=patience_s)
        return is_common or not self._trainer.is_shared  # a peer that never averaged with others has the only model

    async def measure_loss(self) -> float | None:
        """Measure the held-out loss of the current weights; None for a pipeline stage."""
        loss = await self._session.compute.run(self._trainer.evaluate)
        if loss is not None:
            self._session.progress.count_validation(loss, self._round)
        return loss

    async def hand_over(self) -> None:
        """Step 4. The wait is limited to HANDOVER_S plus the time of a slow transfer.

        If the organiser's node is offline, a peer of a stage waits for HANDOVER_S, because peers of other stages may still
        measure the model's loss.
        """
        service, manifest, stage = self._session.service, self._session.manifest, self._session.announcement.stage
        if stage is None and not (manifest.sync.partners and self._offers.organiser):
            return  # there is no common model, or no node that wants it
        transfer_s = 4 * self._trainer.flat.theta.numel() / HANDOVER_BYTES_PER_S if self._offers.organiser else 0.0
        limit_s = min(HANDOVER_S + transfer_s, MAX_HANDOVER_S)
        self._session.events.emit(HandingOver(seconds=round(limit_s, 1)))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                while stage is not None or self._offers.organiser:
                    await service.beat()
                    copy = await ask_for_copy(
                        PeerId(manifest.organiser), stage or 0, manifest.run_id, service.transport
                    )
                    if copy is not None and copy.round >= self._round:
                        return
                    await asyncio.sleep(HANDOVER_POLL_INTERVAL_S)

    async def _average_without_training(self, *, until_s: float) -> None:
        session, trainer = self._session, self._trainer
        # Averaging in pairs needs at least log2(number of peers) exchanges until every peer's weights have reached all
        # others.
        num_exchanges = 2 + math.ceil(math.log2(1 + len(self._view.trainers)))
        async with new_averager(session, trainer) as averager:
            for round in range(self._round + 1, self._round + 1 + num_exchanges):
                update = await session.compute.run(functools.partial(trainer.replica.pack, round=round, tokens=1))
                results = await averager.exchange(update, candidates=self._view.trainers, deadline_s=until_s)
                remotes = [each.remote for each in results if each.remote is not None]
                outcome = await session.compute.run(trainer.apply, remotes)
                for result in results:
                    session.events.emit(ExchangeEnded.of(exchange_note(result, outcome, round=self._round)))

    async def _choose_one(self, *, until_s: float, patience_s: float) -> bool:
        """Steps 2 and 3. Returns whether at least one other peer holds the same model.

        Args:
            until_s: event loop time until which this peer waits for the first publisher, and then for slower peers to
                adopt the weights.
            patience_s: additional seconds to wait for each further publisher.
        """
        snapshots, loop = self._snapshots, asyncio.get_running_loop()
        deadline_s = until_s
        skipped: set[PeerId] = set()
        is_shared = False
        while True:
            await self._view.refresh()
            own = next((ref for ref in snapshots.held if ref.round == self._round), None)
            listed = [own] if own is not None else []
            for record in (self._view.trainers | self._offers.organiser).values():
                listed += [r for r in record.snapshots if r.round == self._round and r.root not in snapshots.refused]
            best = max(listed, key=lambda ref: (listed.count(ref), ref.root), default=None)
            is_shared |= own is not None and listed.count(own) > 1
            is_late = loop.time() >= deadline_s
            have_all = all(own in record.snapshots for record in self._view.trainers.values())
            if best is not None and best == own and (is_late or have_all):
                return is_shared
            leader = next((peer for peer in self._by_loss() if peer not in skipped), None)
            if best is not None and best != own:
                is_shared = await self._adopt(best)
                if not is_shared and is_late:
                    return False
            elif best is None and leader == self._peer:
                await snapshots.publish(self._round)
                skipped.add(self._peer)  # if the disk is full, the next peer publishes
                await self._session.service.beat()
            elif leader is None:
                return False
            elif is_late:
                skipped.add(leader)
                deadline_s = loop.time() + patience_s
            await asyncio.sleep(POLL_INTERVAL_S)

    def _by_loss(self) -> list[PeerId]:
        """All live trainers, the one with the lowest held-out loss first, and those without a loss last, in random
        order."""
        reported = {peer: record.val_loss for peer, record in self._view.trainers.items()}
        reported[self._peer] = self._session.progress.val_loss
        losses = {peer: math.inf if loss is None else loss for peer, loss in reported.items()}
        return sorted(drawn_order(self._session.manifest.run_id, self._round, losses), key=lambda peer: losses[peer])

    async def _adopt(self, ref: SnapshotRef) -> bool:
        """Replace our final weights by another peer's, if they are available and as good; returns whether they were."""
        own_loss = self._session.progress.val_loss
        found = await self._snapshots.download(
            ref,
            lambda: self._offers.holders(ref),  # they may leave during the download, once the organiser has a copy
            max_loss=lambda: math.inf if own_loss is None else own_loss + FINAL_MARGIN,
        )
        if found is None:
            return False
        await self._snapshots.adopt(found, round=ref.round)
        await self._session.service.beat()
        return True
