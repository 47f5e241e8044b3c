"""A tiny run that all tests of the node share, because creating one takes seconds."""

import hashlib
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

from model.data.shards import Tokens, decode_tokens
from node.learners.full_model_learner import FullModelLearner
from protocol.blobs.store import BlobStore
from protocol.identity import BlobId, RunId
from protocol.run.manifest import Manifest
from tests.node.learners.learners import device_learner
from tests.node.runs import Run, tiny_run


@pytest.fixture(scope="package", autouse=True)
def _run_ids_that_stay_the_same() -> Iterator[None]:
    """The id of a run determines all random draws. It is a hash of the manifest, so each new setting would change them. In
    these tests, it depends only on settings that differ from their defaults."""

    def run_id(manifest: Manifest) -> RunId:
        settings = manifest.model_dump_json(exclude_defaults=True, exclude={"data", "tokenizer", "initial_state"})
        return RunId(hashlib.sha256(settings.encode()).hexdigest())

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Manifest, "run_id", property(run_id))
        yield


@pytest.fixture(scope="session")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """A signed manifest, and a store with the run's blobs. Tests must not change them."""
    return tiny_run(tmp_path_factory.mktemp("run"))


@pytest.fixture(scope="session")
def heldout(run: Run) -> Tokens:
    """The run's held-out tokens [T]."""
    signed, store = run
    data = store.read(BlobId(signed.manifest.data.heldout))
    return np.array(decode_tokens(data, signed.manifest.model.vocab_size))


@pytest.fixture
def store(tmp_path: Path) -> BlobStore:
    """An empty store."""
    return BlobStore(tmp_path / "blobs")


@pytest.fixture
def learner(run: Run, heldout: Tokens) -> FullModelLearner:
    """A trainer in the run's initial state."""
    return device_learner(run[0].manifest, heldout=heldout)
