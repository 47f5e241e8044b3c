"""A table is a table under any suffix, and prose stays prose."""

from dataclasses import replace
from pathlib import Path

import pytest

from model.data.reading.options import DEFAULT_READING
from model.data.reading.sources import Source, read_source
from protocol.errors import DataError, UserError
from tests.bootstrap.creation.prepared import prepare
from tests.model.data.reading.files import jsonl, read, turns, written

PAIRS = [["user: Is it red, or blue?", "*assistant: Red"], ["user: Why?", '*assistant: It says "red".\nTwice.']]
ROWS = '"Is it red, or blue?"{0}Red\r\nWhy?{0}"It says ""red"".\nTwice."\r\n'


@pytest.mark.parametrize("name", ["a.txt", "a.TXT", "a", "a.dat", "a.tab", "a.xls", "a.log", "a.json"])
@pytest.mark.parametrize(
    ("delimiter", "encoding"), [("\t", "cp1252"), ("\t", "utf-16"), (",", "utf-8-sig"), (";", "utf-8")]
)
def test_a_table_is_read_under_any_suffix(tmp_path: Path, name: str, delimiter: str, encoding: str) -> None:
    def save(*lines: str) -> Path:
        return written(tmp_path / name, "\r\n".join([*lines, ROWS]).format(delimiter).encode(encoding))

    for location in (save("Question{0}Answer"), tmp_path):
        assert [*map(turns, read(location)[0])] == PAIRS
    for location in (save("Orders of May{0}", "{0}", "Frage{0}Antwort"), tmp_path):
        assert [*map(turns, read(location, "antwort", prompts=["Frage"])[0])] == PAIRS
    path = save("Frage{0}Antwort")
    with pytest.raises(DataError, match="--prompt-column Frage --answer-column Antwort"):
        read(path)
    with pytest.raises(DataError, match="no column 'reply'; name one of 'Frage', 'Antwort'"):
        read(path, "reply", prompts=["request"])


@pytest.mark.parametrize(
    "text",
    [
        "\tIt was late.\n\tNobody came.\n\tWe left.\n",
        "Red roses, blue sky\nWarm days, cold nights\nLong roads, short rests\n",
        "1\tIn the first year\n2\tit rained\n3\tall day\n",
        "ANN\tHello\nBOB\tGood day\nANN\tCome in\n",
        "Go.\tGeh.\nRun!\tLauf!\nWait.\tWarte.\n",
        "Name\tAnn\nDear Bob,\n\nthe bell has come.\nThank you.\n",
        "question, answer\nThese two words begin an essay.\nIt has no rows.\nIt ends here.\n",
        "# Help\n\n| question | answer |\n|---|---|\n| Why? | So. |\n\nThat is all.\nWrite to us.\nWe reply.\n",
        "# Pages\n\n| page | topic |\n|---|---|\n| Install | pip |\n| Join | links |\n| Export | GGUF |\n",
        "import a,b\nx = 1\ny = 2\n",
        "text\nis the first word\nof this file\n",
    ],
)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_prose_stays_prose(tmp_path: Path, text: str, encoding: str) -> None:
    assert read(written(tmp_path / "a.txt", text.encode(encoding)))[0] == [text]


def test_records_in_json_are_read_under_any_suffix(tmp_path: Path) -> None:
    written(tmp_path / "a.txt", jsonl({"Frage": "Hi", "Antwort": "Hello"}))
    written(tmp_path / "b.csv", jsonl({"Frage": "Hi", "Antwort": "Hello"}))
    assert [*map(turns, read(tmp_path, "Antwort", prompts=["Frage"])[0])] == [["user: Hi", "*assistant: Hello"]] * 2


@pytest.mark.slow
def test_a_workbook_is_read_under_another_suffix(tmp_path: Path) -> None:
    import openpyxl

    book = openpyxl.Workbook()
    for row in (["question", "answer"], ["Hi", "Hello"]):
        book.active.append(row)
    book.save(tmp_path / "a.xlsm")
    assert turns(read(tmp_path / "a.xlsm")[0][0]) == ["user: Hi", "*assistant: Hello"]


def test_named_columns_are_never_ignored_silently(tmp_path: Path) -> None:
    book = written(tmp_path / "book.txt", "".join(f"This is line {number}.\n" for number in range(500)))
    assert "(book.txt): there is no column 'a', so the file is read as plain text" in read(book, "a", prompts=["q"])[1]
    with pytest.raises(UserError, match="the data is plain text, so it has no column 'a'; if it is a table"):
        prepare(tmp_path, book, reading=replace(DEFAULT_READING, prompt_columns=("q",), answer_column="a"))


def test_the_first_version_of_the_rules_reads_a_table_in_a_text_file_as_text(tmp_path: Path) -> None:
    text = "Frage\tAntwort\nWie?\tSo.\nWo?\tDa.\n"
    source = Source(str(written(tmp_path / "a.txt", text)))
    assert [*read_source(source, reading=replace(DEFAULT_READING, version=1))] == [text]
