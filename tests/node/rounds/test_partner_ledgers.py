"""Which training a peer counts after an exchange, and when it is cut off."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest
import torch

from averaging.partner_pool import ExchangeLimits
from averaging.rule.slice import Update
from averaging.transfer import ExchangeResult
from model.training.flat_parameters import FlatWeights
from node.events import EventLog
from node.rounds.partners import Partners
from node.rounds.training_state import TrainingState
from node.swarm.session import Session
from node.swarm.swarm_node import LocalResources
from protocol.blobs.store import BlobStore
from protocol.discovery.directory import StageDirectory
from protocol.run.cut_off import MAX_PERIODS_WITHOUT_AVERAGE
from protocol.run.invitations import Kind
from protocol.run.ledger import Ledger
from protocol.run.manifest import SyncSpec
from protocol.run.records import LedgerState
from protocol.run.signed_manifest import SignedManifest
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.bootstrap.stories import story, swarm_of
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualCompute
from tests.protocol.samples import ORGANISER, identity, manifest, now_s, of_trainer, ticket, virtual

SIGNED = SignedManifest.sign(manifest(ORGANISER), ORGANISER)
NUM_SLICES = 2
NUM_WEIGHTS = 256 * NUM_SLICES

Exchanged = tuple[Update, list[ExchangeResult]]


class ExchangingPeer:
    """A peer without a round loop. The test says when it exchanges and when it averages."""

    def __init__(self, resources: LocalResources) -> None:
        self.session = session = Session.create(SIGNED, resources, compute=VirtualCompute(seconds_per_call=0.0))
        session.announcement.state = "training"
        self.facts = session.run.facts
        theta = torch.ones(NUM_WEIGHTS)
        flat = FlatWeights({"theta": theta.shape}, theta)
        self.state = TrainingState(
            MagicMock(sample_loss=lambda *_: None),
            flat,
            num_slices=NUM_SLICES,
            sync=SyncSpec(),
            keeps_ema=False,
            compute=session.compute,
        )
        self.partners = Partners(
            self.state,
            run=session.run,
            transport=resources.transport,
            identity=session.identity,
            compute=session.compute,
        )

    async def exchange(self, round: int, *, has_candidates: bool = True) -> Exchanged:
        """Take a step, pack it and exchange it. Even a public peer sends its ledger."""
        self.state.flat.theta[self.state.replica.span_of(round)] += 0.01
        self.state.count_step(100)
        update = self.state.end_round(round + 1)
        limits = ExchangeLimits(search_deadline_s=now_s() + 5.0, transfer_deadline_s=now_s() + 5.0, round_s=5.0)
        trainers = self.session.run.directory.trainers if has_candidates else {}
        return update, await self.partners.exchange(
            update, trainers, round=round, ledger=self.facts.trained.state, limits=limits
        )

    async def average(self, exchanged: Exchanged) -> list[str]:
        update, results = exchanged
        return [note.outcome for note in await self.partners.average(update, results, round=update.round)]


@contextlib.asynccontextmanager
async def before_last_average(
    folder: Path, *, kind: Kind = "trusted", **ledger: Any
) -> AsyncIterator[tuple[ExchangingPeer, ExchangingPeer, Exchanged]]:
    """Our peer, and a partner of this kind with 10 work units. Both slices are exchanged, but only the first is averaged."""
    network = MemoryNetwork()
    async with contextlib.AsyncExitStack() as stack:
        peers = []
        for number, invited in enumerate([ticket(), ticket("other", kind=kind, run=SIGNED.manifest.run_id)]):
            own = identity(number)
            (run_folder := folder / f"run-{number}").mkdir(exist_ok=True)
            resources = LocalResources(
                identity=own,
                certificate=invited.certify(own.peer_id),
                transport=await stack.enter_async_context(MemoryTransport(network, own.peer_id)),
                store=BlobStore(folder / "blobs"),
                folder=run_folder,
                events=EventLog(),
                clock=network.new_clock(),
            )
            peers.append(ExchangingPeer(resources))
            await stack.enter_async_context(peers[-1].partners.averager)
        ours, partner = peers
        for peer in peers * 2:
            partner.facts.trained.merge(LedgerState(start=10))
            await peer.session.node.beat()
        partner.facts.trained.merge(LedgerState(**ledger))
        first, _ = await asyncio.gather(ours.exchange(0), partner.exchange(0))
        assert await ours.average(first) == ["averaged"]
        last, _ = await asyncio.gather(ours.exchange(1), partner.exchange(1))
        yield ours, partner, last


@virtual
async def test_what_a_partner_trains_after_packing_does_not_count(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = swarm_of(run, tmp_path, sync__round_s=20.0, sync__total_tokens=10_000)
    end_round = TrainingState.end_round
    refresh = StageDirectory.refresh
    packed: list[LedgerState] = []

    def trained(name: str) -> Ledger:
        return swarm.peers[name].session.run.facts.trained

    def marks(*states: LedgerState) -> set[int]:
        ledger = Ledger(trained("a").units)
        for state in states:
            ledger.merge(state)
        return set(filter(ledger.is_marked, range(ledger.units.total)))

    def note_ledger(state: TrainingState, next_round: int, **options: Any) -> Update:
        if (learner := swarm.peers["b"].learner) is not None and state is learner.state:
            packed.append(trained("b").state)
        return end_round(state, next_round, **options)

    async def refresh_slowly(directory: StageDirectory, **options: Any) -> Any:
        """This delays the exchange, and new records arrive meanwhile."""
        if "extra" in options:  # not a heartbeat
            await asyncio.sleep(8.0)
        return await refresh(directory, **options)

    async with story() as tasks:
        swarm.start(tasks, "a", step_s=100.0)  # it reads the data of only one step
        swarm.start(tasks, "b", step_s=2.0)
        await swarm.until("b", "step")
        await asyncio.sleep(5.0)
        own = trained("a").state
        monkeypatch.setattr(TrainingState, "end_round", note_ledger)
        monkeypatch.setattr(StageDirectory, "refresh", refresh_slowly)
        await swarm.until("a", "exchange", outcome="averaged")
        assert marks(trained("a").state) == marks(own, packed[-1]) < marks(own, trained("b").state)
        swarm.stop()


@virtual
async def test_a_partner_counts_although_the_next_exchange_has_begun_without_it(tmp_path: Path) -> None:
    async with before_last_average(tmp_path) as (ours, _, last):
        await ours.exchange(2, has_candidates=False)
        assert await ours.average(last) == ["averaged"]
        assert ours.facts.trained.num_used == 10


@pytest.mark.usefixtures("all_verified")
@virtual
async def test_the_ledger_of_a_public_partner_does_not_count(tmp_path: Path) -> None:
    async with before_last_average(tmp_path, kind="public") as (ours, _, last):
        assert await ours.average(last) == ["averaged"]
        assert ours.facts.trained.num_used == 0


@pytest.mark.parametrize("kind", ["trusted", "public"])
@pytest.mark.parametrize("is_far_behind", [False, True])
@pytest.mark.usefixtures("all_verified")
@virtual
async def test_in_a_crowd_a_period_of_averages_brings_the_marks_of_the_swarm(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: Kind, is_far_behind: bool
) -> None:
    monkeypatch.setattr("node.swarm.run_state.MIN_CROWD", 1)
    monkeypatch.setattr("node.swarm.run_state.RunState.far_ahead", LedgerState() if is_far_behind else None)
    async with before_last_average(tmp_path, kind=kind) as (ours, partner, last):
        monkeypatch.setattr(ours.session.node.reputations, "is_verified", lambda peer: True)
        ours.facts.ledger.merge(LedgerState(start=50))
        await ours.average(last)
        assert ours.facts.trained.num_used <= 10
        exchanged, _ = await asyncio.gather(ours.exchange(2), partner.exchange(2))
        await ours.average(exchanged)
        assert (ours.facts.trained.num_used == 50) != is_far_behind


@virtual
async def test_an_update_from_before_a_rollback_does_not_count(tmp_path: Path) -> None:
    async with before_last_average(tmp_path) as (ours, _, last):
        ours.facts.control = ours.facts.control.model_copy(update={"num_rollbacks": 1})
        await ours.average(last)
        assert ours.facts.trained.num_used == 0


@virtual
async def test_an_update_does_not_count_if_our_weights_were_replaced_meanwhile(tmp_path: Path) -> None:
    async with before_last_average(tmp_path) as (ours, _, last):
        ours.state.adopt({"theta": torch.ones(NUM_WEIGHTS)}, 2)
        assert await ours.average(last) == ["refused"]
        assert ours.facts.trained.num_used == 0


@pytest.mark.parametrize("does_partner_leave", [False, True])
@virtual
async def test_a_peer_is_cut_off_until_it_averages_or_trains_alone(tmp_path: Path, does_partner_leave: bool) -> None:
    async with before_last_average(tmp_path) as (ours, partner, last):
        for number in range(1, MAX_PERIODS_WITHOUT_AVERAGE + 2):
            assert not of_trainer(ours.session.announcement.record([])).is_cut_off
            await ours.average(await ours.exchange(NUM_SLICES * number, has_candidates=False))
        assert of_trainer(ours.session.announcement.record([])).is_cut_off
        if does_partner_leave:
            partner.session.announcement.state = "leaving"
            await partner.session.node.beat()
            await ours.session.node.beat()
            last = await ours.exchange(100)
        await ours.average(last)
        assert not of_trainer(ours.session.announcement.record([])).is_cut_off
