"""Learners for a device, and their training. Only this file knows how their settings are passed."""

import torch

from averaging.rule.slice import RemoteUpdate
from model.architectures.layers.precision import DTYPES, Precision
from model.data.shards import decode_tokens
from model.training.memory_optimizations import MemoryOptimizations
from model.training.recipe import Recipe
from node.learners.full_model_learner import FullModelLearner
from node.pipeline.stage_learner import StageLearner
from protocol.identity import BlobId
from protocol.run.manifest import Manifest
from tests.node.learners.learners import batches_of, device_learner, stage_learner, step
from tests.node.pipeline.records import peer_id
from tests.node.runs import Run

CPU = torch.device("cpu")


def learner_on(
    device: torch.device, run: Run, *, precision: str = "fp32", saves_memory: bool = False
) -> FullModelLearner:
    has_adapters = run[0].manifest.inner.lora_rank > 0
    return learner_with(recipe_for(device, precision, saves_memory=saves_memory, has_adapters=has_adapters), run)


def learner_with(recipe: Recipe, run: Run) -> FullModelLearner:
    signed, store = run
    manifest = signed.manifest
    heldout = decode_tokens(store.read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)
    return device_learner(manifest, heldout=heldout, store=store, recipe=recipe)


def stage_learner_on(
    device: torch.device, manifest: Manifest, *, stage: int, precision: str = "fp32", saves_memory: bool = False
) -> StageLearner:
    return stage_learner(manifest, stage=stage, recipe=recipe_for(device, precision, saves_memory=saves_memory))


def recipe_for(device: torch.device, precision: str, *, saves_memory: bool, has_adapters: bool = False) -> Recipe:
    """The CPU always computes in fp32, so that it is the reference."""
    chosen = Precision(torch.bfloat16, int8=True) if precision == "int8" else Precision(DTYPES[precision])
    if device == CPU:
        return Recipe()
    is_bf16 = chosen.dtype == torch.bfloat16
    optimizations = MemoryOptimizations(
        quantized_state=True,
        checkpointing=True,
        bf16_weights=is_bf16 and not has_adapters,
    )
    return Recipe(
        device=device, precision=chosen, optimizations=optimizations if saves_memory else MemoryOptimizations()
    )


def loss_of(learner: FullModelLearner) -> float:
    loss = learner.evaluate()
    assert loss is not None
    return loss


def train(learner: FullModelLearner, run: Run, *, seed: int = 0) -> None:
    batches = batches_of(run[0].manifest, run[1], seed=seed)
    for _ in range(4):
        step(learner, batches)


def train_a_round_together(learners: list[FullModelLearner], run: Run, *, round: int) -> None:
    for learner in learners:
        train(learner, run, seed=round)
    updates = [learner.state.end_round(round) for learner in learners]
    payloads = [memoryview(bytearray(update.payload)) for update in updates]
    for learner, own, payload in zip(learners, updates, reversed(payloads), strict=True):
        learner.state.apply(own, [RemoteUpdate(peer=peer_id(1), round=own.round, tokens=own.tokens, payload=payload)])
