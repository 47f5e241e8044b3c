"""Reading PDF, Word, HTML and Excel files."""

import datetime
import gzip
import resource
import sys
import zipfile
from io import BytesIO
from pathlib import Path
from typing import Any
from unittest import mock

import openpyxl
import pytest

from model.data.reading import office, office_worker
from model.data.reading.office_worker import serve
from model.data.reading.options import ReadOptions
from model.data.reading.sources import Source, read_source
from protocol.errors import DataError
from protocol.helpers.child_process import Child
from tests.model.data.reading.files import pdf, pdf_of, read, turns, written

pytestmark = pytest.mark.slow

LOCK = f"/Encrypt<</Filter/Standard/V 1/R 2/P -4/O<{'1' * 64}>/U<{'2' * 64}>>>/ID[<00><00>]"


def docx(body: str) -> bytes:
    content = BytesIO()
    with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
        namespace = "http://schemas.openxmlformats.org/wordprocessingml/2006/main"
        archive.writestr("word/document.xml", f'<document xmlns="{namespace}"><body>{body}</body></document>')
    return content.getvalue()


def paragraph(text: str) -> str:
    return f"<p><r><t>{text}</t></r></p>"


def xlsx(**sheets: list[list[Any]]) -> bytes:
    book = openpyxl.Workbook()
    for title, rows in sheets.items():
        sheet = book.create_sheet(title)
        sheet.sheet_state = "hidden" if title == "secret" else "visible"
        for row in rows:
            sheet.append(row)
    content = BytesIO()
    book.save(content)
    return content.getvalue()


def test_a_folder_of_documents_gives_their_text(tmp_path: Path) -> None:
    row = f"<tbl><tr><tc>{paragraph('Kettle')}</tc><tc>{paragraph('9 €')}</tc></tr></tbl>"
    page = "<title>T</title><style>p{top:0}</style><nav>Home</nav><h1>Tea</h1><p>Milk &amp; <b>s</b>ugar<script>f()</script>"
    written(tmp_path / "a.PDF", pdf("Schöne Grüße\nfrom a ket-\ntle", "Page two"))
    written(tmp_path / "b.docx", docx(paragraph("Привет") + "<p><del><r><delText>gone</delText></r></del></p>" + row))
    written(tmp_path / "c.html", page)
    written(tmp_path / "download", pdf("No suffix"))
    texts, summary = read(tmp_path)
    assert [text.replace("\n\n", "\n") for text in texts] == [
        "Schöne Grüße\nfrom a kettle\nPage two\n",
        "Привет\nKettle  9 €\n",
        "Tea\nMilk & sugar\n",
        "No suffix\n",
    ]
    assert "from 4 files; repaired 0, skipped 0" in summary


@pytest.mark.parametrize(
    ("start", "encoding"),
    [
        ("", "utf-8"),
        ("", "utf-16"),
        ('<meta charset="windows-1251">', "cp1251"),
        ('<meta charset="windows-1251">', "utf-8"),
        ('<?xml version="1.0" encoding="koi8-r"?>', "koi8-r"),
    ],
)
def test_a_page_is_read_in_its_encoding(tmp_path: Path, start: str, encoding: str) -> None:
    assert read(written(tmp_path / "a.html", f"{start}<p>Привет</p>".encode(encoding)))[0] == ["Привет\n"]


@pytest.mark.parametrize(
    ("suffix", "content", "reason"),
    [
        ("pdf", pdf(""), "it has no text; if it has pictures of text, run text recognition"),
        ("pdf", pdf("Secret", trailer=LOCK), "it has a password"),
        ("pdf", pdf("Cut off")[:60], "damaged"),
        ("docx", docx(paragraph("Cut off"))[:60], "damaged"),
        ("docx", b"\xd0\xcf\x11\xe0\0", "it has a password or an old format"),
        ("xlsx", b"a,b", "damaged"),
        ("html", "<p>Привет".encode("cp1251"), "not UTF-8"),
        ("html", b"<script>f()</script>", "it has no text"),
        ("rtf", rb"{\rtf1 Hello}", "this format is not read; save it as .docx"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_each_unusable_document_is_named(tmp_path: Path, suffix: str, content: bytes, reason: str) -> None:
    for name in "abc":
        path = written(tmp_path / f"{name}.{suffix}", content)
    written(tmp_path / "good.txt", "good")
    texts, summary = read(tmp_path)
    assert texts == ["good"]
    assert f"skipped 3 files (first: a.{suffix}; also b.{suffix}, c.{suffix}): {reason}" in summary
    with pytest.raises(DataError, match=reason):
        read(path)


def test_a_pdf_with_scanned_pages_is_named(tmp_path: Path) -> None:
    texts, summary = read(written(tmp_path / "a.pdf", pdf("Cover", "", "")))
    assert texts == ["Cover\n"]
    assert "(a.pdf): pages without readable text are left out" in summary


@pytest.mark.parametrize(
    ("name", "package"),
    [("a.pdf", "pypdfium2"), ("a.docx", "mammoth"), ("a.htm", "inscriptis"), ("a.xlsx", "openpyxl")],
)
def test_a_folder_is_not_read_without_the_library(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, package: str
) -> None:
    written(tmp_path / name, "content")
    written(tmp_path / "b.txt", "text")
    monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(DataError, match=rf"needs the package {package}; .* pip install .*{package}"):
        read(tmp_path)


def test_source_code_with_a_few_pages_is_read_without_the_library(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("a.py", "b.py", "c.js", "d.css", "index.html"):
        written(tmp_path / name, "code")
    monkeypatch.setitem(sys.modules, "inscriptis", None)
    texts, summary = read(tmp_path)
    assert texts == ["code"] * 4
    assert "(index.html): reading HTML and Word files needs the package inscriptis" in summary


def test_a_page_with_unclosed_tags_is_read_to_its_end(tmp_path: Path) -> None:
    assert read(written(tmp_path / "a.html", "<font>line<br>" * 400))[0] == ["line\n" * 400]


def test_a_page_can_hide_text_but_not_make_it_larger(tmp_path: Path) -> None:
    page = '<p>a<p style="padding-left:9999em">b<p style="top:0; DISPLAY: none">c'
    assert read(written(tmp_path / "a.html", page))[0] == ["a\n\nb\n"]


def test_files_that_unpack_to_too_much_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bomb = docx(paragraph("a" * 2**24))
    for name in ("a.docx", "a.xlsx"):
        with pytest.raises(DataError, match="unpacks to over 100 times its size"):
            read(written(tmp_path / name, bomb))
    with pytest.raises(DataError, match="unpacks to over 100 times its size"):
        read(written(tmp_path / "a.html.gz", gzip.compress(b"a" * (2**24 + 1))))
    monkeypatch.setattr(office, "_MAX_FILE_BYTES", 1000)
    with pytest.raises(DataError, match="larger than"):
        read(written(tmp_path / "a.html.gz", gzip.compress(b"a" * 1001)))


def test_a_sheet_ends_at_the_last_row_that_excel_has(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(office_worker, "_MAX_SHEET_ROWS", 2)
    [sheet] = office_worker.parse(xlsx(one=[["text"], ["Hi"], ["beyond"]]), ".xlsx")["sheets"]
    assert sheet["rows"] == [(2, ["Hi"])]


def test_a_long_table_in_a_web_page_is_read_whole(tmp_path: Path) -> None:
    rows = "".join(f"<tr><td>row {number}<td>{'word ' * 120}" for number in range(2000))
    texts, _ = read(written(tmp_path / "a.html", f"<table>{rows}</table>".encode()))
    assert "".join(texts).count("word") == 120 * 2000


def test_a_sheet_is_a_table(tmp_path: Path) -> None:
    rows: list[list[Any]] = [
        ["Support log"],
        [],
        [None, "customer", "agent"],
        [None, "Когда?", datetime.date(2020, 1, 2)],
    ]
    rows += [[None, "How much?", 0.1 + 0.2], [None, "How many?", 3.0]]
    path = written(tmp_path / "a.xlsx", xlsx(log=rows))
    with pytest.raises(DataError, match="--prompt-column customer --answer-column agent`"):
        read(path)
    conversations, summary = read(path, "agent", prompts=["customer"])
    assert list(map(turns, conversations)) == [
        ["user: Когда?", "*assistant: 2020-01-02"],
        ["user: How much?", "*assistant: 0.3"],
        ["user: How many?", "*assistant: 3"],
    ]
    assert "(a.xlsx sheet log line 1): above the row with the names" in summary


def formatted_answers(path: Path, cells: list[tuple[Any, str, str]], *where: str) -> list[str]:
    book = openpyxl.Workbook()
    book.active.append(["question", "answer"])
    for line, (value, code, _) in enumerate(cells, 2):
        book.active.append(["What?", value])
        book.active.cell(line, 2).number_format = code
    book.save(path)
    conversations: Any = read_source(Source(str(path)), reading=ReadOptions.parse(where=where))
    return [turns(conversation)[1].removeprefix("*assistant: ") for conversation in conversations]


def test_each_row_of_a_merged_cell_has_its_value(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(office_worker, "CHUNK_BYTES", 7)  # so that every tag is cut
    rows: list[list[Any]] = [["Title"], ["request", "label"], ["a", "refund"], ["b"], ["c"], ["d"], ["e", "stock"], []]
    book = openpyxl.load_workbook(BytesIO(xlsx(log=rows)))
    for merged in ("A1:B1", "B3:B5", "A7:A8", "B7:B8"):
        book["log"].merge_cells(merged)
    book.save(content := BytesIO())
    [sheet] = office_worker.parse(content.getvalue(), ".xlsx")["sheets"]
    assert sheet["columns"] == ["request", "label"]
    assert [cells for _, cells in sheet["rows"]] == [*([text, "refund"] for text in "abc"), ["d", ""], ["e", "stock"]]


def test_a_heading_of_two_rows_does_not_become_an_example() -> None:
    book = openpyxl.load_workbook(BytesIO(xlsx(log=[["text", "note"], [None, "author"], ["Hi", "me"]])))
    book["log"].merge_cells("A1:A2")
    book.save(content := BytesIO())
    [sheet] = office_worker.parse(content.getvalue(), ".xlsx")["sheets"]
    assert [cells[0] for _, cells in sheet["rows"]] == ["", "Hi"]


def test_cells_are_read_as_excel_shows_them(tmp_path: Path) -> None:
    day = datetime.date(2024, 3, 5)
    cells = [
        (0.05, "0 %", "5 %"),
        (0.0525, "0.0%", "5.3%"),
        (420, "00000", "00420"),
        (2.675, "0.00", "2.68"),
        (1234567, "#,##0", "1,234,567"),
        (1234.5, r"#,##0.00\ [$€-407]", "1,234.50 €"),
        (-3, r'_("$"* #,##0.00_);_("$"* \(#,##0.00\);_("$"* "-"??_);_(@_)', "$(3.00)"),
        (5, '0 "days"', "5 days"),
        (True, "General", "TRUE"),
        (day, "dd.mm.yyyy", "05.03.2024"),
        (day, r'd\. mmmm yyyy "A.D."', "5. March 2024 A.D."),
        (datetime.time(14, 7), "h:mm AM/PM", "2:07 PM"),
        (datetime.time(0, 1, 2, 500_000), "mm:ss.0", "01:02.5"),
        (datetime.timedelta(hours=30, minutes=20), "[h]:mm", "30:20"),
        (day, "mm-dd-yy", "2024-03-05"),  # the reader's default format
        (4006381333931, "General", "4006381333931"),
        (1e300, "0.00", "1e+300"),
        ("007", "0.00", "007"),
    ]
    assert formatted_answers(tmp_path / "a.xlsx", cells) == [shown for _, _, shown in cells]


def test_a_condition_compares_the_value_of_a_formatted_cell(tmp_path: Path) -> None:
    cells = [(price, '"$"#,##0', "") for price in (999.9, 1200)]
    assert formatted_answers(tmp_path / "a.xlsx", cells, "answer>=1000") == ["$1,200"]


def test_sheets_and_columns_that_are_not_read_are_named(tmp_path: Path) -> None:
    table = [["Question", "Answer"], ["Hi", "Hello", "a remark"]]
    path = written(tmp_path / "a.xlsx", xlsx(one=table, sums=[["x"], [1]], secret=table, two=table))
    conversations, summary = read(path)
    assert list(map(turns, conversations)) == [["user: Hi", "*assistant: Hello"]] * 2
    for named in ("sheet sums): no column holds text", "sheet secret): a hidden sheet", "not read: 'c'"):
        assert named in summary


def nested_forms() -> bytes:
    """A PDF in which each of nine forms draws the next one ten times."""
    page = "<</Type/Page/Parent 2 0 R/MediaBox[0 0 99 99]/Contents 4 0 R/Resources<</XObject<</X 5 0 R>>>>>>"
    objects = ["<</Type/Catalog/Pages 2 0 R>>", "<</Type/Pages/Kids[3 0 R]/Count 1>>", page]
    for stream in ["/X Do " * 10] * 9 + ["BT /F 9 Tf " + "(hello) Tj " * 100 + "ET"]:
        form = f"/Subtype/Form/BBox[0 0 99 99]/Resources<</XObject<</X {len(objects) + 2} 0 R>>>>"
        objects.append(f"<<{form}/Length {len(stream)}>>stream\n{stream}\nendstream")
    return pdf_of(objects)


@pytest.mark.parametrize("suffix", ["pdf", "docx", "html", "xlsx"])
def test_a_crafted_file_is_skipped_by_name_and_the_next_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, suffix: str
) -> None:
    monkeypatch.setattr(office, "_MEMORY_BYTES", (2**28, 0, 2**28))  # lower limits are reached sooner
    monkeypatch.setattr(office, "_REPLY_BYTES", (2**20, 0, 2**20))
    monkeypatch.setattr(office, "_CPU_S", (4.0, 0.0, 4.0))
    if suffix == "xlsx":  # each row is filled up to the width of the table
        content = xlsx(one=[[1] * 700, *[[1, 1]] * 700])
    elif suffix == "html":  # each line is padded to the width of the column
        content = f"<table><tr><td>{'a' * 50_000}{'<br>b' * 20_000}<td>c</table>".encode()
    else:
        content = nested_forms() if suffix == "pdf" else docx("<p/>" * 4_000_000)
    written(tmp_path / f"a.{suffix}", content)
    written(tmp_path / "b.pdf", pdf("Good"))
    texts, summary = read(tmp_path)
    assert texts == ["Good\n"]
    assert f"(a.{suffix}): reading it takes too much memory or time" in summary


def test_the_cpu_time_for_a_file_is_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(office, "_CPU_S", (0.001, 0.0, 0.001))
    with pytest.raises(DataError, match="too much memory or time"):
        read(written(tmp_path / "a.html", "<p>slow" * 100_000))
    with mock.patch("subprocess.Popen", side_effect=AssertionError), pytest.raises(DataError, match="too much memory"):
        read(tmp_path / "a.html")  # it is not tried again


def test_equations_are_kept_and_embedded_objects_are_reported(tmp_path: Path) -> None:
    a, b = (f"<r><t>{letter}</t></r>" for letter in "ab")
    power = f"<sSup><e><d><dPr><begChr val='['/></dPr><e>{a}</e></d></e><sup>{b}</sup></sSup>"
    fraction = f"<f><num>{power}<del>{a}</del></num><den><rad><deg/><e>{b}</e></rad></den></f>"
    math = 'xmlns="http://schemas.openxmlformats.org/officeDocument/2006/math"'
    body = f"<p><r><t>It is </t></r><oMath {math}>{fraction}</oMath><r><object><OLEObject/></object></r></p>"
    body += f"<p><oMathPara {math}><oMath><nary><sub>{a}</sub><sup/><e>{b}</e></nary></oMath></oMathPara></p>"
    texts, summary = read(written(tmp_path / "a.docx", docx(body)))
    assert texts == ["It is $\\frac{[a)^{b}}{\\sqrt{b}}$\n\n$∫_{a} b$\n"]
    assert "(a.docx): equations are written" in summary
    assert "(a.docx): embedded objects, such as old equations, are left out" in summary


def test_a_process_that_cannot_start_is_reported(tmp_path: Path) -> None:
    with (
        mock.patch("subprocess.Popen", side_effect=BlockingIOError),
        pytest.raises(DataError, match="cannot start a process"),
    ):
        read(written(tmp_path / "a.html", "<p>No process"))


def test_a_process_that_keeps_much_memory_is_replaced(tmp_path: Path) -> None:
    for name in "ab":
        written(tmp_path / f"{name}.docx", docx(paragraph(name)))
    with (
        mock.patch("psutil.Process.memory_info", return_value=mock.Mock(rss=1 << 40)),
        mock.patch.object(office, "Child", wraps=Child) as started,
    ):
        assert read(tmp_path)[0] == ["a\n", "b\n"]
    assert started.call_count == 2


def test_a_broken_library_is_not_blamed_on_the_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    written(tmp_path / "openpyxl.py", "raise ImportError('broken')")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(DataError, match=r"a library cannot be loaded \(broken\)"):
        read(written(tmp_path / "a.xlsx", xlsx(sheet=[["text"], ["No library"]])))


def test_a_web_page_is_recognised_without_a_suffix(tmp_path: Path) -> None:
    assert read(written(tmp_path / "index", "<!DOCTYPE html><p>Tea"))[0] == ["Tea\n"]


def test_the_memory_for_a_file_is_limited_before_it_is_received() -> None:
    with (
        mock.patch("model.data.reading.office_worker.receive", side_effect=[[".pdf", 1234, 1.0], EOFError]),
        mock.patch("model.data.reading.office_worker.signal"),
        mock.patch("resource.setrlimit") as set_limit,
        pytest.raises(EOFError),
    ):
        serve()
    set_limit.assert_called_with(resource.RLIMIT_AS, (1234, mock.ANY))
