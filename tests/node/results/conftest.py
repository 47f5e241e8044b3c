"""A home with a tiny model that was trained on conversations."""

import pytest

from node.machine.home import Home
from tests.node.homes import left_home
from tests.node.runs import tiny_run, write_conversations
from tests.node.training.trainers import batches_of, step, trainer_of


@pytest.fixture(scope="session")
def chat_home(tmp_path_factory: pytest.TempPathFactory) -> Home:
    folder = tmp_path_factory.mktemp("chat")
    data = write_conversations(folder / "chats.jsonl")
    signed, store = run = tiny_run(folder, data=data, inner__sequence_tokens=64)
    trainer = trainer_of(signed.manifest, store)
    batches = batches_of(signed.manifest, store)
    for _ in range(60):
        step(trainer, batches)
    trainer.replica.base.copy_(trainer.flat.theta)
    return left_home(folder / "home", run, trainer, num_checkpoints=1)
