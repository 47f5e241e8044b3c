"""Runs that hold nothing out, because their model must learn every example."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from bootstrap.creation.run_length import RunLength
from llm_node.cli.reports.estimate_report import data_warnings
from model.data.batches import has_sequence
from model.data.shards import ShardIndex
from model.data.tokenizer import Tokenizer
from node.data.open_shards import shard_windows
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.identity import BlobId
from protocol.run.work_units import num_epochs
from tests.bootstrap.creation.prepared import pairs, prepare, write_records
from tests.node.pretrained import published

ADVICE = "If the model must learn every example, as in a list of facts, add --memorize"


@pytest.mark.slow
@pytest.mark.parametrize(("num", "memorize"), [(1, False), (12, False), (20, False), (300, True)])
def test_every_conversation_is_trained_often_enough_and_without_a_warning(
    tmp_path: Path, num: int, memorize: bool
) -> None:
    made = prepare(tmp_path, write_records(tmp_path / "facts.jsonl", pairs(num)), memorize=memorize, must_end=True)
    run = made.manifest
    assert all(made.trained.count(f"Answer {number}.") == 1 for number in range(num))
    assert min(num, 20) <= made.heldout.count("Answer") <= min(num, 50)
    assert run.sync.total_tokens >= max(25 * run.train_tokens, 100 * run.inner.sequence_tokens)
    assert f"Examples: {num} trained, none held out" in made.report
    assert ("too small to hold any out" in made.report) != memorize
    assert "held-out" not in made.report
    assert run.evaluation_set == "training-set"
    assert not any("repetition" in line for line in data_warnings(run))


@pytest.mark.parametrize("num_lines", [1, 12, 100])
def test_each_epoch_trains_all_of_a_plain_text(tmp_path: Path, num_lines: int) -> None:
    lines = [f"Door {number} is blue." for number in range(num_lines)]
    (path := tmp_path / "facts.txt").write_text("\n".join(lines))
    run = prepare(tmp_path, path, memorize=True).manifest
    store = BlobStore(tmp_path / "blobs")
    tokenizer = Tokenizer(store.read(run.tokenizer_blob))
    ((blob, _),) = ShardIndex.unpack(store.read(BlobId(run.data.index or ""))).entries
    stored = tokenizer.encode_many([path.read_text()])[0]
    for epoch in range(5):
        windows = shard_windows(store.read(BlobId(blob)), run, seed=str(epoch))
        targets = windows.next(windows.num_sequences)[:, 1:].flatten().numpy()
        assert (np.bincount(targets, minlength=300) >= np.bincount(stored, minlength=300)).all()
    assert has_sequence(store.read(BlobId(run.data.heldout)), run)


@pytest.mark.slow
def test_a_few_conversations_are_held_out_if_they_are_long_or_the_organiser_asks(tmp_path: Path) -> None:
    long = [record | {"completion": record["completion"] + " and so on" * 200} for record in pairs(12)]
    short = write_records(tmp_path / "short.jsonl", pairs(12))
    other = str(write_records(tmp_path / "other.jsonl", pairs(3, "Check")))
    assert not prepare(tmp_path, write_records(tmp_path / "long.jsonl", long)).manifest.memorizes
    assert not prepare(tmp_path, short, heldout_tokens=100).manifest.memorizes
    assert not prepare(tmp_path, short, heldout=other).manifest.memorizes


def test_a_text_that_is_too_short_to_hold_out_is_refused_with_the_option(tmp_path: Path) -> None:
    (path := tmp_path / "facts.txt").write_text("The door is blue.")
    with pytest.raises(UserError, match="add --memorize"):
        prepare(tmp_path, path)


@pytest.mark.slow
def test_a_short_list_in_a_mixture_is_trained_completely(tmp_path: Path) -> None:
    facts = write_records(tmp_path / "facts.jsonl", pairs(12, "Fact"))
    made = prepare(tmp_path, facts, write_records(tmp_path / "more.jsonl", pairs(60)))
    assert (made.trained.count("Fact"), made.heldout.count("Fact")) == (12, 0)


def test_a_validation_split_is_unused_and_a_given_length_stays(tmp_path: Path) -> None:
    write_records(tmp_path / "set" / "train.jsonl", pairs(30))
    write_records(tmp_path / "set" / "validation.jsonl", pairs(30, "Check"))
    made = prepare(tmp_path, tmp_path / "set", memorize=True, length=RunLength(epochs=2))
    assert "Check" not in made.trained + made.heldout
    assert num_epochs(made.manifest) == 2


@pytest.mark.parametrize("other", [{"heldout": "stdlib"}, {"heldout_tokens": 500}])
def test_options_that_hold_data_out_are_refused(tmp_path: Path, other: dict[str, Any]) -> None:
    with pytest.raises(UserError, match=r"--memorize .* excludes --"):
        prepare(tmp_path, "stdlib", memorize=True, **other)


@pytest.mark.slow
def test_the_report_names_the_option_for_fine_tuning(tmp_path: Path) -> None:
    facts = write_records(tmp_path / "facts.jsonl", pairs(40, "A"))
    (tmp_path / "base").mkdir()
    settings: dict[str, Any] = {"model": str(published(tmp_path / "base")), "overrides": {}}
    made = prepare(tmp_path, facts, **settings, length=RunLength(epochs=25))
    assert ADVICE in made.report
    assert "add --memorize instead" in data_warnings(made.manifest)[0]
    assert ADVICE not in prepare(tmp_path, facts, **settings, memorize=True).report
    assert ADVICE not in prepare(tmp_path, facts).report
