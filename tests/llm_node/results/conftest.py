"""A home with a tiny model that was trained on conversations."""

import pytest

from node.runtime.home import Home
from tests.node.homes import left_home
from tests.node.learners.learners import batches_of, learner_of, step
from tests.node.runs import tiny_run, write_conversations


@pytest.fixture(scope="module")  # tests/gpu uses it too, where runs have other ids (tests/run_fixtures.py)
def chat_home(tmp_path_factory: pytest.TempPathFactory) -> Home:
    folder = tmp_path_factory.mktemp("chat")
    data = write_conversations(folder / "chats.jsonl")
    signed, store = run = tiny_run(folder, data=data, inner__sequence_tokens=64)
    learner = learner_of(signed.manifest, store)
    batches = batches_of(signed.manifest, store)
    for _ in range(60):
        step(learner, batches)
    learner.state.replica.base.copy_(learner.flat.theta)
    return left_home(folder / "home", run, learner, num_checkpoints=1)
