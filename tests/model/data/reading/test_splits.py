"""Folders with train, validation and test splits."""

from pathlib import Path

import pytest

from model.data.reading.sources import Source, read_source
from protocol.errors import DataError
from tests.model.data.reading.files import jsonl, read


def fill(folder: Path, names: list[str]) -> None:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(jsonl({"text": name}) if ".json" in name else name)


@pytest.mark.parametrize(
    "names",
    [
        "train.jsonl validation.jsonl test.jsonl all.jsonl prepare.py train.py README.md",
        "data/train-00000-of-00002.jsonl data/dev-00000-of-00001.jsonl data/test-00000-of-00001.jsonl",
        "my_chat_Train.json my_chat_eval.json my_chat_test.json",
        "wiki.train.raw wiki.valid.raw wiki.test.raw",
        "train/test.txt val/a.txt test/train.txt",
        "training/trainset.jsonl training/devset.jsonl training/testset.jsonl",
        "train/a.py valid/b.py test/c.py",
    ],
)
def test_only_one_split_is_read(tmp_path: Path, names: str) -> None:
    train, validation, test, *_ = names.split()
    fill(tmp_path, names.split())
    texts, report = read(tmp_path)
    assert texts == [train]
    assert f"({test}): the test split, which is never trained" in report
    assert read(f"{tmp_path},split=val")[0] == [validation]
    assert [*read_source(Source(str(tmp_path)).preferring("test", "validation"))] == [test]


@pytest.mark.parametrize(
    "names",
    [
        "train.py eval.py test.py tests/test_train.py",
        "train/loop.py eval/run.py test/test_loop.py setup.py",
        "train.txt test.txt src/a_long_module.py src/another_long_module.py",
        "the-great-train-robbery.txt the-acid-test.txt",
        "train.jsonl more.jsonl",
        "dog_training_faq.jsonl blood_test_faq.jsonl diet.jsonl",
    ],
)
def test_other_folders_are_read_whole(tmp_path: Path, names: str) -> None:
    fill(tmp_path, names.split())
    assert sorted(read(tmp_path)[0]) == sorted(names.split())


def test_a_missing_split_is_refused_with_the_choices(tmp_path: Path) -> None:
    fill(tmp_path, ["train.txt", "test.txt"])
    with pytest.raises(DataError, match="no split dev; choose one of: test, train"):
        read(f"{tmp_path},split=dev")


def test_a_test_file_without_a_train_split_is_reported(tmp_path: Path) -> None:
    fill(tmp_path, ["data.jsonl", "test.jsonl"])
    assert "(test.jsonl): named like a test split, but read" in read(tmp_path)[1]
