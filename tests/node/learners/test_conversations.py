"""Training on conversations: only the answers count, on one peer, in stages and with local data."""

from pathlib import Path

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from bootstrap.creation.new_run import make_run
from model.architectures.initial_weights import initialise
from model.architectures.transformer import Transformer
from model.data.batches import num_targets
from model.data.local_data import read_local_data
from model.data.reading.options import DEFAULT_READING
from model.data.sequence_length import length_limit
from model.data.tokenizer import Tokenizer
from protocol.blobs.store import BlobStore
from protocol.run.signed_manifest import SignedManifest
from tests.bootstrap.creation.requests import request
from tests.model.data.reading.files import jsonl, written
from tests.model.shapes import our_decoder
from tests.node.learners.learners import backend_of, batches_of, learner_of
from tests.node.pipeline.stages import CONFIG, microbatches
from tests.node.pipeline.workers import two_workers
from tests.node.runs import FOR_CHATS, tiny_run, write_conversations, write_corpus
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER

pytestmark = pytest.mark.slow


def masked(tokens: torch.Tensor) -> torch.Tensor:
    """The first sequence has one trained token, and the others more and more."""
    result = tokens.clone()
    for number, row in enumerate(result):
        row[: -1 - 3 * number] = ~row[: -1 - 3 * number]
    return result


def reference_loss(model: Transformer, plain: torch.Tensor) -> torch.Tensor:
    labels = plain.masked_fill(masked(plain) < 0, -100)
    return F.cross_entropy(model.logits(plain[:, :-1]).flatten(0, 1), labels[:, 1:].flatten())


@pytest.mark.usefixtures("six_threads")
def test_the_gradient_is_that_of_the_mean_over_all_trained_tokens_of_the_step(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    learner = learner_of(signed.manifest, store)
    plain = batches_of(signed.manifest, store).next(4)
    assert num_targets(masked(plain)) == 1 + 4 + 7 + 10
    expected = reference_loss(our_decoder(learner.trainer.backend.model), plain)
    expected.backward()  # type: ignore[no-untyped-call]  # torch has no types for it
    gradient = backend_of(learner).gradients.vector.clone()
    assert backend_of(learner).gradients.compute(masked(plain)) == pytest.approx(expected.item(), abs=1e-5)
    torch.testing.assert_close(backend_of(learner).gradients.vector, gradient)


def test_stages_count_only_the_trained_tokens() -> None:
    first, second = two_workers()
    whole = Transformer(CONFIG)
    initialise(whole, seed=1)
    plain = microbatches(1)[0]
    loss, _ = first.loss(first.admit(masked(plain)), second.infer(first.infer(masked(plain))))
    assert loss == pytest.approx(reference_loss(whole, plain).item(), abs=1e-5)


def test_local_conversations_are_trained_like_those_of_the_organiser(tmp_path: Path) -> None:
    public = write_conversations(tmp_path / "public.jsonl", num=100)
    store = BlobStore(tmp_path / "blobs")
    manifest = make_run(request(tmp_path, data=["local"], heldout=str(public), settings=FOR_CHATS), store)
    mine = tmp_path / "mine.jsonl"
    mine.write_text(2 * write_conversations(mine, num=20).read_text())
    tokenizer_json = store.read(manifest.tokenizer_blob)
    documents, _, summary, _ = read_local_data(
        mine, manifest, tokenizer_json, reading=DEFAULT_READING, limit=length_limit(manifest), has_noise=True
    )
    tokens = np.concatenate([document.tokens for document in documents])
    assert (
        Tokenizer(tokenizer_json).decode(tokens[tokens >= 0].tolist(), with_special=True) == 20 * "Fine.<|endoftext|>"
    )
    assert "duplicates dropped: 20" in summary


def test_local_conversations_that_are_too_long_or_marked_as_bad_are_skipped(tmp_path: Path) -> None:
    public = write_conversations(tmp_path / "public.jsonl", num=100)
    store = BlobStore(tmp_path / "blobs")
    manifest = make_run(request(tmp_path, data=["local"], heldout=str(public), settings=FOR_CHATS), store)
    unwanted = jsonl({"prompt": "owl " * 99, "completion": "owl"}, {"prompt": "a", "completion": "No", "label": False})
    mine = written(tmp_path / "mine.jsonl", public.read_text() + unwanted)
    tokenizer_json = store.read(manifest.tokenizer_blob)
    documents, _, summary, _ = read_local_data(
        mine, manifest, tokenizer_json, reading=DEFAULT_READING, limit=length_limit(manifest)
    )
    tokens = np.concatenate([document.tokens for document in documents])
    assert Tokenizer(tokenizer_json).decode(tokens[tokens >= 0].tolist()) == 100 * "Fine."
    assert "skipped 2" in summary


def test_a_peer_reports_the_held_out_loss_of_each_source(tmp_path: Path) -> None:
    data = [f"{write_corpus(tmp_path / 'code')}:1", f"{write_conversations(tmp_path / 'chats.jsonl')}:1"]
    store = BlobStore(tmp_path / "blobs")
    signed = SignedManifest.sign(make_run(request(tmp_path, data=data, settings=FOR_CHATS), store), ORGANISER)
    swarm = VirtualSwarm((signed, store), tmp_path)
    swarm.train("a")
    last = swarm.events("a", "heldout_loss")[-1]
    assert last["sources"]["chats.jsonl"] < last["loss"] < last["sources"]["code"]
