"""Home folders with the files of an earlier session."""

import shutil
from pathlib import Path

from model.formats.checkpoint import save_checkpoint
from node.machine.home import Home, keep_manifest
from node.training.trainer import Trainer
from tests.node.runs import Run


def left_home(folder: Path, run: Run, trainer: Trainer, *, num_checkpoints: int = 2) -> Home:
    """A home with the run's manifest and blobs, and with checkpoints of the rounds from 1 to `num_checkpoints`."""
    signed, store = run
    home = Home.at(folder)
    shutil.copytree(store.root, home.blobs, dirs_exist_ok=True)
    keep_manifest(home.run(signed.manifest.run_id), signed)
    for round in range(1, num_checkpoints + 1):
        trainer.round = round
        trainer.replica.base.add_(0.001)
        tensors, meta = trainer.checkpoint(None)
        save_checkpoint(home.run(signed.manifest.run_id) / "checkpoints", tensors, meta, generation=round)
    return home


def newest_checkpoint(home: Home) -> Path:
    """The file of the newest checkpoint in a home with one run."""
    (folder,) = home.runs()
    return max((folder / "checkpoints").iterdir())
