"""Home folders with the files of an earlier session."""

import json
import shutil
from pathlib import Path

from model.formats.checkpoint import save_checkpoint
from node.events import EventLog
from node.join import _remember_run
from node.learners.full_model_learner import FullModelLearner
from node.peer.old_runs import remove_old_runs
from node.storage.home import Home, blobs_of, keep_manifest
from protocol.identity import Identity, RunId
from protocol.run.signed_manifest import SignedManifest
from tests.node.runs import Run
from tests.protocol.samples import identity, manifest


def left_home(folder: Path, run: Run, learner: FullModelLearner, *, num_checkpoints: int = 2) -> Home:
    """A home with the run's manifest and blobs, and with checkpoints of the rounds from 1 to `num_checkpoints`."""
    signed, store = run
    home = Home.at(folder)
    shutil.copytree(store.root, home.run(signed.manifest.run_id) / "blobs", dirs_exist_ok=True)
    keep_manifest(home.run(signed.manifest.run_id), signed)
    for round in range(1, num_checkpoints + 1):
        learner.state.round = round
        learner.state.replica.base.add_(0.001)
        learner.flat.theta.copy_(learner.state.replica.base)
        tensors, meta = learner.state.checkpoint()
        meta |= {"ledger": "{}", "end": "{}"}
        save_checkpoint(home.run(signed.manifest.run_id) / "checkpoints", tensors, meta, generation=round)
    return home


def remember(home: Home, signed: SignedManifest, via: tuple[str, ...], *cached: str) -> Path:
    """Leave the files of an earlier session, which joined through `via` and met the peers at `cached`."""
    folder = _remember_run(home, signed, via)
    (folder / "peers.json").write_text(json.dumps(cached))
    return folder


def newest_checkpoint(home: Home) -> Path:
    """The file of the newest checkpoint in a home with one run."""
    (folder,) = home.runs()
    return max((folder / "checkpoints").iterdir())


OWN, STRANGER = identity(1), identity(2)


class History:
    """A home with runs, in the order in which they were added."""

    def __init__(self, root: Path) -> None:
        self.home = Home.at(root)
        self.folders: dict[str, Path] = {}

    def add(self, *names: str, organiser: Identity = STRANGER, has_snapshot: bool = False) -> None:
        for name in names:
            made = manifest(organiser, name=name)
            folder = self.folders[name] = self.home.run(made.run_id)
            keep_manifest(folder, SignedManifest.sign(made, organiser))
            blob = blobs_of(folder).put(bytes(50_000))
            if has_snapshot:
                (folder / "pins.json").write_text(json.dumps({"deletable": [blob]}))
            (folder / "checkpoints").mkdir()

    def clean(self, current: str, events: EventLog | None = None) -> set[str]:
        """Remove the old runs, and return the names of the others."""
        remove_old_runs(
            self.home, current=RunId(self.folders[current].name), own=OWN.peer_id, events=events or EventLog()
        )
        return {name for name, folder in self.folders.items() if folder.exists()}
