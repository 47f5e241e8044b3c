"""Measures the DPO loss (model/training/dpo.py) of a mapped model, which needs the run's initial model as its reference."""

import functools
import hashlib
import math
import time
from collections.abc import Sequence
from dataclasses import replace

from torch import Tensor

from model.architectures.language_model import LanguageModel
from model.evaluate import LossSum
from model.training.dpo import log_ratios, pair_loss
from model.training.initial_model import mapped_initial_model
from node.computing.device_choice import Inference
from protocol.blobs.store import BlobStore


def pair_losses(
    inference: Inference, store: BlobStore, batches: Sequence[Tensor], *, limit_s: float = math.inf
) -> list[LossSum]:
    """The loss on the first batch [B, T + 1] of pairs, and on each further one that begins within `limit_s`."""
    manifest = inference.manifest
    own = _ratios(inference, batches, limit_s)
    known = _reference_ratios(manifest.run_id)
    keys = [hashlib.sha256(batch.numpy().tobytes()).digest() for batch in batches[: len(own)]]
    if missing := {key: batch for key, batch in zip(keys, batches, strict=False) if key not in known}:
        reference = replace(inference, model=mapped_initial_model(manifest, store))
        known.update(zip(missing, _ratios(reference, [*missing.values()], math.inf), strict=True))
    return [pair_loss(ratios, known[key], beta=manifest.dpo_beta) for ratios, key in zip(own, keys, strict=True)]


@functools.lru_cache(maxsize=1)
def _reference_ratios(run_id: str) -> dict[bytes, Tensor]:
    """The reference's ratios for a run's batches, by their hashes. A node measures many checkpoints on the same batches."""
    return {}


def _ratios(inference: Inference, batches: Sequence[Tensor], limit_s: float) -> list[Tensor]:
    def measure(model: LanguageModel) -> list[Tensor]:
        deadline_s = time.monotonic() + limit_s
        in_time = (batch for number, batch in enumerate(batches) if number == 0 or time.monotonic() < deadline_s)
        return [log_ratios(model, batch).cpu() for batch in in_time]

    return inference.run(measure, num_tokens=max(batch.numel() for batch in batches))
