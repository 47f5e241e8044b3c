"""The values of parquet files: class labels, floats, dates and nulls."""

import datetime
import decimal
import json
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet
import pytest

from tests.model.data.reading.files import read

LABEL = {"names": ["repair", "price"], "_type": "ClassLabel"}


def answers(folder: Path, column: Any, feature: Any = None, **options: Any) -> tuple[list[str], str]:
    """The trained answers of a table with this column, and the report."""
    metadata = {"huggingface": json.dumps({"info": {"features": {"label": feature}}})} if feature else None
    table = pyarrow.table({"text": ["Hi"] * len(column), "label": column}, metadata=metadata)
    pyarrow.parquet.write_table(table, folder / "a.parquet")
    conversations, summary = read(folder / "a.parquet", "label", prompts=["text"], **options)
    return [conversation.messages[1]["content"] for conversation in conversations], summary


def test_class_labels_have_their_names_and_minus_one_is_no_label(tmp_path: Path) -> None:
    trained, summary = answers(tmp_path, [1, -1, 0], LABEL)
    assert trained == ["price", "repair"]
    assert "skipped 1 record (a.parquet line 2): it has no label" in summary


def test_minus_one_is_an_answer_in_a_column_of_numbers(tmp_path: Path) -> None:
    assert answers(tmp_path, [1, -1], {"dtype": "int64", "_type": "Value"})[0] == ["1", "-1"]


@pytest.mark.parametrize("condition", ["label=1", "label=Price", "label!=repair", "label>0"])
def test_a_class_is_chosen_by_its_index_or_its_name(tmp_path: Path, condition: str) -> None:
    assert answers(tmp_path, [1, -1, 0], LABEL, where=[condition])[0] == ["price"]


@pytest.mark.parametrize(
    ("column", "feature", "expected"),
    [
        ([[1, 0], [-1]], {"feature": LABEL, "_type": "List"}, '["price", "repair"]'),
        ([[1, 0]], [LABEL], '["price", "repair"]'),
        ([{"topic": 1}], {"topic": LABEL}, '{"topic": "price"}'),
        ([{"topic": [1]}], {"feature": {"topic": LABEL}, "_type": "Sequence"}, '{"topic": ["price"]}'),
    ],
)
def test_nested_class_labels_have_their_names(tmp_path: Path, column: Any, feature: Any, expected: str) -> None:
    assert answers(tmp_path, column, feature)[0] == [expected]


@pytest.mark.slow
def test_the_names_are_those_that_datasets_gives(tmp_path: Path) -> None:
    import datasets

    label = datasets.ClassLabel(names=["repair", "price"])
    features = datasets.Features(text=datasets.Value("string"), label=label)
    datasets.Dataset.from_dict({"text": ["a", "b", "c"], "label": [1, -1, 0]}, features).to_parquet(tmp_path / "a")
    conversations, _ = read(tmp_path / "a", "label", prompts=["text"])
    assert [conversation.messages[1]["content"] for conversation in conversations] == label.int2str([1, 0])


@pytest.mark.parametrize(
    ("value", "kind", "expected"),
    [
        (3.8, pyarrow.float32(), "3.8"),
        ([0.1], pyarrow.list_(pyarrow.float32()), "[0.1]"),
        (decimal.Decimal("10.50"), None, "10.50"),
        (datetime.date(2020, 1, 2), None, "2020-01-02"),
        ({"due": datetime.date(2020, 1, 2)}, None, '{"due": "2020-01-02"}'),
        ([{"part": "bell", "urgent": None}], None, '[{"part": "bell", "urgent": null}]'),
        ([("bell", 2)], pyarrow.map_(pyarrow.string(), pyarrow.int64()), '{"bell": 2}'),
    ],
)
def test_an_answer_is_the_value_that_was_stored(tmp_path: Path, value: Any, kind: Any, expected: str) -> None:
    assert answers(tmp_path, pyarrow.array([value], kind))[0] == [expected]
