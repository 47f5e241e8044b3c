"""Decoding, repairing, cutting and sampling plain text."""

import codecs
from pathlib import Path

import pytest

from model.data.reading.text import DOCUMENT_CHARS, sample_texts
from protocol.errors import DataError
from tests.model.data.reading.files import read, turns, written

LAYOUTS = {"a.txt": "text\n{}\n", "a.csv": "text\n{}\n", "a.jsonl": '{{"text": "{}"}}\n', "a.json": '["{}"]'}


@pytest.mark.parametrize("name", LAYOUTS)
@pytest.mark.parametrize(
    ("encoding", "text"),
    [
        ("cp1251", "Как вернуть чайник?"),
        ("cp1252", "Schöne Grüße"),
        ("cp1252", "Only one character is not ASCII. " * 100 + "It’s this."),
        ("shift_jis", "返品の方法を教えてください"),
        ("gbk", "为什么系统要学习模型"),
        ("utf-16-le", "Как вернуть чайник?"),
        ("utf-16-be", "Plain words"),
    ],
    ids=lambda value: value[:9],
)
def test_another_encoding_is_refused_with_the_remedy(tmp_path: Path, name: str, encoding: str, text: str) -> None:
    with pytest.raises(DataError, match=r"save the file again as UTF-8|binary; convert"):
        read(written(tmp_path / name, LAYOUTS[name].format(text).encode(encoding)))


@pytest.mark.parametrize(
    "start", ["naïve café " * 20, "a" * 300_000], ids=["damaged", "another encoding far from the start"]
)
@pytest.mark.parametrize(
    ("name", "layout"),
    [
        ("a.txt", "%s\n%s\n%s"),
        ("a.csv", "text\n%s\n%s\n%s"),
        ("a.jsonl", '"%s"\n"%s"\n"%s"'),
        ("a.json", '["%s", "%s", "%s"]'),
    ],
)
def test_only_the_lines_with_invalid_bytes_are_skipped(tmp_path: Path, start: str, name: str, layout: str) -> None:
    content = layout.encode() % (start.encode(), b"caf\xe9", "\ufffd was here before".encode())
    texts, summary = read(written(tmp_path / name, content))
    assert "".join(texts).replace("\n", "") == f"{start}\ufffd was here before"
    assert f"skipped 1 record ({name} line {3 if name == 'a.csv' else 2}): not UTF-8; save" in summary


def test_a_late_nul_is_replaced(tmp_path: Path) -> None:
    text = "a line of text\n" * 50_000
    texts, summary = read(written(tmp_path / "a.txt", f"{text}\0 end"))
    assert "".join(texts) == f"{text}\ufffd end"
    assert "repaired 1 file (a.txt): invalid characters were replaced" in summary


def test_the_unicode_text_of_excel_is_a_table(tmp_path: Path) -> None:
    [conversation], _ = read(
        written(tmp_path / "a.txt", "\ufeffquestion\tanswer\r\nКак?\tТак.\r\n".encode("utf-16-le"))
    )
    assert turns(conversation) == ["user: Как?", "*assistant: Так."]


@pytest.mark.parametrize(
    ("mark", "encoding"),
    [
        (codecs.BOM_UTF8, "utf-8"),
        (codecs.BOM_UTF16_LE, "utf-16-le"),
        (codecs.BOM_UTF16_BE, "utf-16-be"),
        (codecs.BOM_UTF32_LE, "utf-32-le"),
        (codecs.BOM_UTF32_BE, "utf-32-be"),
    ],
)
def test_a_byte_order_mark_sets_the_encoding_and_is_removed(tmp_path: Path, mark: bytes, encoding: str) -> None:
    (tmp_path / "joined.txt").write_bytes(2 * (mark + "naïve 🙂\r\n".encode(encoding)))
    texts, summary = read(tmp_path)
    assert texts == ["naïve 🙂\n" * 2]
    assert "repaired 0" in summary


def test_a_long_file_is_split_at_line_ends(tmp_path: Path) -> None:
    text = "".join(f"line {i}\n" for i in range(100_000))
    (tmp_path / "long.txt").write_text(text)
    parts = read(tmp_path)[0]
    assert "".join(parts) == text
    assert len(parts) == -(-len(text) // DOCUMENT_CHARS)
    assert all(part.endswith("\n") for part in parts)


def test_a_long_file_without_line_ends_is_split_too(tmp_path: Path) -> None:
    (tmp_path / "one_line.txt").write_text("x" * 3 * DOCUMENT_CHARS)
    parts = read(tmp_path)[0]
    assert sum(map(len, parts)) == 3 * DOCUMENT_CHARS
    assert max(map(len, parts)) <= DOCUMENT_CHARS + 64 * 1024


def test_a_sample_takes_texts_at_equal_intervals() -> None:
    assert sample_texts(lambda: ["aaaa", "bbbb", "cccc", "dddd"], 8) == ["aaaa", "cccc"]
    assert sample_texts(lambda: ["a", "b"], 100) == ["a", "b"]
    short = "ab" * 70_000
    assert "".join(sample_texts(lambda: [short], 200_000)) == short, "a text that is short enough is not cut"
