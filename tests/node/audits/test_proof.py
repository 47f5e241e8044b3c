"""Proofs of a tiny model that has really trained, and forged ones."""

import math
from dataclasses import dataclass

import pytest
import torch
from torch import Tensor

from averaging.config import DEFAULT_CONFIG
from kernels import lattice
from model.data.rehearsal import NUM_LIKELIEST, Rehearsal
from model.formats.rehearsal_file import encode_rehearsal
from node.audits.proof import AuditModel, area_under_curve, audited_span, encode_proof, evidence_of
from protocol.errors import ProtocolError
from protocol.run.sizes import exchange_plan
from tests.averaging.replicas import noise
from tests.node.learners.cluster.clusters import learner_on
from tests.node.learners.learners import batches_of, step
from tests.node.runs import Run, changed

pytestmark = pytest.mark.slow

CONFIG = DEFAULT_CONFIG.defence.audit
REPUTATION = DEFAULT_CONFIG.defence.reputation
NUM_CLAIMS = 8
"""The evidence of a few claims depends on the corpus, which differs between versions of Python."""


@dataclass(frozen=True, kw_only=True)
class Trained:
    """One claim: its sequences and their controls, each [B, T + 1], and the change that training on them has made."""

    auditor: AuditModel
    claimed: Tensor
    controls: Tensor
    progress: Tensor

    def evidence(self, proof: bytes) -> float:
        shift = self.auditor.read_shift(proof, CONFIG)
        auc = area_under_curve(*(self.auditor.loss_drops(batches, shift) for batches in (self.claimed, self.controls)))
        return evidence_of(auc, num_sequences=len(self.claimed), config=CONFIG)


@pytest.fixture(scope="module")
def claims(audited_run: Run) -> list[Trained]:
    return claims_in(audited_run)


def claims_in(run: Run) -> list[Trained]:
    """Claims that follow each other. The auditor has the weights from before all of them."""
    manifest, store = run[0].manifest, run[1]
    volunteer, auditor = (learner_on(None, run) for _ in range(2))
    batches = batches_of(manifest, store)
    for _ in range(15):
        step(volunteer, batches)
    auditor.state.adopt(volunteer.flat.views(volunteer.flat.theta.detach()), 0)
    span = audited_span(volunteer.flat.shapes, num_slices=exchange_plan(manifest).num_slices, config=CONFIG)
    found = []
    for _ in range(NUM_CLAIMS):
        before, claimed = volunteer.flat.theta[span].clone(), batches.next(CONFIG.num_sequences)
        for sequences in torch.split(claimed, 12):
            list(volunteer.train(sequences))
        progress = volunteer.flat.theta[span] - before
        controls = batches.next(CONFIG.num_sequences)
        found.append(Trained(auditor=auditor.audit_model(), claimed=claimed, controls=controls, progress=progress))
    return found


@pytest.mark.parametrize("scale", [1.0, 1e-6, 1e6])
def test_a_peer_that_has_trained_passes_whatever_the_size_of_its_steps(claims: list[Trained], scale: float) -> None:
    evidence = [claim.evidence(encode_proof(scale * claim.progress)) for claim in claims]
    assert min(evidence) > 0.0
    assert sum(evidence) > 2 * REPUTATION.evidence_to_pass


def test_a_peer_that_also_keeps_skills_passes(audited_run: Run) -> None:
    """The rehearsed predictions are random, so they disturb training more than those of a real model."""
    dice = torch.Generator().manual_seed(0)
    tokens = torch.randint(300, (16, 16), generator=dice, dtype=torch.int32)
    tokens[:, :8] = ~tokens[:, :8]
    likeliest = (3 * torch.randn(16 * 8, 300, generator=dice)).softmax(dim=1).topk(NUM_LIKELIEST)
    rehearsal = Rehearsal(
        general=[*tokens.numpy()], earlier=[], ids=likeliest.indices.int(), probabilities=likeliest.values
    )
    claims = claims_in(changed(audited_run, data__rehearsal=audited_run[1].put(encode_rehearsal(rehearsal))))
    evidence = [claim.evidence(encode_proof(claim.progress)) for claim in claims]
    assert sum(evidence) > 2 * REPUTATION.evidence_to_pass


@pytest.mark.parametrize("forgery", ["noise", "other sequences", "reversed", "zero", "garbage", "huge", "nan"])
def test_a_forged_proof_fails(claims: list[Trained], forgery: str) -> None:
    size = len(claims[0].progress)
    num_bytes = lattice.payload_bytes(size)

    def forged(number: int) -> bytes:
        dice = torch.Generator().manual_seed(number)
        return {
            "noise": encode_proof(noise(number, 1e-2, size)),
            "other sequences": encode_proof(claims[number - 2].progress),
            "reversed": encode_proof(-claims[number].progress),
            "zero": encode_proof(torch.zeros(size)),
            "garbage": torch.randint(256, (num_bytes,), generator=dice, dtype=torch.uint8).numpy().tobytes(),
            "huge": encode_proof(noise(number, 1e30, size)),
            "nan": b"\xff" * num_bytes,
        }[forgery]

    evidence = [claim.evidence(forged(number)) for number, claim in enumerate(claims)]
    assert max(evidence) < REPUTATION.evidence_to_pass
    assert sum(evidence) < -REPUTATION.evidence_to_fail


@pytest.mark.parametrize("change", [-1, 1, -(10**9)])
def test_a_proof_of_a_wrong_length_is_refused(claims: list[Trained], change: int) -> None:
    proof = encode_proof(claims[0].progress)
    with pytest.raises(ProtocolError, match="wrong length"):
        claims[0].evidence((proof + b"\0")[: max(len(proof) + change, 0)])


def test_weights_that_have_diverged_give_a_proof_instead_of_an_error(claims: list[Trained]) -> None:
    assert claims[0].evidence(encode_proof(torch.full_like(claims[0].progress, math.nan))) < 0.0


def test_a_claim_of_one_sequence_gives_little_evidence() -> None:
    assert 0.0 < evidence_of(1.0, num_sequences=1, config=CONFIG) < REPUTATION.evidence_to_pass / 10
