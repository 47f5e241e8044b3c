"""Creates the run of a row, and measures the loss of its models."""

import json
import os
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from averaging.config import DEFAULT_CONFIG
from bootstrap.creation.defaults import with_pace
from bootstrap.creation.new_run import RunRequest, make_run, planned_run
from model.data.reading.sources import iter_stdlib
from model.data.shards import decode_tokens
from model.formats.huggingface_export import built_files, export_huggingface
from model.formats.merged_weights import MergedWeight
from model.training.recipe import Recipe
from node.learners.full_model_learner import FullModelLearner
from protocol.blobs.store import BlobStore
from protocol.identity import BlobId
from protocol.run.manifest import MIN_ROUND_S
from protocol.run.signed_manifest import SignedManifest
from protocol.run.sizes import exchange_plan, num_trained_per_peer
from tests.benchmarks.speedup_runs.rows import Row
from tests.node.learners.learners import device_learner
from tests.protocol.samples import ORGANISER

HELDOUT_TOKENS = 65_537
PEERS_HELDOUT_TOKENS = 2049
"""Peers check snapshots on this part of the held-out set. On all of it, they would spend more time than on training."""
DOCUMENT_CHARS = 1000
"""`init` holds out whole documents. With whole source files, the loss would depend on a few files and vary with the seed."""
ROUND_S = 12.0
"""Instead of a minute, with uplinks that are five times as fast. The results are the same, but there are fewer heartbeats."""
HOME_MODEL = "300m"
_PACE = replace(DEFAULT_CONFIG.pace, shortest_s=max(DEFAULT_CONFIG.pace.shortest_s * ROUND_S / 60.0, MIN_ROUND_S))


def _documents(text: str) -> Iterator[str]:
    if text == "python":
        return iter_stdlib()
    headers = sorted(Path(torch.__path__[0], "include", "torch").rglob("*.h"))
    return (path.read_text(errors="replace") for path in headers)


def short_documents(text: str) -> Iterator[str]:
    """Python's standard library if `text` is "python", or else torch's C++ headers, in chunks of DOCUMENT_CHARS."""
    return (each[at : at + DOCUMENT_CHARS] for each in _documents(text) for at in range(0, len(each), DOCUMENT_CHARS))


def _write_text(folder: Path, text: str) -> Path:
    """Write the text of a row into `folder`, cut into short documents."""
    folder.mkdir()
    chunks = short_documents(text)
    (folder / "text.jsonl").write_text("".join(json.dumps({"text": chunk}) + "\n" for chunk in chunks))
    return folder


def _at_home(model: str, row: Row) -> dict[str, Any]:
    """The settings with the uplink on which a slice of this model takes the same fraction of a round as one of HOME_MODEL."""
    overrides = {**row.shape, **row.settings}
    home, own = planned_run(HOME_MODEL), planned_run(model, overrides=overrides)
    scale = (
        num_trained_per_peer(own)
        / (row.home_weights or num_trained_per_peer(home))
        * home.sync.planned_round_s
        / ROUND_S
    )
    overrides |= {"sync.planned_round_s": ROUND_S, "sync.uplink_mbit": scale * home.sync.uplink_mbit}
    if row.counts_tokens:
        return overrides | {"sync.total_tokens": int(row.periods * sum(row.speeds)) * own.inner.sequence_tokens}
    return overrides | {
        "sync.total_s": round(row.periods * exchange_plan(planned_run(model, overrides=overrides)).planned_period_s)
    }


class Setup:
    """The signed manifest and the data of a row, made as by `llm-node init`. The data is stored in `folder`.

    Args:
        pretrained: the folder of the model that a row fine-tunes.
    """

    def __init__(self, row: Row, folder: Path, *, pretrained: Path | None = None) -> None:
        self.row, self.folder, self.store = row, folder, BlobStore(folder / "blobs")
        model = str(pretrained) if row.is_fine_tuning else "1m"
        request = RunRequest(
            name="speedup",
            organiser=ORGANISER.peer_id,
            model=model,
            data=[str(_write_text(folder / "text", row.text))],
            heldout_tokens=HELDOUT_TOKENS,
            seed=row.seed,
            overrides=_at_home(model, row),
        )
        made = make_run(request, self.store)
        if row.finds_pace:  # the settings above only scale the time
            made = with_pace(made, fixed=(), config=_PACE)
        heldout = decode_tokens(self.store.read(BlobId(made.data.heldout)), made.model.vocab_size)
        self._heldout, short = heldout, heldout[:PEERS_HELDOUT_TOKENS]
        data = made.data.model_copy(update={"heldout": self.store.put(short.tobytes()), "heldout_tokens": len(short)})
        self.manifest = made.model_copy(update={"data": data})
        self.signed = SignedManifest.sign(self.manifest, ORGANISER)
        self._judge = self.new_learner()

    def store_of(self, number: int) -> BlobStore:
        """The blob store of a peer. It already contains the run's data."""
        path = self.folder / f"blobs-{number}"
        if not path.exists():
            shutil.copytree(self.store.root, path, copy_function=os.link)
        return BlobStore(path)

    def new_learner(self) -> FullModelLearner:
        """A trainer of the full model with its initial weights."""
        return device_learner(self.manifest, heldout=self._heldout, store=self.store, recipe=Recipe(micro_batch_size=8))

    def loss(self, weights: Mapping[str, Tensor]) -> float:
        """The held-out loss of the full model with these weights, in nats per token."""
        return self._judge.evaluate(weights)

    def export(self, weights: Mapping[str, Tensor], folder: Path) -> None:
        """Write a model with these weights, which other rows can fine-tune."""
        tokenizer = self.store.read(self.manifest.tokenizer_blob)
        files = built_files(self.manifest.model, tokenizer=tokenizer, end_of_text=self.manifest.tokenizer.end_of_text)
        export_huggingface(folder, weights={name: MergedWeight(each) for name, each in weights.items()}, files=files)


@dataclass(frozen=True, kw_only=True)
class Result:
    """The result of one training run.

    Args:
        loss: held-out loss of the final model, in nats per token.
        tokens: that all peers have trained.
        bytes_per_peer: all that a peer has sent on average, including snapshots.
        pace: ROUND_S divided by the mean length of a round.
        periods: how long the run has lasted.
        exchanges: number of exchanges by outcome.
    """

    loss: float
    tokens: int
    bytes_per_peer: float
    exchanges: dict[str, int]
    pace: float = 1.0
    periods: float = 0.0
