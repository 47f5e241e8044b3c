"""In a run that trains the full model in stages, no command holds the whole model in memory."""

import json
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pytest

from bootstrap.checkpoints.model_check import full_model_loss
from bootstrap.checkpoints.sampler import write_samples
from bootstrap.creation.new_run import make_run
from llm_node.cli.whole_run.run_result import result_lines
from llm_node.results.trained_model import load_trained
from model.formats.weights import encode_chunks
from model.training.initial_model import initial_model
from node.computing.compute import release_freed_memory
from node.computing.device_choice import InferenceDevice
from node.storage.home import Home, blobs_of, keep_manifest
from protocol.blobs.store import BlobStore
from protocol.run.records import SnapshotRef
from protocol.run.signed_manifest import SignedManifest
from tests.bootstrap.creation.requests import request
from tests.llm_node.cli.runner import done
from tests.llm_node.results.exports import checked
from tests.node.pipeline.stage_backups import approve
from tests.node.runs import write_corpus
from tests.own_memory import watching_memory
from tests.protocol.samples import ORGANISER

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]

MAX_BYTES = 130 * 10**6
"""Less than the model in 16 bits."""


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    """pytest would keep more than a gigabyte of files."""
    with TemporaryDirectory(dir=tmp_path) as name:
        yield Path(name)


def in_little_memory[T](work: Callable[[], T]) -> T:
    release_freed_memory()
    with watching_memory() as samples:
        result = work()
    assert max(samples) < MAX_BYTES
    return result


def use_run(folder: Path, *, model: str) -> None:
    """Create a run, approve its initial weights, and use them. The export is `folder`/export."""
    home = Home.at(folder / "home")
    settings = {"pipeline.stages": 6, "inner.sequence_tokens": 16}
    run_request = request(write_corpus(folder / "corpus"), model=model, heldout_tokens=17, overrides=settings)
    manifest = in_little_memory(lambda: make_run(run_request, BlobStore(home.prepared)))
    assert 2 * manifest.num_parameters > MAX_BYTES
    run_folder = home.run(manifest.run_id)
    keep_manifest(run_folder, SignedManifest.sign(manifest, ORGANISER))
    home.prepared.rename(run_folder / "blobs")
    store = blobs_of(run_folder)

    def snapshot(stage: int) -> SnapshotRef:
        built = in_little_memory(lambda: initial_model(manifest, stage, store))
        return SnapshotRef(round=1, root=store.put_chunks(encode_chunks(built.state_dict())))

    def command(*arguments: object) -> str:
        return in_little_memory(lambda: done(*arguments, f"--home={home.root}"))

    parts = [*map(snapshot, manifest.stages)]
    assert in_little_memory(
        lambda: full_model_loss(manifest, store, parts, np.arange(17, dtype="<i2"), InferenceDevice("cpu"))
    )
    assert in_little_memory(lambda: write_samples(manifest, store, parts, prompt_s=0.0, device=InferenceDevice("cpu")))
    approve(run_folder, parts)
    loss = json.loads(command("evaluate", "--json", "--device=cpu"))["heldout"]["loss"]
    assert loss["start"] == pytest.approx(loss["trained"], abs=1e-4)
    command("generate", "--max-tokens=2", "--skip-stages=5", "--device=cpu")
    assert "loss of the export" in command("export", folder / "gguf", "--format=gguf", "--dtype=bfloat16")
    check = in_little_memory(lambda: checked(load_trained(home, None), folder / "export", dtype="bfloat16"))
    assert " before, " in in_little_memory(lambda: "".join(result_lines(check, run_folder)))


def test_no_command_holds_the_whole_model(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("llm_node.results.final_answers.TRAINED_S", 0.0)
    use_run(folder / "from-scratch", model="100m")
    use_run(folder / "published", model=str(folder / "from-scratch" / "export"))
