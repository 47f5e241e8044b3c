"""The report of what was read, repaired and skipped."""

from model.data.documents import Conversation, SourcePlace
from model.data.reading.report import ReadReport


def test_each_reason_has_a_line_with_its_count_and_first_place() -> None:
    report = ReadReport(num_files=3, num_records=9992, num_bytes=12_300_000)
    report.repair("fixed", SourcePlace("a.txt"))
    report.drop("refused", Conversation([], None, (), SourcePlace("a.jsonl", 7)))
    report.drop("refused", Conversation([], None, (), SourcePlace("b.jsonl", 1)))
    assert report.lines() == [
        "Read 9,990 records (12.3 MB) from 3 files; repaired 1, skipped 2",
        "repaired 1 file (a.txt): fixed",
        "skipped 2 records (first: a.jsonl line 7): refused",
    ]


def test_many_distinct_reasons_give_few_printable_lines_and_hide_no_other_kind() -> None:
    report = ReadReport()
    for number in range(1000):
        report.skip(f"unknown role '\x1b[2J{number}'", SourcePlace("a\n", number + 1))
    report.skip("damaged", SourcePlace("b"))
    for number in range(1000):
        report.skip(f"{number} {'x' * 1000}", SourcePlace("c", 1))
    lines = report.lines()
    assert "skipped 995 records (first: a\\n line 6): unknown role (others)" in lines
    assert "skipped 1 file (b): damaged" in lines
    assert sum(int(line.split()[1]) for line in lines[1:]) == report.num_skipped == 2001
    assert len(lines) < 50
    assert all(line.isprintable() and len(line) < 500 for line in lines)
