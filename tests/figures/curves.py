"""Short deterministic training runs, whose loss curves show whether a change of the code has changed learning.

Real peers train a tiny model in virtual time. The sum of their learning rates is stored with the losses, because in so
short a run, a limit on the rate hardly changes the loss.
"""

import asyncio
import functools
import json
import os
import platform
import random
import statistics
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass, field
from multiprocessing import get_context
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch

from bootstrap.creation.new_run import make_run
from bootstrap.creation.run_length import RunLength
from bootstrap.creation.run_request import RunRequest
from kernels import float_matmul
from model.data.tokenizer import Tokenizer
from model.formats.huggingface_export import model_settings
from model.formats.weights import encode_weights
from model.training.initial_model import initial_model
from protocol.blobs.store import BlobStore
from protocol.run.manifest import Manifest
from protocol.run.signed_manifest import SignedManifest
from protocol.run.sync_methods import OUTER_METHODS
from protocol.simulated.virtual_time import run_virtual
from tests import repeatable
from tests.faults.playing import WORKER_ENVIRONMENT
from tests.faults.shortcuts import save_cpu_time
from tests.figures.pages import LossCurve
from tests.model.shapes import spelled
from tests.model.training.rates import recording_rates
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER

NUM_PARTS = 4
SEQUENCE_TOKENS = 16
MAX_VIRTUAL_S = 1800.0
_MODEL = {
    "model.vocab_size": 320,
    "model.hidden_size": 32,
    "model.intermediate_size": 64,
    "model.num_layers": 1,
    "model.num_heads": 2,
    "model.num_kv_heads": 1,
}
_EIGHT_PEERS = (0.6, 1.0, 1.0, 1.0, 1.0, 1.0, 1.0, 2.0)
"""The fast peer reaches MAX_DRIFT_STEPS, and the others MAX_SWARM_FACTOR. With less equal speeds, the swarm's effective
size would be too small for that."""
_SAME_ROUNDING_ON_X86 = {
    "MKL_CBWR": "COMPATIBLE",
    "ATEN_CPU_CAPABILITY": "default",
    "NPY_ENABLE_CPU_FEATURES": "X86_V2",
    "OPENBLAS_CORETYPE": "Nehalem",
}
"""The libraries otherwise choose their code by the CPU's maker and instructions. Training amplifies the different rounding
to 0.03 in loss, which is as much as a real change of learning."""


@dataclass(frozen=True, kw_only=True)
class CurveRun:
    """The run of one curve.

    Args:
        steps_s: for each peer, the time of a step.
        settings: as for `--set`. All others have their defaults.
        lr_factor: multiplies the learning rate. The defaults for fine-tuning suit far larger models.
        num_choices: the number of words that can follow a word of the text. With 1, the loss falls to almost 0.
    """

    tokens: int
    steps_s: tuple[float, ...] = (0.25,)
    settings: Mapping[str, Any] = field(default_factory=dict)
    is_fine_tuning: bool = False
    lr_factor: float = 1.0
    num_choices: int = 3


_FIXED_BATCH = {"inner.step_sequences": 4}
_ADAPTERS = {"inner.lora_rank": 4}
_STAGES = {"model.num_layers": 2, "pipeline.stages": 2, "pipeline.microbatches": 2, "pipeline.microbatch_sequences": 2}
RUNS = {
    "alone": CurveRun(tokens=20_000, settings=_FIXED_BATCH),
    "large_batches": CurveRun(tokens=160_000, settings={"inner.step_sequences": 1, "inner.steps_grow": True}),
    "memorized": CurveRun(tokens=20_000, is_fine_tuning=True, lr_factor=400.0, num_choices=1),
    "adapters_alone": CurveRun(tokens=4000, settings=_ADAPTERS | _FIXED_BATCH, is_fine_tuning=True, lr_factor=2.5),
    **{
        name: CurveRun(tokens=40_000, steps_s=_EIGHT_PEERS, settings={"sync.outer_optimizer": name})
        for name in OUTER_METHODS
    },
    "adapters": CurveRun(tokens=16_000, steps_s=_EIGHT_PEERS, settings=_ADAPTERS, is_fine_tuning=True, lr_factor=7.5),
    "stages": CurveRun(tokens=4000, steps_s=(0.2,) * 8, settings=_STAGES | {"sync.planned_round_s": 6.0}),
}


def measure_curves(names: Sequence[str]) -> dict[str, LossCurve]:
    """Train these RUNS. That needs a new process, in which sets of strings have a fixed order."""
    rounding = _SAME_ROUNDING_ON_X86 if platform.machine() == "x86_64" else {}
    with (
        mock.patch.dict(os.environ, WORKER_ENVIRONMENT | rounding | {"CUDA_VISIBLE_DEVICES": ""}),
        ProcessPoolExecutor(1, mp_context=get_context("spawn"), initializer=_prepare_process) as pool,
    ):
        return dict(zip(names, pool.map(_measure, [RUNS[name] for name in names]), strict=True))


def _prepare_process() -> None:
    torch.set_num_threads(1)
    repeatable.install()
    save_cpu_time()
    mock.patch.object(float_matmul, "_is_onednn_faster", return_value=False).start()  # it rounds differently from MKL
    mock.patch.object(torch.Tensor, "sqrt", _exact_sqrt).start()
    # The run's ID seeds random choices, and would change with each new field of the manifest.
    mock.patch.object(Manifest, "run_id", "0" * 64).start()


@np.errstate(invalid="ignore")  # like torch, it gives NaN for a negative number without a warning
def _exact_sqrt(values: torch.Tensor) -> torch.Tensor:
    """MKL starts from an instruction that only estimates the root, and CPUs differ in that estimate."""
    return torch.as_tensor(np.sqrt(values.double().numpy()), dtype=values.dtype)


def _measure(run: CurveRun) -> LossCurve:
    repeatable.reseed("curves")
    with tempfile.TemporaryDirectory(prefix="curves-") as path:
        swarm = VirtualSwarm(_create(run, Path(path)), Path(path))
        with recording_rates() as rates:
            run_virtual(_train(swarm, run.steps_s))
    summaries = swarm.summaries.values()
    assert len(summaries) == 1 or all(summary.exchanges_ok for summary in summaries), "a peer has not averaged"
    final = statistics.fmean(summary.heldout_loss_end for summary in summaries if summary.heldout_loss_end is not None)
    return {"losses": [round(loss, 4) for loss in (*_training_losses(swarm), final)], "lr_sum": round(sum(rates), 6)}


async def _train(swarm: VirtualSwarm, steps_s: Sequence[float]) -> None:
    """The bootstrap node runs too, because it chooses the pace."""
    stages = swarm.signed.manifest.stages
    async with asyncio.timeout(MAX_VIRTUAL_S), swarm.organiser(), asyncio.TaskGroup() as tasks:
        for number, step_s in enumerate(steps_s):
            name = f"peer-{number}"
            if stages:
                swarm.assign_stages(**{name: stages[number % len(stages)]})
            swarm.start(tasks, name, step_s=step_s, call_s=0.002)


def _training_losses(swarm: VirtualSwarm) -> list[float]:
    """The mean training loss of all peers in each part of the run."""
    steps = [step for name in swarm.peers for step in swarm.events(name, "step") if step["loss"] is not None]
    losses = [step["loss"] for step in sorted(steps, key=lambda step: step["round"])]
    return [float(part.mean()) for part in np.array_split(losses, NUM_PARTS)]


def _create(run: CurveRun, folder: Path) -> Run:
    text = folder / "text.jsonl"
    text.write_text("".join(json.dumps({"text": document}) + "\n" for document in _documents(run.num_choices)))
    common = {"inner.sequence_tokens": SEQUENCE_TOKENS, "sync.min_peers": len(run.steps_s)}
    request = RunRequest(
        name="curves",
        organiser=ORGANISER.peer_id,
        model=str(_pretrain(folder / "base")) if run.is_fine_tuning else "1m",
        data=[str(text)],
        heldout_tokens=512,
        length=RunLength(tokens=run.tokens),
        overrides={**({} if run.is_fine_tuning else _MODEL), **common, **run.settings},
    )
    store = BlobStore(folder / "blobs")
    manifest = make_run(request, store)
    inner = manifest.inner.model_copy(update={"lr": run.lr_factor * manifest.inner.lr})
    return SignedManifest.sign(manifest.model_copy(update={"inner": inner}), ORGANISER), store


def _pretrain(folder: Path) -> Path:
    """Write a base model that has taken a few steps. With a random embedding, adapters could hardly change the loss."""
    folder.mkdir()
    signed, store = _create(RUNS["alone"], folder)
    manifest = signed.manifest
    tokenizer = store.read(manifest.tokenizer_blob)
    tokens = torch.tensor(Tokenizer(tokenizer).encode(" ".join(_documents(RUNS["alone"].num_choices)[:40])))
    model = initial_model(manifest, None, store)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    for batch in tokens.unfold(0, SEQUENCE_TOKENS, SEQUENCE_TOKENS).chunk(20):
        optimizer.zero_grad()
        torch.autograd.backward(model.loss(batch))
        optimizer.step()
    (folder / "model.safetensors").write_bytes(encode_weights(model.state_dict()))
    (folder / "tokenizer.json").write_bytes(tokenizer)
    (folder / "config.json").write_text(json.dumps(model_settings(manifest.model) | {"eos_token_id": 0}))
    return folder


@functools.cache
def _documents(num_choices: int) -> list[str]:
    """Invented words, of which each depends on the one before. Installed texts would differ between machines."""
    generator = random.Random(0)
    num_words = 20 * num_choices**2
    documents = []
    for length in range(100, 400):
        numbers = [length % num_words]
        for _ in range(length):
            numbers.append((7 * numbers[-1] + int(num_choices * generator.random())) % num_words)
        documents.append(" ".join(map(spelled, numbers)))
    return documents
