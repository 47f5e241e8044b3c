"""Creating a run, and the settings and data that are refused."""

import tracemalloc
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from bootstrap.creation.custom_run import make_custom_run
from bootstrap.creation.new_run import Drafts, make_run
from bootstrap.creation.run_sources import run_sources
from model.data.shards import ShardIndex, decode_tokens
from model.data.tokenizer import Tokenizer
from model.formats.weights import encode_weights
from protocol.blobs.store import BlobStore
from protocol.errors import DataError, UserError
from protocol.identity import BlobId
from tests.bootstrap.creation.requests import request
from tests.model.shapes import TEXTS, spelled


def test_the_same_request_gives_the_same_run_id(corpus: Path, store: BlobStore, tmp_path: Path) -> None:
    first = make_run(request(corpus), store)
    again = make_run(request(corpus), BlobStore(tmp_path / "elsewhere"))
    assert first == again
    other = make_run(request(corpus, seed=1), store)
    assert other.initial_state != first.initial_state
    assert other.data == first.data.model_copy(update={"order_seed": 1})


def test_the_memory_is_checked_with_the_batch_size_of_the_run(corpus: Path, store: BlobStore) -> None:
    checked: list[Drafts] = []
    short = replace(
        request(corpus), overrides={"pipeline.stages": 2, "inner.sequence_tokens": 16, "sync.total_tokens": 4000}
    )
    made = make_run(short, store, check_draft=checked.append)
    assert checked[0]({}).pipeline == made.pipeline


@pytest.mark.slow
def test_every_shard_has_text_of_each_long_document(
    tmp_path: Path, store: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.creation.run_data.SHARD_TOKENS", 40_000)
    (books := tmp_path / "books").mkdir()
    for name in ("ab", "cd"):
        (books / f"{name}.txt").write_text(f"{name} " * 60_000)
    made = make_run(request(books, settings={"model.vocab_size": 261}), store)
    tokenizer, index = (
        Tokenizer(store.read(made.tokenizer_blob)),
        ShardIndex.unpack(store.read(BlobId(str(made.data.index)))),
    )
    assert len(index.entries) >= 3
    for shard, _ in index.entries:
        assert {"ab", "cd"} <= set(tokenizer.decode(decode_tokens(store.read(BlobId(shard)), 300).tolist()).split())


def test_all_blobs_of_the_manifest_are_stored_and_no_others(corpus: Path, store: BlobStore) -> None:
    made = make_run(request(corpus), store)
    assert made.data.index is not None
    index = ShardIndex.unpack(store.read(BlobId(made.data.index)))
    assert sum(num_tokens for _, num_tokens in index.entries) == made.data.train_tokens
    named = {made.tokenizer.blob, made.data.index, made.data.heldout, *(blob for blob, _ in index.entries)}
    assert set(store.blobs()) == named


@pytest.mark.slow
def test_shards_are_equally_long_because_peers_use_all_equally_often(
    corpus: Path, store: BlobStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = make_run(request(corpus), store)
    monkeypatch.setattr("bootstrap.creation.run_data.SHARD_TOKENS", whole.data.train_tokens - 1)
    made = make_run(request(corpus), store)
    assert made.data.train_tokens == whole.data.train_tokens
    assert made.data.index is not None
    (_, first), (_, second) = ShardIndex.unpack(store.read(BlobId(made.data.index))).entries
    assert first - second in (0, 1)
    monkeypatch.setattr("bootstrap.creation.run_data.SHARD_TOKENS", whole.inner.sequence_tokens)
    with pytest.raises(UserError, match="too little text"):
        make_run(request(corpus), store)


@pytest.mark.slow
def test_a_local_run_publishes_only_its_tokenizer_and_held_out_text(
    corpus: Path, store: BlobStore, tmp_path: Path
) -> None:
    tokens = make_run(request(corpus), BlobStore(tmp_path / "other")).data.train_tokens  # more than half of the text
    made = make_run(request(corpus, data=["local"], heldout=str(corpus), heldout_tokens=tokens), store)
    assert made.data.kind == "local"
    assert made.sync.min_peers == 2
    assert made.data.index is None
    assert len(store.blobs()) == 2


def test_max_chars_limits_the_amount_of_text_even_of_a_single_file(store: BlobStore, tmp_path: Path) -> None:
    (tmp_path / "text").write_text("".join(TEXTS))
    made = make_run(request(tmp_path, max_chars=20_000), store)
    assert 0 < made.data.train_tokens < 20_000


@pytest.mark.slow
def test_the_text_may_be_larger_than_the_memory(
    store: BlobStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "text").write_text("".join(f"{spelled(line)} and some other words\n" for line in range(300_000)))
    monkeypatch.setattr("model.data.reading.text.DOCUMENT_CHARS", 8192)
    monkeypatch.setattr("bootstrap.creation.run_data.TOKENIZER_SAMPLE_CHARS", 1 << 16)
    monkeypatch.setattr("model.data.encoding.BATCH_CHARS_PER_CORE", 4096)
    monkeypatch.setattr(Tokenizer, "encode_many", lambda _, texts: [[0] * 9 for _ in texts])  # saves seconds
    tracemalloc.start()
    try:
        make_run(request(tmp_path), store)
        assert tracemalloc.get_traced_memory()[1] < (tmp_path / "text").stat().st_size / 3
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"sync.partners": "half"}, "setting sync.partners"),
        ({"sync.momentum": 0.5}, "momentum"),
        ({"model.num_heads": 3}, "setting model: hidden_size 32 is not divisible by num_heads 3"),
        ({"model.num_kv_heads": 0}, "setting model.num_kv_heads: "),
        ({"model.hidden_size": 10**9}, "hidden_size"),
        ({"model.vocab_size": "many"}, "vocab_size"),
        ({"model.vocab_size": 10**9}, "vocab_size"),
        ({"model.vocab_size": 3}, "vocab"),
        ({"inner.step_sequences": 0}, "step_sequences"),
        ({"inner.sequence_tokens": 65}, "inner.sequence_tokens must not exceed model.max_sequence_tokens"),
        ({"weather.sun": True}, "weather.sun"),
        ({"model.vocab_size": None}, "vocab_size"),
        ({"inner.lr": float("nan")}, "lr"),
    ],
)
def test_invalid_settings_are_refused(corpus: Path, store: BlobStore, settings: dict[str, Any], reason: str) -> None:
    with pytest.raises((UserError, DataError)) as caught:
        make_run(request(corpus, settings=settings), store)
    assert reason in str(caught.value)
    assert "\n" not in str(caught.value)


def test_an_unknown_preset_is_refused(corpus: Path, store: BlobStore) -> None:
    with pytest.raises(UserError, match="choose one of 1m"):
        make_run(request(corpus, model="9m"), store)


@pytest.mark.parametrize("kind", ["missing", "empty", "not text", "too little"])
def test_unusable_data_is_refused(store: BlobStore, tmp_path: Path, kind: str) -> None:
    folder = tmp_path / "data"
    if kind != "missing":
        folder.mkdir()
    if kind == "not text":
        (folder / "noise.txt").write_bytes(bytes(range(256)) * 100)
    if kind == "too little":
        (folder / "short.txt").write_text("a few words\n" * 40)
    with pytest.raises((UserError, DataError)) as caught:
        make_run(request(folder), store)
    assert "\n" not in str(caught.value)
    assert ("add" if kind == "too little" else "data") in str(caught.value)
    assert store.blobs() == []


def test_a_local_run_needs_held_out_text_and_other_runs_cannot_hold_out_everything(
    corpus: Path, store: BlobStore
) -> None:
    with pytest.raises(UserError, match="--heldout"):
        make_run(request(Path("local")), store)
    with pytest.raises(UserError, match="also in the held-out data"):
        make_run(request(corpus, heldout=str(corpus)), store)


def test_problems_with_sources_name_the_right_option(corpus: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(DataError, match="--heldout"):
        run_sources(["stdlib"], "ftp://example.org/a")
    monkeypatch.setattr("bootstrap.creation.run_sources.MAX_SOURCES", 1)
    with pytest.raises(UserError, match="at most 1 sources"):
        run_sources(["stdlib"], str(corpus))


@pytest.mark.slow
def test_private_text_that_cannot_be_written_is_a_user_error(corpus: Path, store: BlobStore, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(UserError, match="cannot write in"):
        make_run(request(corpus), store, private=tmp_path / "file")


def test_custom_weights_that_peers_could_not_download_are_refused(
    store: BlobStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.creation.custom_run.max_snapshot_bytes", lambda _: 16)
    (weights := tmp_path / "model.safetensors").write_bytes(encode_weights({"weight": torch.ones(4)}))
    with pytest.raises(UserError, match="too many tensors"):
        make_custom_run(request(tmp_path, overrides={}), weights, store, unit="samples", has_loss=True)


def test_training_text_shorter_than_a_sequence_is_refused(corpus: Path, store: BlobStore, tmp_path: Path) -> None:
    (short := tmp_path / "short.txt").write_text("Too short.")
    with pytest.raises(UserError, match="too little text for training"):
        make_run(request(short, heldout=str(corpus)), store)
