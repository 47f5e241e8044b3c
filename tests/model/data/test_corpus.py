"""Reading text from a folder and from Python's standard library."""

import codecs
import json
import os
from pathlib import Path

import pytest

from model.data.corpus import DOCUMENT_CHARS, TextReport, iter_files, iter_stdlib, sample_texts
from protocol.errors import DataError


def test_a_folder_is_read_in_the_order_of_its_paths(tmp_path: Path) -> None:
    (tmp_path / "b").mkdir()
    (tmp_path / "b" / "x.md").write_text("second")
    (tmp_path / "a.txt").write_text("first, naïve", encoding="utf-8")
    assert list(iter_files(tmp_path)) == ["first, naïve", "second"]


def read(folder: Path) -> tuple[list[str], str]:
    """All documents, and the summary for the user."""
    report = TextReport()
    return list(iter_files(folder, report)), str(report)


def test_files_without_text_are_skipped_and_named(tmp_path: Path) -> None:
    (tmp_path / ".git").mkdir()
    (tmp_path / ".git" / "config").write_text("hidden")
    (tmp_path / "table.parquet").write_bytes(b"PAR1\0more")
    (tmp_path / "cyrillic.txt").write_bytes("Привет, мир".encode("cp1251"))
    (tmp_path / "empty.txt").touch()
    (tmp_path / "good.txt").write_text("good")
    (tmp_path / "gone.txt").symlink_to("nowhere")
    os.mkfifo(tmp_path / "pipe")
    texts, summary = read(tmp_path)
    assert texts == ["good"]
    assert summary.startswith("Read 1 file, ")
    assert "skipped 5: " in summary
    for named in (
        ".git (hidden)",
        "table.parquet (binary; convert to text or .jsonl)",
        "cyrillic.txt (not UTF-8)",
        "gone.txt (broken link)",
        "pipe (not a regular file)",
    ):
        assert named in summary


def test_only_the_invalid_bytes_of_a_text_file_are_replaced(tmp_path: Path) -> None:
    text = "a line of text\n" * 50_000
    (tmp_path / "damaged.txt").write_bytes(b"caf\xe9 " + text.encode() + b"\xff\0 end")
    (tmp_path / "whole.txt").write_text("\ufffd was here before", encoding="utf-8")
    texts, summary = read(tmp_path)
    assert "".join(texts) == f"caf\ufffd {text}\ufffd\ufffd end\ufffd was here before"
    assert "repaired 1 file (invalid characters: 3): damaged.txt" in summary
    assert "skipped" not in summary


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
    assert "repaired" not in summary


def test_links_are_followed_and_each_file_is_read_once(tmp_path: Path) -> None:
    """Data folders often contain links into a download cache."""
    cache, folder = tmp_path / "cache", tmp_path / "data"
    (cache / "more").mkdir(parents=True)
    (cache / "0123abcd").write_text("from the cache")
    (cache / "more" / "text").write_text("from a linked folder")
    folder.mkdir()
    (folder / "book.txt").symlink_to(cache / "0123abcd")
    (folder / "copy.txt").symlink_to(cache / "0123abcd")
    (folder / "more").symlink_to(cache / "more")
    (cache / "more" / "loop").symlink_to(folder)
    (folder / "own.txt").symlink_to("own.txt")
    texts, summary = read(folder)
    assert texts == ["from the cache", "from a linked folder"]
    assert "skipped 3: copy.txt, more/loop (read already under another name), own.txt (" in summary


def test_the_summary_names_only_some_of_many_skipped_files(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("text")
    for number in range(100):
        (tmp_path / f"{number:03}\n.png").write_bytes(b"\0")
    summary = read(tmp_path)[1]
    assert "skipped 100: '000\\n.png', " in summary
    assert " more (binary; " in summary
    assert len(summary) < 200
    assert summary.isprintable()


def test_a_long_file_is_split_at_line_ends(tmp_path: Path) -> None:
    text = "".join(f"line {i}\n" for i in range(100_000))
    (tmp_path / "long.txt").write_text(text)
    parts = list(iter_files(tmp_path))
    assert "".join(parts) == text
    assert len(parts) == -(-len(text) // DOCUMENT_CHARS)
    assert all(part.endswith("\n") for part in parts)


def test_a_long_file_without_line_ends_is_split_too(tmp_path: Path) -> None:
    (tmp_path / "one_line.txt").write_text("x" * 3 * DOCUMENT_CHARS)
    parts = list(iter_files(tmp_path))
    assert sum(map(len, parts)) == 3 * DOCUMENT_CHARS
    assert max(map(len, parts)) <= DOCUMENT_CHARS + 64 * 1024


def test_each_line_of_a_jsonl_file_gives_a_text_of_its_own(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text(
        '\ufeff{"text": "\\ud83d"}\n{"id": 1, "text": "one\\ntwo"}\n\n{"text": "cut \\ud83d\\u0000"}\n', "utf-8"
    )
    (tmp_path / "long.jsonl").write_text(json.dumps({"text": "a line\n" * 50_000}))
    texts, summary = read(tmp_path)
    assert texts[:3] == ["\ufffd", "one\ntwo", "cut \ufffd\ufffd"]
    assert [len(text) > DOCUMENT_CHARS for text in texts[3:]] == [True, False]
    assert "skipped" not in summary


def test_lines_of_a_jsonl_file_without_text_are_skipped_and_the_file_is_named(tmp_path: Path) -> None:
    (tmp_path / "other.jsonl").write_text('{"content": "one"}\n[1]\n{"text": 2}\nno JSON\n' + "[" * 100_000)
    with pytest.raises(DataError, match=r'skipped 1: other.jsonl \(lines that are not like {"text": "…"} or '):
        read(tmp_path)
    (tmp_path / "some.jsonl").write_text('{"text": null}\n{"text": "good"}\n')
    texts, summary = read(tmp_path)
    assert texts == ["good"]
    assert summary.startswith("Read 1 file, ")
    assert "skipped 2: other.jsonl, some.jsonl (lines" in summary


def test_conversations_that_cannot_become_text_are_reported(tmp_path: Path) -> None:
    (tmp_path / "chats.jsonl").write_text('{"messages": []}\n' * 2)
    leaves_sandbox = "{{ dict[0].mro() }}"
    for template, reason in (("", "has no"), ("{{ raise_exception('') }}", "refuses"), (leaves_sandbox, "refuses")):
        with pytest.raises(DataError, match=rf"skipped 1: chats.jsonl \(conversations.* {reason}"):
            list(iter_files(tmp_path, chat_template=template))


@pytest.mark.parametrize("content", [None, b"", b"\0\1\2"])
def test_a_folder_without_text_is_refused(tmp_path: Path, content: bytes | None) -> None:
    if content is not None:
        (tmp_path / "file").write_bytes(content)
    with pytest.raises(DataError, match="holds no text"):
        list(iter_files(tmp_path))


def test_a_missing_folder_is_refused_before_the_first_text_is_read(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="does not exist"):
        iter_files(tmp_path / "nowhere")


def test_the_standard_library_gives_millions_of_characters_and_the_same_each_time() -> None:
    texts = list(iter_stdlib())
    assert texts == list(iter_stdlib())
    assert 6e6 < sum(map(len, texts)) < 25e6
    assert any("class JSONDecoder" in text for text in texts)
    assert max(map(len, texts)) <= DOCUMENT_CHARS + 64 * 1024
    assert not any("build_time_vars = {" in text for text in texts), "Python's build differs between machines"


def test_a_sample_takes_texts_at_equal_intervals() -> None:
    assert sample_texts(lambda: ["aaaa", "bbbb", "cccc", "dddd"], 8) == ["aaaa", "cccc"]
    assert sample_texts(lambda: ["a", "b"], 100) == ["a", "b"]
    short = "ab" * 70_000
    assert "".join(sample_texts(lambda: [short], 200_000)) == short, "a text that is short enough is not cut"
