"""The tiny runs of the stories, and a measurement of their loss that uses no node."""

import inspect
import json
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from bootstrap.creation.custom_run import make_custom_run
from bootstrap.creation.new_run import make_run
from bootstrap.creation.run_request import RunRequest
from model.data.batches import heldout_batches
from model.data.shards import decode_tokens
from model.data.tokenizer import Tokenizer
from model.formats.huggingface_export import model_settings
from model.formats.weights import encode_weights
from model.training.initial_model import initial_model, mapped_model
from protocol.blobs.store import BlobStore
from protocol.identity import BlobId
from protocol.run.signed_manifest import SignedManifest
from tests.faults.script import NUM_VALUES, script_loss
from tests.faults.story import RunKind, StoryRun
from tests.node.runs import TINY, Run, changed, in_slices, tiny_run
from tests.protocol.samples import ORGANISER

ROUND_S = 6.0
STEP_TOKENS = 64
LEARNING_RATE = 0.002
"""So low that the loss still falls at the end of a run. Lost training then shows in the loss."""


def base_runs(folder: Path) -> dict[RunKind, Run]:
    """One run of each kind, from which `run_of` makes those of the stories."""
    pretraining = tiny_run(folder, inner__lr=LEARNING_RATE)
    stages = changed(
        pretraining,
        model__num_layers=3,
        pipeline__stages=3,
        pipeline__skip_ratio=0.0,
        pipeline__microbatches=1,
        pipeline__microbatch_sequences=4,
    )
    return {
        "pretraining": pretraining,
        "adapters": _adapter_run(folder, pretraining),
        "stages": stages,
        "scripts": script_run(folder),
        "sites": changed(pretraining, data__kind="local", data__index=None, data__train_tokens=0),
    }


def run_of(requested: StoryRun, bases: Mapping[RunKind, Run]) -> Run:
    """The run of a story."""
    run = changed(
        bases[requested.kind],
        sync__planned_round_s=ROUND_S,
        sync__snapshot_interval_s=requested.snapshot_rounds * ROUND_S,
        sync__min_round_s=ROUND_S / 2,
        sync__total_s=requested.length if requested.unit == "seconds" else 0,
        sync__total_tokens=requested.length * STEP_TOKENS if requested.unit == "steps" else 0,
        sync__total_epochs=requested.length if requested.unit == "epochs" else 0,
        sync__min_peers=requested.min_peers,
        sync__max_tokens=requested.max_steps * STEP_TOKENS,
        sync__outer_optimizer=requested.outer_optimizer,
        sync__outer=requested.outer,
        sync__codec=requested.codec,
        sync__pace_adapts=requested.pace_adapts,
    )
    if requested.kind == "stages":
        run = changed(run, model__num_layers=requested.num_stages, pipeline__stages=requested.num_stages)
    return in_slices(run, requested.num_slices) if requested.num_slices > 1 else run


@torch.no_grad()
def true_loss(run: Run, weights: Mapping[str, Tensor]) -> float:
    """The held-out loss of a full model."""
    manifest, store = run[0].manifest, run[1]
    if manifest.kind == "custom":
        return script_loss(weights["vector"])
    model = mapped_model(manifest, store, weights)
    tokens = decode_tokens(store.read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)
    (batch,) = heldout_batches(tokens, sequence_tokens=manifest.inner.sequence_tokens, num_sequences=len(tokens))
    return float(model.loss(batch))


def _adapter_run(folder: Path, source: Run) -> Run:
    """The base model has had a few steps. With a random embedding, the adapters could hardly change the loss."""
    manifest, store = source[0].manifest, source[1]
    model = initial_model(manifest, None, store)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    tokenizer = Tokenizer.of_run(store.read(manifest.tokenizer_blob), manifest.tokenizer)
    for batch in torch.tensor(tokenizer.encode(inspect.getsource(shlex))[: 6 * 16 * 17]).view(6, 16, 17):
        optimizer.zero_grad()
        torch.autograd.backward(model.loss(batch))
        optimizer.step()
    weights = model.state_dict()
    published = folder / "published"
    published.mkdir()
    (published / "model.safetensors").write_bytes(encode_weights(weights))
    (published / "tokenizer.json").write_bytes(store.read(manifest.tokenizer_blob))
    (published / "config.json").write_text(json.dumps(model_settings(manifest.model) | {"eos_token_id": 0}))
    settings: dict[str, Any] = {name: value for name, value in TINY.items() if not name.startswith("model.")}
    request = RunRequest(
        name="adapters",
        organiser=ORGANISER.peer_id,
        model=str(published),
        data=[str(folder / "corpus")],
        heldout_tokens=160,
        overrides=settings | {"inner.lora_rank": 4, "inner.lr": 0.02},
    )
    blobs = BlobStore(folder / "adapter-blobs")
    return SignedManifest.sign(make_run(request, blobs), ORGANISER), blobs


def script_run(folder: Path) -> Run:
    """A run for `ToyScript`."""
    path = folder / "vector.safetensors"
    path.write_bytes(encode_weights({"vector": torch.zeros(NUM_VALUES)}))
    settings = {name: value for name, value in TINY.items() if name.startswith("sync.")}
    request = RunRequest(name="scripts", organiser=ORGANISER.peer_id, model="", data=[], overrides=settings)
    store = BlobStore(folder / "script-blobs")
    return SignedManifest.sign(make_custom_run(request, path, store, unit="samples", has_loss=True), ORGANISER), store
