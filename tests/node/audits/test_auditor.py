"""What an audit costs the auditor, and what it concludes if the proof or its own weights are of no use."""

import asyncio
import random
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import torch
from torch import Tensor

from averaging.config import DEFAULT_CONFIG
from node.audits.auditor import Auditor, AuditWeights, ClaimedData
from node.audits.budget import BURST_FACTOR
from node.audits.claims import Claim
from node.audits.downloads import AuditDownloads
from node.audits.proof import AuditModel, encode_proof
from node.data.batches import BatchSource, open_source
from protocol.errors import UserError
from protocol.identity import BlobId, PeerId
from protocol.run.leases import sign_lease
from protocol.run.manifest import SyncSpec
from protocol.run.membership import why_no_audits
from protocol.run.records import Commitment, Leases, census_name
from protocol.run.sizes import exchange_plan
from tests.bootstrap.stories import amend, swarm_of, write_texts
from tests.events import recording
from tests.node.audits.scenes import AuditScene, audit_scene
from tests.node.runs import FOR_CHATS, Run, tiny_run, write_conversations
from tests.node.virtual_swarm import VirtualCompute, neighbourhood, session_of
from tests.protocol.samples import identity, now_s, virtual

CONFIG = DEFAULT_CONFIG.defence.audit
WEIGHTS = torch.ones(512)
Sequences = set[tuple[int, ...]]


class CountingCompute(VirtualCompute):
    """Each timed call takes a second."""

    busy_s = 0.0

    async def timed[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> tuple[T, float]:
        self.busy_s += 1.0
        return await self.run(function, *args, **kwargs), 1.0


async def audit_claims(scene: AuditScene, proof: str, *, num_claims: int = 1, loss: float | None = 1.0) -> float:
    """Audit with a model that has learnt nothing from any proof. Returns the seconds of computing."""
    model = AuditModel(weights=WEIGHTS, loss_with=lambda sequences, values: 1.0)
    weights = AuditWeights(loss=lambda: loss, model=lambda: model, time_fraction=lambda: CONFIG.time_fraction)
    compute = CountingCompute(seconds_per_call=1.0)
    auditor = Auditor(scene.trusted.node, weights, compute=compute)
    for number in range(num_claims + 1):
        await asyncio.sleep(3.0)
        scene.publish(start=100 * number, end=100 * number + 100, proof=proof)
        for callback in auditor.callbacks:
            await callback()
    return compute.busy_s


def delivered(scene: AuditScene, proof: bytes | None = None) -> BlobId:
    return scene.volunteer.node.store.put(encode_proof(WEIGHTS) if proof is None else proof)


def standing(scene: AuditScene) -> str:
    return scene.trusted.node.reputations.standing(scene.trainers[scene.peer])


@virtual
async def test_audits_take_at_most_their_share_of_the_time_and_leave_no_proof_behind(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        started_s = now_s()
        busy_s = await audit_claims(scene, proof := delivered(scene))
        assert busy_s >= CONFIG.num_sequences
        assert busy_s / (now_s() - started_s) == pytest.approx(0.0295, abs=0.0005)
        assert standing(scene) == "untrained"
        assert not scene.trusted.node.store.has(proof)


@pytest.mark.parametrize("proof", ["missing", "short", "too large", "a file of the run"])
@pytest.mark.expects_warning("claims a size of")
@virtual
async def test_a_peer_that_delivers_no_usable_proofs_fails(run: Run, tmp_path: Path, proof: str) -> None:
    async with audit_scene(run, tmp_path) as scene:
        blob = {
            "missing": lambda: BlobId("ff" * 32),
            "short": lambda: delivered(scene, b"short"),
            "too large": lambda: delivered(scene, bytes(CONFIG.max_weights)),
            "a file of the run": lambda: scene.manifest.tokenizer_blob,
        }[proof]()
        await audit_claims(scene, blob, num_claims=2)
        assert standing(scene) == "undelivered"
        assert scene.trusted.node.store.has(blob) == (proof == "a file of the run")


@pytest.mark.parametrize("loss", [None, 5.5, float("inf"), float("nan")])
@virtual
async def test_an_auditor_with_poor_or_outdated_weights_fails_no_peer(
    run: Run, tmp_path: Path, loss: float | None
) -> None:
    async with audit_scene(run, tmp_path) as scene:
        await audit_claims(scene, delivered(scene), num_claims=3, loss=loss)
        assert scene.trusted.node.reputations.evidence(scene.peer) == 0.0
        assert standing(scene) == "pending"


@virtual
async def test_a_claim_cannot_delete_a_blob_that_arrives_during_its_audit(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        blob, store = delivered(scene, b"a snapshot"), scene.trusted.node.store
        async with asyncio.TaskGroup() as tasks, store.fetch_locks[blob]:
            tasks.create_task(audit_claims(scene, blob))
            await asyncio.sleep(7.0)
            store.put(b"a snapshot")
        assert store.has(blob)


def as_set(sequences: Tensor) -> Sequences:
    return {tuple(row) for row in sequences.tolist()}


async def source_of(scene: AuditScene) -> BatchSource:
    session = scene.volunteer
    source, _ = await open_source(session.node, run=session.run, progress=session.progress, local_data=None)
    return source


async def read(source: BatchSource, num_sequences: int) -> tuple[Commitment, Sequences]:
    await source.next(5)
    _, start = source.public_position
    sequences = await source.next(num_sequences)
    plan, end = source.public_position
    return Commitment(start=start, end=end, plan=plan, leases=list(source.public_leases), proof="ff" * 32), as_set(
        sequences
    )


async def picked(
    scene: AuditScene, commitment: Commitment, *, num_pairs: int = 1000, peer: PeerId | None = None
) -> tuple[Sequences, Sequences]:
    """The claimed and the control sequences. By default there are so many picks that they find all."""
    claim = Claim(peer=peer or scene.peer, invitation="", commitment=commitment, tokens=1.0, seconds=1.0)
    data = ClaimedData(scene.trusted.node, AuditDownloads(scene.trusted.node, claim.peer, slot=0, charge=Mock()))
    pairs = await data.pairs(claim, num_pairs=num_pairs, dice=random.Random(0))
    return {tuple(pair[0].tolist()) for pair in pairs}, {tuple(pair[1].tolist()) for pair in pairs}


async def check_claims(scene: AuditScene, source: BatchSource, *, num_sequences: int = 30) -> None:
    for _ in range(4):
        commitment, sequences = await read(source, num_sequences)
        claimed, controls = await picked(scene, commitment)
        assert claimed == sequences
        assert len(controls) == len(claimed)
        assert not controls & sequences


@pytest.mark.parametrize("round", [0, 1, 1000])
@virtual
async def test_the_claimed_sequences_are_those_that_were_read(run: Run, tmp_path: Path, round: int) -> None:
    async with audit_scene(run, tmp_path) as scene:
        scene.volunteer.progress.round = round
        await check_claims(scene, await source_of(scene))


@pytest.mark.slow
@virtual
async def test_the_claimed_conversations_are_those_that_were_read(tmp_path: Path) -> None:
    """The data is so small that half a work unit may have no sequence."""
    run = tiny_run(tmp_path, data=write_conversations(tmp_path / "chats.jsonl", num=1500), **FOR_CHATS)
    assert not why_no_audits(run[0].manifest)
    async with audit_scene(run, tmp_path) as scene:
        await check_claims(scene, await source_of(scene))


@virtual
async def test_a_lease_has_control_sequences_and_proves_nothing_for_another_key(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        own = scene.volunteer
        own.progress.count_step(loss=1.0, tokens=100, seconds=1.0, now_s=0.0)
        source = await source_of(scene)
        await source.next(1)
        lease = sign_lease([range(20), range(100, 140)], holder=own.announcement.record([]), dealer=own.identity)
        own.run.directory.census = Mock(num_rollbacks=0, leases=Leases(public={census_name(scene.peer): lease}))
        commitment, sequences = await read(source, 30)
        assert [placed.lease for placed in commitment.leases] == [lease]
        claimed, _ = await picked(scene, commitment, peer=identity(9).peer_id)
        assert len(claimed & sequences) <= 2
        await check_claims(scene, source)


@virtual
async def test_no_control_sequence_of_a_short_lease_was_trained_before_its_claim(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.creation.run_data.SHARD_TOKENS", 4096)
    run = tiny_run(tmp_path)
    async with audit_scene(run, tmp_path) as scene:
        own = scene.volunteer
        own.progress.count_step(loss=1.0, tokens=100, seconds=1.0, now_s=0.0)
        source = await source_of(scene)
        await source.next(1)
        whole_shard = range(own.run.facts.ledger.units.num_parts)
        lease = sign_lease([whole_shard], holder=own.announcement.record([]), dealer=own.identity, is_short=True)
        own.run.directory.census = Mock(num_rollbacks=0, leases=Leases(public={census_name(scene.peer): lease}))
        commitment, trained = await read(source, 30)
        (placed,) = commitment.leases
        while source.public_position[1] < placed.middle:
            trained |= as_set(await source.next(5))
        commitment, sequences = await read(source, 20)
        assert commitment.end < placed.end
        claimed, controls = await picked(scene, commitment)
        assert claimed == sequences
        assert len(controls) == len(claimed)
        assert not controls & (trained | sequences)


@virtual
async def test_both_sides_follow_an_amendment_of_the_data(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path)
    amend(swarm, f"{write_texts(tmp_path / 'new.jsonl', num=1500)}:0.5")
    async with audit_scene((swarm.signed, swarm.store("organiser")), tmp_path) as scene:
        source = await source_of(scene)
        old, _ = await read(source, 30)
        for session in (scene.volunteer, scene.trusted):
            assert session.node.facts.update(swarm.controls().file.read_signed())
        assert source.updates is not None
        await asyncio.sleep(3.0)
        await source.updates.follow()
        await check_claims(scene, source)
        with pytest.raises(UserError, match="data has changed"):
            await picked(scene, old)


@virtual
async def test_the_same_positions_are_other_sequences_under_another_key(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        commitment, sequences = await read(await source_of(scene), 30)
        claimed, _ = await picked(scene, commitment, peer=identity(9).peer_id)
    assert len(claimed & sequences) <= 2


@virtual
async def test_the_largest_possible_claim_costs_no_more_than_a_usual_one(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        claimed, _ = await picked(scene, Commitment(start=0.0, end=1e12, proof="ff" * 32), num_pairs=24)
    assert len(claimed) == 24


@pytest.mark.parametrize("has_checkpoint", [True, False])
@virtual
async def test_a_peer_does_not_go_back_in_its_order_after_a_restart(
    run: Run, tmp_path: Path, has_checkpoint: bool
) -> None:
    async with audit_scene(run, tmp_path) as scene:
        source = await source_of(scene)
        await source.next(500)
        saved = source.state_dict()  # older than the last commitment
        before, _ = await read(source, 500)
        await asyncio.sleep(3.0)
        restarted = await source_of(scene)
        restarted.resume(saved if has_checkpoint else None)
        after, sequences = await read(restarted, 30)
        assert after.start >= before.end
        assert (await picked(scene, after))[0] == sequences


@virtual
async def test_missing_data_is_downloaded_and_a_file_that_is_too_large_is_not_read(run: Run, tmp_path: Path) -> None:
    async with neighbourhood(tmp_path, 2, with_organiser=True) as (own, organiser):
        for blob in run[1].blobs():
            organiser.store.put(run[1].read(blob))
        node = session_of(run[0], own, recording()[0]).node
        data = ClaimedData(node, downloads := AuditDownloads(node, own.peer, slot=0, charge=(charge := Mock())))
        claim = Mock(peer=own.peer, commitment=Commitment(start=0, end=1, proof="ff" * 32))
        assert await data.pairs(claim, num_pairs=1, dice=random.Random(0))
        assert sum(call.args[0] for call in charge.call_args_list) >= downloads.num_bytes > 0
        with patch("node.audits.auditor.index_bytes", return_value=1), pytest.raises(UserError, match="too large"):
            await data.pairs(claim, num_pairs=1, dice=random.Random(0))


@virtual
async def test_the_downloads_of_audits_take_a_twentieth_of_the_uplink(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        proof = delivered(scene, bytes(100_000))
        with patch.object(SyncSpec, "uplink_bytes_per_s", 10.0):
            started_s = now_s() - BURST_FACTOR * exchange_plan(scene.manifest).planned_period_s
            await audit_claims(scene, proof)
        assert 100_000 / (now_s() - started_s) == pytest.approx(0.5, rel=0.01)


@virtual
async def test_a_key_that_idles_before_its_claim_gets_no_longer_pass(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        node = scene.trusted.node
        weights = AuditWeights(loss=lambda: 1.0, model=Mock(), time_fraction=lambda: CONFIG.time_fraction)
        claim = Claim(peer=scene.peer, invitation="", commitment=Mock(), tokens=1000.0, seconds=35 * 3600.0)
        Auditor(node, weights, compute=Mock())._count(claim, 0.95, num_pairs=24, loss=1.0)
        (verdict,) = node.reputations.next_to_publish()
        assert (verdict.kind, verdict.lasts_s) == ("verified", 16 * exchange_plan(scene.manifest).planned_period_s)


@virtual
async def test_the_audited_sequences_depend_on_the_auditors_key(run: Run, tmp_path: Path) -> None:
    """Otherwise a peer could predict them, and train only those."""
    async with audit_scene(run, tmp_path) as scene:
        with patch.object(ClaimedData, "pairs", side_effect=UserError("no data")) as pairs:
            await audit_claims(scene, delivered(scene))
            scene.trusted = scene.other
            await audit_claims(scene, delivered(scene))
        first, second = (call.kwargs["dice"].random() for call in pairs.call_args_list)
        assert first != second


@virtual
async def test_the_audited_peer_supplies_the_shards_that_the_auditor_lacks(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        commitment, sequences = await read(await source_of(scene), 30)
        store = scene.trusted.node.store
        for blob in list(store.blobs()):
            store.remove(blob)
        assert (await picked(scene, commitment))[0] == sequences
        assert not list(store.blobs())
