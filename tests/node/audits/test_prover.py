"""When a volunteer commits, and what its proofs contain."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor

from averaging.config import DEFAULT_CONFIG
from kernels import lattice
from node.audits.proof import audited_span
from node.audits.prover import NUM_KEPT, Prover
from node.learners.full_model_learner import FullModelLearner
from protocol.deadlines import HEARTBEAT_S
from protocol.identity import BlobId
from protocol.run.records import Commitment, Levels, PlacedLease
from tests.averaging.replicas import TrustingAdmission, noise, update_of
from tests.node.audits.scenes import AuditScene, audit_scene
from tests.node.learners.learners import batches_of, learner_of, step
from tests.node.runs import Run, in_slices
from tests.protocol.samples import LARGEST_LEASE, virtual


def prover_of(scene: AuditScene, learner: FullModelLearner) -> Prover:
    session = scene.volunteer
    learner.compute = session.compute
    learner.prover = Prover(learner, node=session.node, announcement=session.announcement)
    return learner.prover


async def commitment_at(
    scene: AuditScene, prover: Prover, position: float, *, after_s: float = 3.0, plan: str | None = None
) -> Commitment | None:
    await asyncio.sleep(after_s)
    await prover.after_step(plan, position)
    return scene.volunteer.announcement.commitment


def decoded(scene: AuditScene, commitment: Commitment | None, *, like: Tensor) -> Tensor:
    assert commitment is not None
    proof = bytearray(scene.volunteer.node.store.read(BlobId(commitment.proof)))
    return lattice.decode(torch.frombuffer(proof, dtype=torch.uint8), torch.zeros_like(like))[0]


@pytest.mark.parametrize("num_slices", [1, 4])
@virtual
async def test_a_proof_has_the_peers_own_steps_and_nothing_of_averaging(
    run: Run, tmp_path: Path, num_slices: int
) -> None:
    signed, store = run = in_slices(run, num_slices)
    learner, batches = learner_of(signed.manifest, store), batches_of(signed.manifest, store)
    span = audited_span(learner.flat.shapes, num_slices=num_slices, config=DEFAULT_CONFIG.defence.audit)
    state, theta = learner.state, learner.flat.theta[span]
    state.replica.swarm_size.value = 8.0  # so that the outer momentum moves the weights too
    for slice_ in state.replica.slices:
        slice_.admission = TrustingAdmission()
    first, trained = theta.clone(), torch.zeros_like(theta)
    async with audit_scene(run, tmp_path) as scene:
        prover = prover_of(scene, learner)
        await prover.after_step(None, 0.0)
        for round in range(2 * num_slices):
            trained -= theta
            step(learner, batches)
            trained += theta
            own = state.end_round(round + 1)
            base = state.replica.base[state.replica.span_of(round)]
            update = update_of(base + noise(round, 0.03, len(base)), tokens=1000, distance=0.05, is_trusted=True)
            assert state.apply(own, [replace(update, round=round)]).kind == "averaged"
        proof = decoded(scene, await commitment_at(scene, prover, 100.0), like=theta)
    assert (theta - first - trained).norm() > 0.3 * trained.norm()
    assert (proof - trained).norm() < 0.15 * trained.norm()


@virtual
async def test_a_peer_commits_after_enough_time_and_enough_sequences(
    run: Run, tmp_path: Path, learner: FullModelLearner
) -> None:
    async with audit_scene(run, tmp_path) as scene:
        prover = prover_of(scene, learner)
        await prover.after_step(None, 10.0)
        assert await commitment_at(scene, prover, 100.0, after_s=2.0) is None
        first = await commitment_at(scene, prover, 110.0, after_s=1.0)
        assert first is not None
        assert (first.start, first.end) == (10.0, 110.0)
        assert await commitment_at(scene, prover, 111.0, after_s=100.0) == first


@pytest.mark.parametrize(("num_leases", "level"), [(1, 0), (0, 1)], ids=["lease", "buckets"])
@virtual
async def test_with_short_rounds_a_commitment_stays_until_a_survey_has_read_it(
    run: Run, tmp_path: Path, learner: FullModelLearner, num_leases: int, level: int
) -> None:
    async with audit_scene(run, tmp_path) as scene:
        prover = prover_of(scene, learner)
        surveyed = {}
        for beat in range(30):
            scene.volunteer.node.directory.layout.levels = Levels(verified=level, unverified=level)
            await prover.after_step(None, 100.0 * beat, [PlacedLease(lease=LARGEST_LEASE, start=0)] * num_leases)
            if beat % 4 == 0 and (commitment := scene.volunteer.announcement.commitment):
                surveyed[commitment.start] = commitment.end
            await asyncio.sleep(HEARTBEAT_S)
    assert [*surveyed] == [0.0, *list(surveyed.values())[:-1]], "the claims have no gaps"


@pytest.mark.parametrize("change", ["weights", "plan"])
@virtual
async def test_no_claim_spans_adopted_weights_or_a_new_data_plan(
    run: Run, tmp_path: Path, learner: FullModelLearner, change: str
) -> None:
    plan = "ee" * 32 if change == "plan" else None
    async with audit_scene(run, tmp_path) as scene:
        prover = prover_of(scene, learner)
        await prover.after_step(None, 0.0)
        if change == "weights":
            learner.state.adopt(learner.flat.views(learner.state.result + 1.0), 5)
        assert await commitment_at(scene, prover, 100.0, plan=plan) is None
        commitment = await commitment_at(scene, prover, 200.0, plan=plan)
    assert commitment is not None
    assert (commitment.start, commitment.plan) == (100.0, plan)


@virtual
async def test_only_the_last_proofs_stay_on_the_disk(run: Run, tmp_path: Path, learner: FullModelLearner) -> None:
    async with audit_scene(run, tmp_path) as scene:
        prover, stored = prover_of(scene, learner), []
        await prover.after_step(None, 0.0)
        for number in range(1, NUM_KEPT + 3):
            learner.flat.theta.add_(number)
            stored.append(await commitment_at(scene, prover, 100.0 * number))
        has = scene.volunteer.node.store.has
        assert [has(BlobId(claim.proof)) for claim in stored if claim] == [False] * 2 + [True] * NUM_KEPT
