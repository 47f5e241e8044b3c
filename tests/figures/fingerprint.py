"""A short deterministic training run, whose loss shows whether a change of the code has changed learning.

Two real peers train the `1m` preset with its defaults, in virtual time. So the loss depends on the tokenizer, the
model, both optimizers, the schedule and the codec. It does not depend on adapters, pipelines or speed.
"""

import json
import random
import tempfile
from pathlib import Path
from unittest import mock

import torch

from bootstrap.creation.new_run import RunRequest, make_run
from bootstrap.creation.run_length import RunLength
from protocol.blobs.store import BlobStore
from protocol.run.manifest import Manifest
from protocol.run.signed_manifest import SignedManifest
from tests.model.shapes import spelled
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER

TOKENS = 8000


def measure_loss() -> float:
    """The held-out loss of the final model, in nats per token."""
    torch.set_num_threads(1)
    # The run's ID seeds random choices, and would change with each new field of the manifest.
    with tempfile.TemporaryDirectory() as path, mock.patch.object(Manifest, "run_id", "0" * 64):
        folder = Path(path)
        request = RunRequest(
            name="fingerprint",
            organiser=ORGANISER.peer_id,
            model="1m",
            data=[str(_write_text(folder / "text.jsonl"))],
            heldout_tokens=512,
            length=RunLength(tokens=TOKENS),
        )
        store = BlobStore(folder / "blobs")
        swarm = VirtualSwarm((SignedManifest.sign(make_run(request, store), ORGANISER), store), folder)
        swarm.train("first", "second", step_s=1.0)
    summary = swarm.summaries["first"]
    assert summary.exchanges_ok, "the peers have not averaged"
    assert summary.heldout_loss_end is not None
    return summary.heldout_loss_end


def _write_text(path: Path) -> Path:
    """Invented words, of which each depends on the one before. Installed texts would differ between machines."""
    generator = random.Random(0)
    with path.open("w") as file:
        for _ in range(400):
            numbers = [0]
            for _ in range(100):
                numbers.append((7 * numbers[-1] + int(generator.expovariate(0.5))) % 500)
            print(json.dumps({"text": " ".join(map(spelled, numbers))}), file=file)
    return path
