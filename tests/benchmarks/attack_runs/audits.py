"""Can an audit tell a volunteer that has trained from one that has not? One trainer makes the proofs, without a network.

The auditor has the weights from before each claim. `audit_lora` fine-tunes SmolLM2-135M on conversations, and is audited in its
second epoch. The other rows use the scale model of `methods`, with this many sequences in a claim, and with Muon
unless they say AdamW.

A row has `weights` (in a proof) and `sequences` (in a claim), and lists of AUC
values: `trained`, and `copied` for the proof of the claim before. 0.5 is chance, and above 0.65 an audit counts for a peer.
"""

import ast
import itertools
import json
import sysconfig
from collections.abc import Iterator
from pathlib import Path

import torch
from torch import Tensor

from averaging.config import DEFAULT_CONFIG
from bootstrap.creation.new_run import make_run
from bootstrap.creation.run_request import RunRequest
from node.audits.proof import AuditModel, area_under_curve, audited_span, encode_proof
from node.learners.full_model_learner import FullModelLearner
from protocol.blobs.store import BlobStore
from protocol.run.sizes import exchange_plan
from protocol.run.step_rule import StepConditions
from tests.benchmarks.methods_runs.figures import on_one_core
from tests.benchmarks.methods_runs.rows import ADAMW, EQUAL8
from tests.benchmarks.methods_runs.setup import Setup
from tests.benchmarks.results import Figures
from tests.delivery.cases import REAL_MODEL
from tests.node.learners.learners import batches_of, device_learner
from tests.protocol.samples import ORGANISER

CONFIG = DEFAULT_CONFIG.defence.audit
STEPS_PER_CLAIM = 4
NUM_CONVERSATIONS = 260
AUDITS = "audit_lora", "audit_tiny_32", "audit_tiny_1024", "audit_adamw_32"


def train_claim(learner: FullModelLearner, sequences: Tensor) -> bytes:
    """Train on the sequences, and return the proof."""
    span = audited_span(learner.flat.shapes, num_slices=exchange_plan(learner.manifest).num_slices, config=CONFIG)
    before = learner.flat.theta[span].clone()
    for batch in sequences.chunk(STEPS_PER_CLAIM):
        learner.conditions = StepConditions(fixed_sequences=len(batch))
        list(learner.train(batch))
    return encode_proof(learner.flat.theta[span] - before)


def audit(model: AuditModel, proof: bytes, claimed: Tensor, controls: Tensor) -> float:
    """The AUC of evenly spaced sequences."""
    picks = torch.linspace(0, len(claimed) - 1, CONFIG.num_sequences).long()
    shift = model.read_shift(proof, CONFIG)
    return round(area_under_curve(model.loss_drops(claimed[picks], shift), model.loss_drops(controls[picks], shift)), 2)


def measure(learner: FullModelLearner, *, earlier: list[Tensor], audited: list[tuple[Tensor, Tensor]]) -> Figures:
    """Train the `earlier` claims, and then audit the others, each of which is given with its control sequences."""
    *_, last_proof = (train_claim(learner, claim) for claim in earlier)
    row: Figures = {"sequences": len(audited[0][0]), "trained": [], "copied": []}
    for claim, controls in audited:
        before = learner.flat.theta.clone()
        proof = train_claim(learner, claim)
        after = learner.flat.theta.clone()
        learner.state.replica.base.copy_(learner.flat.theta.copy_(before))
        model = learner.audit_model()
        row["trained"].append(audit(model, proof, claim, controls))
        row["copied"].append(audit(model, last_proof, claim, controls))
        learner.flat.theta.copy_(after)
        last_proof = proof
    return row | {"weights": len(model.weights)}


def python_chats() -> Iterator[str]:
    """Conversations about Python's standard library, as JSON lines."""
    for path in sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py")):
        for node in ast.parse(path.read_bytes()).body:
            if isinstance(node, ast.FunctionDef | ast.ClassDef) and not node.name.startswith("_"):
                summary = " ".join((ast.get_docstring(node) or "").split("\n\n")[0].split())
                if 20 < len(summary) < 200:
                    question = {"role": "user", "content": f"What does {path.stem}.{node.name} do?"}
                    answer = {"role": "assistant", "content": f"From the manual of {path.stem}: {summary}"}
                    yield json.dumps({"messages": [question, answer]})


def lora_row(folder: Path) -> Figures:
    """The control sequences were trained in the first epoch too."""
    (data := folder / "chats.jsonl").write_text("\n".join(itertools.islice(python_chats(), NUM_CONVERSATIONS)))
    store = BlobStore(folder / "blobs")
    overrides = {"inner.lora_rank": 16, "inner.sequence_tokens": 96}
    request = RunRequest(
        name="audits", organiser=ORGANISER.peer_id, model=REAL_MODEL, data=[str(data)], overrides=overrides
    )
    manifest = make_run(request, store)
    learner = device_learner(manifest, heldout=torch.zeros(0).numpy(), store=store)
    windows = batches_of(manifest, store)
    first, second = windows.next(windows.num_sequences), windows.next(windows.num_sequences)
    claims, controls = (torch.split(half, CONFIG.num_sequences)[:2] for half in second.chunk(2))
    return measure(
        learner, earlier=[*torch.split(first, CONFIG.num_sequences)], audited=[*zip(claims, controls, strict=True)]
    )


def tiny_row(folder: Path, name: str) -> Figures:
    """The model has taken 160 steps before."""
    _, kind, number = name.split("_")
    num_sequences = int(number)
    setup = Setup(ADAMW if kind == "adamw" else EQUAL8, folder)
    windows = batches_of(setup.manifest, setup.store)
    controls = windows.next(num_sequences)
    earlier = [*(windows.next(32) for _ in range(40)), windows.next(num_sequences)]
    audited = [(windows.next(num_sequences), controls) for _ in range(4)]
    return measure(setup.new_learner(), earlier=earlier, audited=audited)


def measure_audits(name: str) -> Figures:
    """One of AUDITS."""
    with on_one_core() as folder:
        return lora_row(folder) if name == "audit_lora" else tiny_row(folder, name)
