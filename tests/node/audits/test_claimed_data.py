"""An auditor reads the sequences that the volunteer has read, and control sequences that it has not."""

import asyncio
import random
from pathlib import Path

import pytest
from torch import Tensor

from node.audits.claimed_data import ClaimedData
from node.audits.claims import Claim
from node.data.batches import BatchSource, open_source
from protocol.errors import UserError
from protocol.identity import PeerId
from protocol.run.records import Commitment
from tests.bootstrap.stories import swarm_of
from tests.bootstrap.test_data_change import amend, write_texts
from tests.node.audits.scenes import AuditScene, audit_scene
from tests.node.runs import FOR_CHATS, Run, tiny_run, write_conversations
from tests.protocol.samples import identity, virtual

Sequences = set[tuple[int, ...]]


def as_set(sequences: Tensor) -> Sequences:
    return {tuple(row) for row in sequences.tolist()}


async def source_of(scene: AuditScene) -> BatchSource:
    session = scene.volunteer
    source, _ = await open_source(session.service, run=session.run, progress=session.progress, local_data=None)
    return source


async def read(source: BatchSource, num_sequences: int) -> tuple[Commitment, Sequences]:
    await source.next(5)
    _, start = source.public_position
    sequences = await source.next(num_sequences)
    plan, end = source.public_position
    return Commitment(start=start, end=end, plan=plan, proof="ff" * 32), as_set(sequences)


async def picked(
    scene: AuditScene, commitment: Commitment, *, num_pairs: int = 1000, peer: PeerId | None = None
) -> tuple[Sequences, Sequences]:
    """The claimed and the control sequences. By default there are so many picks that they find all."""
    claim = Claim(peer=peer or scene.peer, invitation="", commitment=commitment, tokens=1.0, seconds=1.0)
    pairs = await ClaimedData(scene.trusted.service).pairs(claim, num_pairs=num_pairs, dice=random.Random(0))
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


@virtual
async def test_the_claimed_conversations_are_those_that_were_read(tmp_path: Path) -> None:
    """The data is so small that half a work unit may have no sequence."""
    run = tiny_run(tmp_path, data=write_conversations(tmp_path / "chats.jsonl", num=1500), **FOR_CHATS)
    assert not run[0].manifest.why_no_audits
    async with audit_scene(run, tmp_path) as scene:
        await check_claims(scene, await source_of(scene))


@virtual
async def test_both_sides_follow_an_amendment_of_the_data(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path)
    amend(swarm, f"{write_texts(tmp_path / 'new.jsonl', num=1500)}:0.5")
    async with audit_scene((swarm.signed, swarm.store("organiser")), tmp_path) as scene:
        source = await source_of(scene)
        old, _ = await read(source, 30)
        for session in (scene.volunteer, scene.trusted):
            assert session.service.membership.update(swarm.controls().file.read_signed())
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
