"""A tiny run that all tests share, because creating one takes seconds.

The fixtures import torch only when they are used, so that other tests start quickly.
"""

import hashlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from pydantic_core import to_json

from protocol.blobs.store import BlobStore
from protocol.identity import BlobId, RunId
from protocol.run.manifest import Manifest, SyncSpec

if TYPE_CHECKING:
    from model.data.shards import Tokens
    from node.learners.full_model_learner import FullModelLearner
    from node.storage.home import Home
    from tests.node.runs import Run

_FOLDERS_WITH_STABLE_IDS = (
    "attacks",
    "bootstrap",
    "llm_node/cli",
    "llm_node/doctor",
    "llm_node/results",
    "llm_node/status_client",
    "model/training",
    "node",
)
"""Other tests need the real ids, because they share runs with real processes or with stored files."""


def _counted_in_rounds(fields: dict[str, Any], sync: SyncSpec) -> dict[str, Any]:
    """The settings in the terms of `tests.node.runs.with_settings`, from which the tests' random draws are derived."""
    names = {"planned_round_s": "round_s", "total_s": "total_rounds"}
    found = {names.get(name, name): value for name, value in fields.items() if name != "snapshot_interval_s"}
    if sync.total_s:
        found["total_rounds"] = round(sync.total_s / sync.planned_round_s)
    if (snapshot_rounds := round(sync.snapshot_interval_s / sync.planned_round_s)) != 4:
        found["snapshot_rounds"] = snapshot_rounds
    return found


@pytest.fixture(scope="module", autouse=True)
def _run_ids_that_stay_the_same(request: pytest.FixtureRequest) -> Iterator[None]:
    """The id of a run determines all random draws. It is a hash of the manifest, so each new setting would change them. In
    these folders, it depends only on settings that differ from their defaults."""

    def run_id(manifest: Manifest) -> RunId:
        ignored: Any = dict.fromkeys(("kind", "data", "tokenizer", "initial_state"), True)
        ignored |= {"inner": {"steps_grow"}, "sync": {"min_round_s"}}
        settings = manifest.model_dump(mode="json", exclude_defaults=True, exclude=ignored)
        last = [name for name in ("inner", "custom", "sync", "pipeline") if name in settings]
        settings |= {name: settings.pop(name) for name in last}  # the order of the classes' fields must not matter
        if sync := _counted_in_rounds(settings.get("sync", {}), manifest.sync):
            settings["sync"] = sync
        return RunId(hashlib.sha256(to_json(settings)).hexdigest())

    with pytest.MonkeyPatch.context() as patch:
        if any(request.path.is_relative_to(Path(__file__).parent / folder) for folder in _FOLDERS_WITH_STABLE_IDS):
            patch.setattr(Manifest, "run_id", property(run_id))
        yield


@pytest.fixture(scope="module", autouse=True)
def _short_samples(request: pytest.FixtureRequest) -> Iterator[None]:
    """With a tiny model, the samples for the status page take as long as the training. Only their own tests read them."""
    with pytest.MonkeyPatch.context() as patch:
        if (sampler := sys.modules.get("bootstrap.checkpoints.sampler")) and request.path.name != "test_sampler.py":
            patch.setattr(sampler, "MAX_TOKENS", 3)
        yield


@pytest.fixture(scope="session")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """A signed manifest, and a store with the run's blobs. Tests must not change them."""
    from tests.node.runs import tiny_run

    return tiny_run(tmp_path_factory.mktemp("run"))


@pytest.fixture(scope="session")
def audited_run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """Like `run`, but honest peers pass audits, and have a claim after two steps. With AdamW, so small a model learns too
    little of each sequence."""
    from tests.node.runs import tiny_run

    return tiny_run(
        tmp_path_factory.mktemp("audited"),
        model__hidden_size=64,
        model__intermediate_size=128,
        inner__optimizer="muon",
        inner__step_sequences=16,
    )


@pytest.fixture
def all_verified(monkeypatch: pytest.MonkeyPatch) -> None:
    """All public peers are verified from the start, also attackers. No audit is made."""
    from averaging.defence.reputations import Reputations
    from protocol.run.records import MAX_SECONDS, AuditVerdict

    def passed(self: Reputations, peer: str) -> AuditVerdict:
        return AuditVerdict(
            peer=peer, kind="verified", made_at_s=self._unix_time(), lasts_s=MAX_SECONDS, tokens_per_s=1e6
        )

    monkeypatch.setattr(Reputations, "_shared", passed)


@pytest.fixture(scope="session")
def heldout(run: Run) -> Tokens:
    """The run's held-out tokens [T]."""
    from model.data.shards import decode_tokens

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
    from tests.node.learners.learners import device_learner

    return device_learner(run[0].manifest, heldout=heldout)


@pytest.fixture(scope="module")
def corpus(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with text files."""
    from tests.node.runs import write_corpus

    return write_corpus(tmp_path_factory.mktemp("corpus"))


@pytest.fixture(scope="module")  # the id of a run depends on the test's folder
def chat_home(tmp_path_factory: pytest.TempPathFactory) -> Home:
    """A home with a tiny model that was trained on conversations."""
    from tests.node.homes import left_home
    from tests.node.learners.learners import batches_of, learner_of, step
    from tests.node.runs import tiny_run, write_conversations

    folder = tmp_path_factory.mktemp("chat")
    data = write_conversations(folder / "chats.jsonl")
    signed, store = run = tiny_run(folder, data=data, inner__sequence_tokens=64)
    learner = learner_of(signed.manifest, store)
    batches = batches_of(signed.manifest, store)
    for _ in range(60):
        step(learner, batches)
    learner.state.replica.base.copy_(learner.flat.theta)
    return left_home(folder / "home", run, learner, num_checkpoints=1)
