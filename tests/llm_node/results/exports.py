"""Homes with a run that is ready for an export."""

import contextlib
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch.nn import functional as F

from bootstrap.creation.new_run import make_run
from llm_node.results.chat import Chat
from llm_node.results.export_check import ExportCheck, export_and_check
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import TrainedModel, load_trained
from model.formats.checkpoint import save_checkpoint
from model.training.flat_parameters import FlatParameters
from model.training.initial_model import initial_model
from node.storage.home import Home, blobs_of, keep_manifest
from protocol.blobs.store import BlobStore
from protocol.run.manifest import Manifest
from protocol.run.signed_manifest import SignedManifest
from tests.bootstrap.creation.requests import request
from tests.node.runs import write_corpus
from tests.protocol.samples import ORGANISER


def started(folder: Path, *, model: str, rank: int | None = 0, noise: float = 0.0, **changes: Any) -> TrainedModel:
    """Create a run in `folder`/home, and load a checkpoint with its initial weights plus noise."""
    home = Home.at(folder / "home")
    store = BlobStore(home.prepared)
    overrides = (
        {"inner.sequence_tokens": 32}
        | ({} if rank is None else {"inner.lora_rank": rank})
        | changes.pop("settings", {})
    )
    run_request = request(write_corpus(folder / "corpus"), model=model, overrides=overrides, **changes)
    manifest = make_run(run_request, store, private=home.organiser_folder(), home=home)
    shutil.copytree(store.root, home.run(manifest.run_id) / "blobs", dirs_exist_ok=True)
    keep_manifest(home.run(manifest.run_id), SignedManifest.sign(manifest, ORGANISER))
    return started_in(home, manifest, noise=noise)


def started_in(home: Home, manifest: Manifest, *, noise: float = 0.0) -> TrainedModel:
    """Like `started`, for a run that is in the home."""
    weights = FlatParameters(initial_model(manifest, None, blobs_of(home.run(manifest.run_id)))).theta
    weights = weights + noise * torch.randn(weights.shape, generator=torch.Generator().manual_seed(0))
    meta = {"round": 1, "tokens": 0, "losses": {}, "num_rollbacks": 0, "ledger": "{}", "end": "{}"}
    save_checkpoint(home.run(manifest.run_id) / "checkpoints", {"ema": weights}, meta, generation=1)
    return load_trained(home, None)


def checked(trained: TrainedModel, folder: Path, **options: Any) -> ExportCheck:
    """Export the model with these `ExportOptions`, and measure it."""
    lines: list[str] = []
    _, check = export_and_check(trained, folder, ExportOptions(**options), say=lines.append)
    assert check, lines
    return check


@torch.no_grad()
def loss_with_code_of_card(folder: Path, check: ExportCheck) -> float:
    variables: dict[str, Any] = {"print": str}
    with contextlib.chdir(folder):
        exec(Path("README.md").read_text().partition("```python")[2].partition("```")[0], variables)
    tokens = torch.cat([*check.batches])
    logits = variables["model"](input_ids=tokens[:, :-1]).logits.float()
    return float(F.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten()))


def answer_of(chat: Chat, question: str) -> str:
    return "".join(chunk.answer for chunk in chat.ask(question))


def with_template(trained: TrainedModel, template: str) -> TrainedModel:
    """A copy of the model, in a run whose manifest has this chat template."""
    tokenizer = trained.manifest.tokenizer.model_copy(update={"chat_template": template})
    return replace(trained, manifest=trained.manifest.model_copy(update={"tokenizer": tokenizer}))
