"""`llm-node runs` keeps the latest score of each dataset."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from llm_node.cli.reports.stored_run_report import _score_lines
from llm_node.results.score_notes import note_results
from llm_node.results.stored_scores import read_scores
from model.data.reading.sources import Source


def test_data_of_the_same_name_keeps_its_own_score(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for folder in map(Path, "ab"):
        folder.mkdir()
        (folder / "test.jsonl").touch()
    addresses = [f"https://me:secret@example.org/test.jsonl?key=secret{number}" for number in (1, 2)]
    for loss, location in enumerate(["a/test.jsonl", "b/test.jsonl", f"{tmp_path}/a/test.jsonl", *addresses]):
        note_results(Mock(round=1, run_folder=tmp_path), [(Source(location), loss, None)], general=None)
    scores = read_scores(tmp_path)
    assert [(score.data, score.loss) for score in scores] == [("test.jsonl", loss) for loss in (2, 1, 3, 4)]
    assert "secret" not in repr(scores)
    assert _score_lines(scores)[1].startswith(f"Score (test.jsonl at {tmp_path.resolve()}/b/test.jsonl): loss 1.000")
    assert _score_lines(scores[:1])[0].startswith("Score (test.jsonl): ")
