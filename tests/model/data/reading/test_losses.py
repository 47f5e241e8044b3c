"""The warning about a large loss of data."""

from pathlib import Path

import pytest

from llm_node.cli.reports.data_report import source_warnings
from model.data.reading.report import ReadReport
from model.data.reading.sources import Source, read_source
from tests.bootstrap.creation.prepared import SHAPE, pairs, prepare, write_records
from tests.llm_node.cli.runner import done
from tests.model.data.reading.files import jsonl, pdf, written

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("name", "content", "loss"),
    [
        ("b.jsonl", jsonl(*pairs(10, "Other")) + "broken\n" * 50, "50 % of its records"),
        ("b.jsonl", jsonl(*pairs(40)), "50 % of its examples as duplicates"),
        ("b.jsonl", jsonl({"prompt": "long " * 2000, "completion": "Yes"}), "% of its text"),
        ("b.doc", "old" * 1000, "% of its files"),
        ("ignored.txt", "text" * 1000, "listed in an ignore file"),
        ("b.pdf", pdf("Cover", "", "", ""), "75 % of its PDF pages"),
        ("b.jsonl", jsonl(*pairs(10, "Other")) + "broken\n", ""),
        (
            "b.jsonl",
            jsonl(*({"prompt": f"Is {n} odd?", "chosen": "Yes", "rejected": "No"} for n in range(40))),
            "are unused",
        ),
        ("b.png", "\0" * 9000, ""),
        ("yarn.lock", "a" * 9000, ""),
    ],
    ids=range(10),
)
def test_only_a_large_loss_gives_a_warning(tmp_path: Path, name: str, content: str | bytes, loss: str) -> None:
    folder = write_records(tmp_path / "data/a.jsonl", pairs(40)).parent
    written(folder / ".gitignore", "ignored.txt")
    written(folder / name, content)
    run = prepare(tmp_path, folder, overrides=SHAPE | {"inner.sequence_tokens": 128})
    assert [loss in line for line in source_warnings(run.data.results)] == [True] * bool(loss)


def test_the_warning_ends_the_report(tmp_path: Path) -> None:
    data = written(tmp_path / "a.jsonl", jsonl(*pairs(40)) + "broken\n" * 40)
    report = done("init", tmp_path / "run.toml", "--model=1m", "--data", data, "--home", tmp_path / "home")
    assert report.splitlines()[-3].startswith(
        "warning: a.jsonl loses 50 % of its records. The main reason: not valid JSON"
    )


@pytest.mark.parametrize("rule", ["data/", "/data/*", "data/**", "*.tex\n*.txt"])
def test_ignored_data_gives_a_warning_with_its_size(tmp_path: Path, rule: str) -> None:
    (tmp_path / "data/more/node_modules").mkdir(parents=True)
    written(tmp_path / ".gitignore", rule)
    written(tmp_path / "README.md", "a" * 1000)
    written(tmp_path / "data/a.txt", "a" * 40_000)
    written(tmp_path / "data/more/b.tex", "a" * 9000)
    written(tmp_path / "data/more/c.png", "\0" * 9000)
    written(tmp_path / "data/more/node_modules/d.txt", "a" * 9000)
    report = ReadReport()
    assert len([*read_source(Source(str(tmp_path)), report)]) == 1
    [warning] = report.losses.warnings("notes")
    assert warning.startswith("warning: notes loses 98 % of its files by size (49.0 kB)")
    assert warning.endswith("listed in an ignore file; to train on it, name it with --data")
