"""What an audit costs the auditor, and what it concludes if the proof or its own weights are of no use."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import ParamSpec, TypeVar

import pytest
import torch

from averaging.config import DEFAULT_CONFIG
from node.audits.auditor import Auditor, AuditWeights
from node.audits.proof import AuditModel, encode_proof
from protocol.identity import BlobId
from tests.node.audits.scenes import AuditScene, audit_scene
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualCompute
from tests.protocol.samples import now_s, virtual

P = ParamSpec("P")
T = TypeVar("T")
CONFIG = DEFAULT_CONFIG.defence.audit
WEIGHTS = torch.ones(512)


class CountingCompute(VirtualCompute):
    """Each timed call takes a second."""

    busy_s = 0.0

    async def timed(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> tuple[T, float]:
        self.busy_s += 1.0
        return await self.run(function, *args, **kwargs), 1.0


async def audit_claims(scene: AuditScene, proof: str, *, num_claims: int = 1, loss: float | None = 1.0) -> float:
    """Audit with a model that has learnt nothing from any proof. Returns the seconds of computing."""
    model = AuditModel(weights=WEIGHTS, loss_with=lambda sequences, values: 1.0)
    weights = AuditWeights(loss=lambda: loss, model=lambda: model, time_share=CONFIG.time_share)
    compute = CountingCompute(seconds_per_call=1.0)
    auditor = Auditor(scene.trusted.service, weights, compute=compute)
    for number in range(num_claims + 1):
        await asyncio.sleep(3.0)
        scene.publish(start=100 * number, end=100 * number + 100, proof=proof)
        for callback in auditor.callbacks:
            await callback()
    return compute.busy_s


def delivered(scene: AuditScene, proof: bytes | None = None) -> BlobId:
    return scene.volunteer.service.store.put(encode_proof(WEIGHTS) if proof is None else proof)


def standing(scene: AuditScene) -> str:
    return scene.trusted.service.reputations.standing(scene.trainers[scene.peer])


@virtual
async def test_audits_take_at_most_their_share_of_the_time_and_leave_no_proof_behind(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        started_s = now_s()
        busy_s = await audit_claims(scene, proof := delivered(scene))
        assert busy_s >= CONFIG.num_sequences
        assert busy_s / (now_s() - started_s) == pytest.approx(0.0295, abs=0.0005)
        assert standing(scene) == "untrained"
        assert not scene.trusted.service.store.has(proof)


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
        assert scene.trusted.service.store.has(blob) == (proof == "a file of the run")


@pytest.mark.parametrize("loss", [None, 5.5, float("inf"), float("nan")])
@virtual
async def test_an_auditor_with_poor_or_outdated_weights_fails_no_peer(
    run: Run, tmp_path: Path, loss: float | None
) -> None:
    async with audit_scene(run, tmp_path) as scene:
        await audit_claims(scene, delivered(scene), num_claims=3, loss=loss)
        assert scene.trusted.service.reputations.evidence(scene.peer) == 0.0
        assert standing(scene) == "pending"


@virtual
async def test_a_claim_cannot_delete_a_blob_that_arrives_during_its_audit(run: Run, tmp_path: Path) -> None:
    async with audit_scene(run, tmp_path) as scene:
        blob, store = delivered(scene, b"a snapshot"), scene.trusted.service.store
        async with asyncio.TaskGroup() as tasks, store.fetch_locks[blob]:
            tasks.create_task(audit_claims(scene, blob))
            await asyncio.sleep(7.0)
            store.put(b"a snapshot")
        assert store.has(blob)
