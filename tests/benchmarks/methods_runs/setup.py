"""Creates the run of a row, and measures the loss of its models."""

import os
import shutil
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from averaging.config import DEFAULT_CONFIG
from bootstrap.creation.defaults import with_pace
from bootstrap.creation.new_run import make_run, planned_run
from bootstrap.creation.run_length import RunLength, with_automatic_length
from bootstrap.creation.run_request import RunRequest
from model.data.shards import decode_tokens
from model.data.tokenizer import Tokenizer
from model.formats.huggingface_export import built_files, export_huggingface
from model.formats.merged_weights import MergedWeight
from model.hardware.devices import all_devices
from model.training.lr_schedule import planned_decay_fraction, warmup_fraction
from model.training.recipe import Recipe
from node.learners.full_model_learner import FullModelLearner
from protocol.blobs.store import BlobStore
from protocol.identity import BlobId
from protocol.run.manifest import MIN_ROUND_S
from protocol.run.signed_manifest import SignedManifest
from protocol.run.sizes import exchange_plan, num_trained_per_peer
from tests.benchmarks.methods_runs.rows import ADAMW, Row
from tests.benchmarks.methods_runs.texts import KINDS, read_heldout, short_documents, write_public_text, write_text
from tests.node.learners.learners import batches_of, device_learner
from tests.protocol.samples import ORGANISER

HELDOUT_TOKENS = 25_601
PEERS_HELDOUT_TOKENS = 2049
"""Peers check snapshots on this part of the held-out set. On all of it, they would spend more time than on training."""
ROUND_S = 12.0
"""For scale models: instead of a minute, with uplinks that are five times as fast.
The results are the same, but there are fewer heartbeats."""
HOME_MODEL = "300m"
_PACE = replace(
    DEFAULT_CONFIG.pace,
    shortest_s=MIN_ROUND_S,
    assumed_round_trip_s=DEFAULT_CONFIG.pace.assumed_round_trip_s * ROUND_S / 60.0,
)


def _at_home(model: str, row: Row) -> dict[str, Any]:
    """The settings with the uplink on which a slice of this model takes the same fraction of a round as one of HOME_MODEL."""
    overrides = dict(row.settings)
    home, own = planned_run(HOME_MODEL), planned_run(model, overrides=overrides)
    scale = (
        num_trained_per_peer(own)
        / (row.home_weights or num_trained_per_peer(home))
        * home.sync.planned_round_s
        / ROUND_S
    )
    overrides |= {"sync.planned_round_s": ROUND_S, "sync.uplink_mbit": scale * home.sync.uplink_mbit}
    if row.tokens:
        return overrides
    return overrides | {
        "sync.total_s": round(row.periods * exchange_plan(planned_run(model, overrides=overrides)).planned_period_s)
    }


class Setup:
    """The signed manifest and the data of a row, made as by `llm-node init`. The data is stored in `folder`."""

    def __init__(self, row: Row, folder: Path) -> None:
        self.row = row
        self.folder = folder
        self.store = BlobStore(folder / "blobs")
        self.kinds = {kind: write_text(folder / kind, short_documents(kind)) for kind in KINDS if row.local_data}
        made = make_run(self._request(), self.store)
        if row.is_scale_model and row.finds_pace:  # its `planned_round_s` only scales the time
            made = with_pace(made, fixed=(), config=_PACE)
        if row.grows:
            made = with_automatic_length(made)
        self.measure = f"{made.tokenizer_blob[:8]}/{made.data.heldout[:8]}/{made.inner.sequence_tokens}"
        """Losses can be compared only if this is the same."""
        heldout = decode_tokens(self.store.read(BlobId(made.data.heldout)), made.model.vocab_size)
        self._heldout, short = heldout, heldout[:PEERS_HELDOUT_TOKENS]
        data = made.data.model_copy(update={"heldout": self.store.put(short.tobytes()), "heldout_tokens": len(short)})
        self.manifest = made.model_copy(update={"data": data})
        self.signed = SignedManifest.sign(self.manifest, ORGANISER)
        self._judge = self.new_learner()

    def _request(self) -> RunRequest:
        row = self.row
        model = str(_pretrain(self.folder / "base", row.pretraining_steps)) if row.pretraining_steps else row.model
        if row.local_data:
            data = "local"
            heldout = write_public_text(self.folder / "public", self.kinds)
        else:
            text = (
                row.text if isinstance(row.text, Path) else write_text(self.folder / "text", short_documents(row.text))
            )
            data = str(text / "train")
            heldout = text / "heldout"
        return RunRequest(
            name="methods",
            organiser=ORGANISER.peer_id,
            model=model,
            data=[data],
            heldout=str(heldout),
            heldout_tokens=HELDOUT_TOKENS,
            seed=row.seed,
            length=RunLength(tokens=row.tokens or None),
            overrides={"sync.min_peers": 1} | (_at_home(model, row) if row.is_scale_model else dict(row.settings)),
        )

    def store_of(self, number: int) -> BlobStore:
        """The blob store of a peer. It already contains the run's data."""
        path = self.folder / f"blobs-{number}"
        if not path.exists():
            shutil.copytree(self.store.root, path, copy_function=os.link)
        return BlobStore(path)

    def new_learner(self) -> FullModelLearner:
        """A trainer of the full model with its initial weights."""
        recipe = Recipe(device=all_devices(self.row.device)[0], micro_batch_size=8)
        return device_learner(self.manifest, heldout=self._heldout, store=self.store, recipe=recipe)

    def loss(self, weights: Mapping[str, Tensor]) -> float:
        """The held-out loss of the full model with these weights, in nats per token."""
        return round(self._judge.evaluate(weights), 4)

    def losses_by_kind(self, weights: Mapping[str, Tensor]) -> dict[str, float]:
        """The held-out loss on each kind of local data."""
        tokenizer = Tokenizer(self.store.read(self.manifest.tokenizer_blob))
        texts = {kind: np.array(tokenizer.encode(read_heldout(path)), np.uint16) for kind, path in self.kinds.items()}
        losses = self._judge.trainer.heldout_losses(weights, texts=texts)
        return {kind: round(loss.mean, 4) for kind, loss in losses.items()}


def _pretrain(folder: Path, num_steps: int) -> Path:
    """Train and export a model with AdamW, as for most pretrained models. This is deterministic, so all rows get the same one."""
    setup = Setup(ADAMW, folder)
    manifest = setup.manifest
    learner = setup.new_learner()
    windows = batches_of(manifest, setup.store)
    for step in range(num_steps):
        warmup = warmup_fraction(step / num_steps, num_steps=step, warmup_steps=manifest.warmup_steps)
        batch = windows.next(manifest.inner.step_sequences)
        list(learner.train(batch, lr_scale=warmup * planned_decay_fraction(step / num_steps)))
    tokenizer = setup.store.read(manifest.tokenizer_blob)
    files = built_files(manifest.model, tokenizer=tokenizer, end_of_text=manifest.tokenizer.end_of_text)
    weights = {name: MergedWeight(weight) for name, weight in learner.flat.views(learner.flat.theta).items()}
    export_huggingface(folder / "model", weights=weights, files=files)
    return folder / "model"
