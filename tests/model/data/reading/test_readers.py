"""Reading CSV and TSV files."""

from pathlib import Path

import pytest

from tests.model.data.reading.files import read, written


@pytest.mark.parametrize(("name", "separator"), [("a.csv", ","), ("a.csv", ";"), ("a.tsv", "\t")])
def test_fields_may_be_huge_and_hold_quotes_and_line_ends(tmp_path: Path, name: str, separator: str) -> None:
    content = '\ufeffid|text\r\n1|"say ""hi""\r\nnow"\r\n\r\n2|' + "x" * 200_000
    assert read(written(tmp_path / name, content.replace("|", separator)))[0] == ['say "hi"\nnow', "x" * 200_000]


def test_quotes_are_plain_characters_in_a_tsv_file_that_does_not_quote(tmp_path: Path) -> None:
    assert read(written(tmp_path / "a.tsv", 'id\ttext\n1\t"Hi," she said\n2\t"open\n'))[0] == [
        '"Hi," she said',
        '"open',
    ]


def test_the_lines_of_broken_rows_are_counted(tmp_path: Path) -> None:
    texts, summary = read(written(tmp_path / "a.csv", 'id,text\n1,"a\nb"\n2,with, comma\n3,good\n4,"open\n5,lost\n'))
    assert texts == ["a\nb", "good"]
    assert "skipped 1 record (a.csv line 4): not as many fields" in summary
    assert "skipped 2 records (first: a.csv line 6): a quote is not closed" in summary


def test_repeated_columns_and_empty_texts_are_reported(tmp_path: Path) -> None:
    texts, summary = read(written(tmp_path / "a.csv", "text,text\na,b\nc,\ufeff\n"))
    assert texts == ["b"]
    assert "only the last is read" in summary
    assert "(a.csv line 3): the text is empty" in summary
