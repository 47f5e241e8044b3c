"""Attackers outnumber the honest peers, and lie in their records about snapshots and the time."""

import asyncio
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import torch

from model.training.initial_model import decode_stage
from node.data.shard_supply import listed_shards
from node.swarm.node_clock import NodeClock
from protocol.blobs.store import BlobStore
from protocol.errors import TransportError, first_leaf
from protocol.identity import BlobId
from protocol.run.records import MAX_ROUND, EndNote, LedgerState, SnapshotRef
from protocol.run.sizes import deadlines_of
from protocol.simulated.network import MemoryNetwork
from tests.attacks.sybils import WAYS, Sybils, Way
from tests.bootstrap.stories import (
    ROUND_S,
    STEP_S,
    approved_round,
    exported,
    has_weights,
    kept,
    public_ticket,
    story,
    swarm_of,
)
from tests.node.peer.outcomes import assert_one_model
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import flip_bit, identity, record, ticket, virtual
from tests.waiting import eventually

pytestmark = pytest.mark.slow

TOTAL = 7


def planted(swarm: VirtualSwarm, *, change: float = 1e-4) -> dict[str, torch.Tensor]:
    """The weights of peer a with a small change, so that they pass every loss check."""
    learner = swarm.peers["a"].learner
    assert learner is not None
    return learner.flat.views(learner.state.result + change)


@pytest.mark.parametrize("way", WAYS)
@virtual
async def test_attackers_cannot_choose_the_final_model(run: Run, tmp_path: Path, way: Way) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=TOTAL)
    sybils = Sybils(swarm, way)
    offered: list[SnapshotRef] = []

    def claims() -> dict[str, Any]:
        offered.append(sybils.snapshot(TOTAL, planted(swarm)))
        return {"round": TOTAL, "heldout_loss": 0.1, "snapshots": offered[-2:]}

    async with swarm.organiser(), story() as tasks:
        await sybils.revoke()
        peers = [tasks.create_task(swarm.live(name, step_s=STEP_S)) for name in "ab"]
        await eventually(lambda: approved_round(swarm) >= 1)
        async with sybils.claiming(claims):
            await asyncio.wait(peers)
    assert_one_model(swarm, "a", "b")
    assert approved_round(swarm) == TOTAL
    assert has_weights(swarm, "a", exported(swarm))
    assert not {checkpoint.approved.parts[0].root for checkpoint in kept(swarm)} & {ref.root for ref in offered}


@pytest.mark.usefixtures("all_verified")
@virtual
async def test_attackers_cannot_pass_off_an_old_checkpoint_as_final_if_all_peers_are_public(
    run: Run, tmp_path: Path
) -> None:
    """They list the first approved weights under the newest possible round, so that they always come first."""
    swarm = swarm_of(run, tmp_path, total_rounds=TOTAL)
    sybils = Sybils(swarm, "public")
    sybils.publish_every_s = 5.0
    sybils.keys = sybils.keys[:20]  # more would split the directory, and can hide the honest peers from the organiser

    def claims() -> dict[str, Any]:
        round = min(swarm.peers["a"].progress.round + 1, TOTAL - 1)
        return {
            "round": round,
            "heldout_loss": 9.0,
            "snapshots": [sybils.snapshot(claimed_round, old) for claimed_round in (round, TOTAL)],
        }

    async with swarm.organiser(), story() as tasks:
        peers = [tasks.create_task(swarm.live(name, step_s=STEP_S, invited=public_ticket(swarm))) for name in "ab"]
        await eventually(lambda: kept(swarm))
        old = decode_stage(
            swarm.signed.manifest, 0, swarm.store("organiser").read(BlobId(kept(swarm)[0].approved.parts[0].root))
        )
        async with sybils.claiming(claims):
            await asyncio.wait(peers)
    assert approved_round(swarm) == TOTAL
    assert has_weights(swarm, "a", exported(swarm))
    assert_one_model(swarm, "a", "b")


@virtual
async def test_the_last_record_of_a_revoked_peer_vouches_for_nothing(run: Run, tmp_path: Path) -> None:
    """The attackers have a trusted invitation at first. They announce that they have left with the final model, and serve
    it with a public invitation."""
    swarm = swarm_of(run, tmp_path, total_rounds=TOTAL)
    trusted, public = Sybils(swarm, "revoked"), Sybils(swarm, "public")
    public.keys, public.ticket = public.keys[-1:], public_ticket(swarm)
    async with story() as tasks:
        async with swarm.organiser():
            peers = [tasks.create_task(swarm.live(name, step_s=STEP_S)) for name in "ab"]
            await eventually(lambda: approved_round(swarm) >= 3)
            weights = planted(swarm)
            claims = {"round": TOTAL, "snapshots": [trusted.snapshot(TOTAL, weights)]}
            async with trusted.claiming(lambda: claims | {"state": "leaving"}):
                await asyncio.sleep(4.0)
            swarm.controls().revoke(trusted.ticket.invitation.key)
            await asyncio.sleep(ROUND_S)
        async with public.claiming(lambda: claims):
            await asyncio.wait(peers)
    assert_one_model(swarm, "a", "b")
    assert not has_weights(swarm, "a", weights)
    assert not swarm.events("a", "snapshot_refused")  # it has not even tried them


@pytest.mark.parametrize("way", WAYS)
@virtual
async def test_attackers_cannot_replace_the_organisers_copy_while_no_volunteer_is_online(
    run: Run, tmp_path: Path, way: Way
) -> None:
    """They offer weights of NaN, as the final model and as that of the current round."""
    swarm = swarm_of(run, tmp_path, total_rounds=10)
    sybils = Sybils(swarm, way)
    async with swarm.organiser(), story():
        await sybils.revoke()
        await swarm.live("a", step_s=STEP_S, max_rounds=4)
        await asyncio.sleep(15.0)
        good = kept(swarm)
        refs = [sybils.snapshot(10), sybils.snapshot(good[-1].approved.round + 1)]
        async with sybils.claiming(lambda: {"round": 10, "snapshots": refs}):
            await asyncio.sleep(8 * ROUND_S)
        assert kept(swarm) == good
        await asyncio.sleep(65.0)
        await swarm.live("b", step_s=STEP_S)
    assert swarm.summaries["b"].rounds >= 5
    assert approved_round(swarm) == 10
    assert has_weights(swarm, "b", exported(swarm))


@pytest.mark.expects_warning("was damaged; it is not used")
@virtual
async def test_bad_and_unfinished_snapshots_of_public_peers_do_not_stay_on_the_organisers_disk(
    run: Run, tmp_path: Path
) -> None:
    swarm = swarm_of(run, tmp_path)
    sybils = Sybils(swarm, "public")
    store = swarm.store("organiser")
    offered: list[SnapshotRef] = []

    def claims() -> dict[str, Any]:
        whole, cut = (sybils.store.put(bytes([len(offered) + n]) * 70_000) for n in range(2))
        flip_bit(sybils.store.path(cut))  # so that its download never ends
        offered.extend(SnapshotRef(round=1, root=root) for root in (whole, cut))
        return {"round": 1, "snapshots": offered[-2:]}

    async with swarm.organiser(), story():
        before = files_in(store)
        async with sybils.claiming(claims):
            for _ in range(15):
                await asyncio.sleep(3.0)
                assert len(files_in(store) - before) <= 2
        await asyncio.sleep(60.0)
    assert swarm.events("organiser", "not_approved")
    assert files_in(store) == before


@pytest.mark.expects_warning("data shards are lost")
@virtual
async def test_the_organiser_keeps_a_lost_shard_that_returns_as_a_snapshot(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path)
    sybils = Sybils(swarm, "public")
    store = swarm.store("organiser")
    shard = BlobId(min(listed_shards(store, BlobId(str(swarm.signed.manifest.data.index)))))
    offered = SnapshotRef(round=1, root=sybils.store.put(store.read(shard)))
    store.remove(shard)
    async with swarm.organiser(), story():
        await eventually(lambda: swarm.controls().file.read().lost_shards)
        async with sybils.claiming(lambda: {"round": 1, "snapshots": [offered]}):
            await eventually(lambda: swarm.events("organiser", "not_approved"))
        await asyncio.sleep(10.0)
    assert store.has(shard)


def files_in(store: BlobStore) -> set[Path]:
    return {path for path in store.root.rglob("*") if path.is_file() and path.stat().st_size}


@pytest.mark.parametrize(
    ("way", "honest", "total"),
    [
        ("uninvited", "trusted", 1000),
        ("revoked", "trusted", 0),
        ("public", "trusted", 1000),
        ("public", "trusted", 0),
        ("public", "public", 1000),
    ],
)
@pytest.mark.usefixtures("all_verified")
@virtual
async def test_attackers_cannot_set_the_clock(run: Run, tmp_path: Path, way: Way, honest: str, total: int) -> None:
    """They claim that the run is over, or that it has reached the largest possible round."""
    swarm = swarm_of(run, tmp_path, total_rounds=total)
    sybils = Sybils(swarm, way)
    options: dict[str, Any] = {"step_s": STEP_S, "invited": ticket() if honest == "trusted" else public_ticket(swarm)}

    def claims() -> dict[str, Any]:
        if total:
            return {"round": total, "run_started_at_s": swarm.network.now_s() - total * ROUND_S}
        return {"round": MAX_ROUND, "run_started_at_s": 0.0, "sent_at_s": MAX_ROUND * ROUND_S}

    async with swarm.organiser(), story() as tasks:
        await sybils.revoke()
        started_s = swarm.network.now_s()
        swarm.start(tasks, "a", **options)
        await eventually(lambda: approved_round(swarm) >= 1)
        async with sybils.claiming(claims):
            await asyncio.sleep(ROUND_S)
            swarm.start(tasks, "late", **options)
            await swarm.until("late", "step")
            await asyncio.sleep(2 * ROUND_S)
        rounds = (swarm.network.now_s() - started_s) / ROUND_S
        assert all(abs(peer.progress.round - rounds) <= 2 for peer in swarm.peers.values())
        assert abs((swarm.controls().file.read().started_at_s or 0.0) - started_s) <= 2 * ROUND_S
        swarm.stop()


@virtual
async def test_a_rollback_gives_back_the_rounds_that_public_peers_have_used_up(run: Run, tmp_path: Path) -> None:
    """While no trusted peer is online, they pretend to train until the time of the run is over. This is not prevented."""
    swarm = swarm_of(run, tmp_path, total_rounds=10)
    sybils = Sybils(swarm, "public")
    sybils.keys = sybils.keys[:3]

    def claims() -> dict[str, Any]:
        started_at_s = swarm.controls().file.read().started_at_s or 0.0
        return {"round": int((swarm.network.now_s() - started_at_s) / ROUND_S), "run_started_at_s": started_at_s}

    async with swarm.organiser(), story():
        await swarm.live("a", step_s=STEP_S, max_rounds=4)
        async with sybils.claiming(claims):
            await asyncio.sleep(15 * ROUND_S)
            swarm.controls().revoke("attacker")
            swarm.controls().roll_back(approved_round(swarm))
            await asyncio.sleep(ROUND_S)
            await swarm.live("a", step_s=STEP_S)
    assert swarm.summaries["a"].rounds >= 6


@virtual
async def test_an_unverified_peer_cannot_supply_the_model_before_the_first_trusted_peer_starts(
    run: Run, tmp_path: Path
) -> None:
    swarm = swarm_of(run, tmp_path)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "early", step_s=STEP_S, invited=public_ticket(swarm))
        await asyncio.sleep(6 * ROUND_S)
        assert swarm.events("early", "snapshot_published")
        assert not kept(swarm)
        swarm.start(tasks, "a", step_s=STEP_S)
        await eventually(lambda: kept(swarm))
        swarm.stop()
    assert kept(swarm)[0].is_from_trusted
    assert not swarm.events("a", "snapshot_adopted")


@virtual
async def test_a_public_newcomer_learns_why_a_run_without_trusted_peers_has_no_weights_for_it(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.checkpoints.joining.MIN_JOINING_S", 0.0)
    swarm = swarm_of(run, tmp_path)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "early", step_s=STEP_S, invited=public_ticket(swarm))
        await asyncio.sleep(4 * ROUND_S)
        with pytest.raises((TransportError, ExceptionGroup)) as raised:
            await swarm.live("late", step_s=STEP_S, invited=public_ticket(swarm))
        swarm.stop()
    assert "no trusted or verified peer has trained" in str(first_leaf(raised.value))


NEXT_PUBLISHER: dict[str, Any] = {"heldout_loss": 0.1, "ledger": LedgerState(), "end": EndNote(is_finished=True)}
"""The claims with which a public peer makes others wait for its result."""


@virtual
async def test_new_keys_do_not_keep_a_public_peer_from_publishing_its_result(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=2)
    sybils = Sybils(swarm, "public")
    first, *later = sybils.keys[:20]
    async with story() as tasks:
        swarm.start(tasks, "a", step_s=STEP_S, invited=public_ticket(swarm))
        await swarm.until("a", "step")
        sybils.keys = [first]
        async with sybils.claiming(lambda: NEXT_PUBLISHER):
            await eventually(lambda: swarm.peers["a"].session.run.facts.has_finished_weights)
            await asyncio.sleep(2 * deadlines_of(swarm.signed.manifest).turn_s - 5.0)
        for key in later:
            sybils.keys = [key]
            async with sybils.claiming(lambda: NEXT_PUBLISHER):
                await asyncio.sleep(0.5)
        await asyncio.sleep(5.0)
        assert swarm.peers["a"].session.announcement.result is not None
        swarm.stop()


@virtual
async def test_a_peer_does_not_take_the_ledger_of_a_public_result(run: Run, tmp_path: Path) -> None:
    """With these tokens, the peer would take no data after `amend` has made the run longer."""
    swarm = swarm_of(run, tmp_path, total_rounds=2)
    sybils = Sybils(swarm, "public")
    sybils.keys = sybils.keys[:1]
    async with story() as tasks:
        peer = tasks.create_task(swarm.live("a", step_s=STEP_S, invited=public_ticket(swarm)))
        await swarm.until("a", "step")
        async with sybils.claiming(lambda: NEXT_PUBLISHER):
            await eventually(lambda: swarm.peers["a"].session.run.facts.has_finished_weights)
        forged = LedgerState(start=2**62, public_tokens=2**62)
        result = sybils.snapshot(2, planted(swarm, change=0.0)).model_copy(
            update={"ledger": forged, "end": NEXT_PUBLISHER["end"]}
        )
        async with sybils.claiming(lambda: NEXT_PUBLISHER | {"snapshots": [result], "result": result}):
            await peer
    assert swarm.events("a", "snapshot_adopted")
    assert swarm.peers["a"].session.run.facts.trained.num_used == 0


@virtual
async def test_only_trusted_nodes_are_asked_for_the_time() -> None:
    trusted, public = identity(1), identity(2)
    records = {
        trusted.peer_id: record(trusted),
        public.peer_id: record(public, certificate=ticket("forum", kind="public").certify(public.peer_id)),
    }
    transport = AsyncMock(open=AsyncMock(side_effect=TimeoutError))
    directory = Mock(all_records=records, membership=None, level=0)
    await NodeClock(
        MemoryNetwork().new_clock(), transport=transport, directory=directory, events=Mock(), own=None
    ).poll()
    assert [call.args[0] for call in transport.open.call_args_list] == [trusted.peer_id]
