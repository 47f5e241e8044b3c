"""Held-out splits and sources, and their overlap with the training data."""

import random
import re
import string
from pathlib import Path
from typing import Any

import pytest

from bootstrap.creation.run_length import RunLength
from bootstrap.creation.run_sources import run_sources
from protocol.errors import UserError
from tests.bootstrap.creation.prepared import pairs, prepare, write_records

pytestmark = pytest.mark.slow


@pytest.fixture
def dataset(tmp_path: Path) -> Path:
    for name, num, word in (("train", 200, "Learn"), ("validation", 30, "Check"), ("test", 50, "Final")):
        write_records(tmp_path / "set" / f"{name}.jsonl", pairs(num, word))
    return tmp_path / "set"


def counted(text: str) -> list[int]:
    return [text.count(word) for word in ("Learn", "Check", "Final")]


def prose(seed: int) -> str:
    return "".join(random.Random(seed).choices(string.ascii_lowercase + "    ", k=120))


def chat(system: str, question: str, answer: str) -> dict[str, Any]:
    turns = {"system": system, "user": question, "assistant": answer}
    return {"messages": [{"role": role, "content": text} for role, text in turns.items()]}


def test_train_is_trained_and_validation_is_held_out_and_test_is_unused(tmp_path: Path, dataset: Path) -> None:
    made = prepare(tmp_path, dataset)
    assert (counted(made.trained), counted(made.heldout)) == ([200, 0, 0], [0, 30, 0])
    assert "Examples: 200 trained, 30 held out" in made.report
    assert "(test.jsonl): the test split, which is never trained" in made.report
    assert "Held-out data set,split=validation" in made.report


@pytest.mark.parametrize("heldout", ["test", "{}/test.jsonl", "{},split=test"])
def test_heldout_names_a_split_or_a_source(tmp_path: Path, dataset: Path, heldout: str) -> None:
    made = prepare(tmp_path, dataset, heldout=heldout.format(dataset))
    assert (counted(made.trained), counted(made.heldout)) == ([200, 0, 0], [0, 0, 50])


def test_without_validation_a_part_of_train_is_held_out(tmp_path: Path, dataset: Path) -> None:
    (dataset / "validation.jsonl").unlink()
    made = prepare(tmp_path, dataset)
    assert counted(made.trained + made.heldout) == [200, 0, 0]
    with pytest.raises(UserError, match="neither a path nor an untrained split"):
        prepare(tmp_path, dataset, heldout="validation")


def test_a_source_without_splits_is_tested_beside_one_with_splits(tmp_path: Path, dataset: Path) -> None:
    made = prepare(tmp_path, f"{dataset}:1", f"{write_records(tmp_path / 'more.jsonl', pairs(200))}:1")
    assert counted(made.heldout) == [0, 30, 0]
    assert 0 < made.heldout.count("Answer") < 20


def test_a_local_run_holds_out_the_validation_split(tmp_path: Path, dataset: Path) -> None:
    assert counted(prepare(tmp_path, "local", heldout=str(dataset)).heldout) == [0, 30, 0]


@pytest.mark.parametrize("heldout", ["test_sft", "o/n,config=en,split=test_sft"])
def test_a_split_on_the_hub_keeps_the_config(heldout: str) -> None:
    trained, tested = run_sources(["o/n,split=train_sft,config=en"], heldout)
    assert (trained.is_tested, tested.is_trained) == (False, False)
    assert tested.source.location == "hf:o/n,config=en,split=test_sft"


def test_a_large_held_out_file_is_sampled_evenly_and_none_of_it_is_trained(tmp_path: Path) -> None:
    write_records(tmp_path / "set" / "a.jsonl", pairs(100))
    large = write_records(
        tmp_path / "set" / "b.jsonl", [{"text": f"Check {number} {prose(number)}"} for number in range(4000)]
    )
    made = prepare(tmp_path, tmp_path / "set", heldout=str(large))
    assert made.manifest.data.heldout_tokens == 8192
    assert {int(number) // 1000 for number in re.findall(r"Check (\d+)", made.heldout)} == {0, 1, 2, 3}
    assert "Check" in made.private
    assert "Check" not in made.trained
    assert "Prepared a sample" in made.report


@pytest.mark.parametrize("train_on", ["answers", "all"])
def test_each_kind_of_overlap_is_counted(tmp_path: Path, train_on: str) -> None:
    train = [chat(prose(1000), f"Question {number}?", prose(number)) for number in range(40)]
    tested = [
        train[0],
        *(chat(prose(1000), f"question  {number}", "Other") for number in (1, 2)),
        *(chat(prose(1000), f"New {number}", f"Well, {prose(number)}") for number in (3, 4, 5)),
        chat(prose(1000), "Question 99?", prose(99)),
    ]
    heldout = str(write_records(tmp_path / "b.jsonl", tested))
    made = prepare(tmp_path, write_records(tmp_path / "a.jsonl", train), heldout=heldout, train_on=train_on)
    assert "Question 0?" not in made.trained
    assert "not trained; dropped: 1\n" in made.report
    assert "of 7 held-out examples, 2 share their question and 3 share a passage" in made.report


def test_overlap_is_found_in_an_automatic_held_out_set(tmp_path: Path) -> None:
    texts = [{"text": f"{number} {prose(number // 4)}"} for number in range(200)]
    assert "share a passage" in prepare(tmp_path, write_records(tmp_path / "a.jsonl", texts)).report
    chats = [{"prompt": f"Question {number // 4}", "completion": str(number)} for number in range(200)]
    assert "share their question" in prepare(tmp_path, write_records(tmp_path / "b.jsonl", chats)).report


def test_system_prompts_and_templates_are_no_overlap(tmp_path: Path) -> None:
    chats = [
        chat(prose(number // 3), f"{prose(500)} {number} {prose(501)}", f"{prose(502)} {number}")
        for number in range(90)
    ]
    assert "Overlap: none found" in prepare(tmp_path, write_records(tmp_path / "a.jsonl", chats)).report


@pytest.mark.parametrize("length", [RunLength(tokens=20_000), RunLength(epochs=1)])
def test_a_short_run_has_small_sets(tmp_path: Path, length: RunLength) -> None:
    data = write_records(tmp_path / "data.jsonl", pairs(200))
    heldout = write_records(tmp_path / "other.jsonl", pairs(800, "Check"))
    made = prepare(tmp_path, data, heldout=str(heldout), length=length)
    assert made.manifest.data.heldout_tokens == pytest.approx(512, abs=64)
    assert 3 < len(made.private) / len(made.heldout) < 5


def test_a_short_run_holds_out_about_eight_long_conversations(tmp_path: Path) -> None:
    chats = [chat("Check", prose(number), prose(number + 500)) for number in range(200)]
    made = prepare(tmp_path, write_records(tmp_path / "a.jsonl", chats), length=RunLength(tokens=20_000))
    assert 7 <= made.heldout.count("Check") <= 9
