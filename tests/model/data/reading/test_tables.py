"""Reading CSV and TSV files."""

import csv
import random
from io import StringIO
from pathlib import Path
from typing import Any

import pytest

from protocol.errors import DataError
from tests.model.data.reading.files import read, written

PAIRS = [(f"What does item {number} cost?", f"It costs {number} euros.") for number in range(300)]


def lines(pairs: list[tuple[str, str]], form: str) -> str:
    return "".join(form.format(*pair) + "\n" for pair in pairs)


def pairs_in(path: Path, *columns: str) -> tuple[list[tuple[str, ...]], str]:
    conversations, summary = read(path, *columns[1:], prompts=columns[:1])
    return [tuple(message["content"] for message in chat.messages) for chat in conversations], summary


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
    texts, summary = read(written(tmp_path / "a.csv", 'id,text\n1,"a\nb"\n2,with, comma\n3,good\n4,"open\n5,kept\n'))
    assert texts == ["a\nb", "good", "kept"]
    assert "skipped 1 record (a.csv line 4): not as many fields" in summary
    assert "skipped 1 record (a.csv line 6): a quote is not closed" in summary


def test_repeated_columns_and_empty_texts_are_reported(tmp_path: Path) -> None:
    texts, summary = read(written(tmp_path / "a.csv", "text,text\na,b\nc,\ufeff\n"))
    assert texts == ["b"]
    assert "only the last is read" in summary
    assert "(a.csv line 3): the text is empty" in summary


@pytest.mark.parametrize("start", [0, 100, pytest.param(9000, marks=pytest.mark.slow)])
@pytest.mark.parametrize("later", ['It has 13"', "No quote", 'Say "hi" twice', '"Open again'])
def test_a_stray_quote_in_a_tsv_file_swallows_no_row(tmp_path: Path, start: int, later: str) -> None:
    pairs = [*(PAIRS * 30)[:start], ("Who said it?", '"To be or not'), *PAIRS[:3], ("Screen?", later), *PAIRS]
    found, summary = pairs_in(written(tmp_path / "a.tsv", "question\tanswer\n" + lines(pairs, "{}\t{}")))
    assert found == pairs
    assert "skipped 0" in summary


@pytest.mark.parametrize(("between", "delimiter"), [("Why?,So\n", ","), ("", ","), ("", "\t")])
def test_quotes_around_several_rows_are_reported(tmp_path: Path, between: str, delimiter: str) -> None:
    content = f'question,answer\nWho?,"To be\n{between}Size?,13"\n'.replace(",", delimiter)
    _, summary = pairs_in(written(tmp_path / "a.csv", content))
    assert "(a.csv line 2): a quoted field spans lines that look like rows" in summary


@pytest.mark.parametrize(
    ("name", "top", "form"),
    [
        ("a.csv", "question, answer\n", '"{}", "{}"'),
        ("a.csv", "question,answer\n", '{}, "{}"'),
        ("a.csv", "question, answer\n", "{}, {}"),
        ("a.csv", '"question" , "answer" \n', '"{}" , "{}" '),
        ("a.csv", "'question','answer'\n", "'{}','{}'"),
        ("a.tsv", "question;answer\n", "{};{}"),
        ("a.csv", "question\tanswer\n", "{}\t{}"),
        ("a.csv", "# Exported: 2024-03-05\n# Source: shop\nquestion,answer\n", "{},{}"),
        ("a.csv", "Prices, by item\n\nQuestion,Answer\n", "{},{}"),
        ("a.csv", 'The "best FAQ\nquestion,answer\n', '{},"{}"'),
        ("a.csv", "Story\nquestion;answer\n", "{};{}"),
        ("a.csv", "My FAQ;;\n;;\nquestion;answer;\n", "{};{};\n;;"),
        ("a.csv", "sep=;\nquestion;answer\n", "{};{}"),
        ("a.csv", "question,answer\n", "{},{},"),
        ("a.csv", "| question | answer |\n|---|:-:|\n", "| {}   | {} |"),
        ("a.csv", "question  ,answer\n-----,-----\n", "{}   ,{}  "),
        ("a.csv", " question | answer\n------+-----\n", " {} | {}"),
        ("a.csv", "question,answer\n", "Answer,Question\n{1},{0}"),
        ("a.csv", "question,answer,\n", "{},{}"),
        ("a.csv", "question,answer\n", "{},{}\nquestion,answer"),
    ],
)
def test_a_table_as_people_save_it_gives_the_rows_of_its_clean_form(
    tmp_path: Path, name: str, top: str, form: str
) -> None:
    assert pairs_in(written(tmp_path / name, top + lines(PAIRS[:30], form)))[0] == PAIRS[:30]


@pytest.mark.parametrize(
    "top", ['"Question, in full";"Answer"', "Question, in full;Answer", 'A title; a date\n"Question,\nin full";Answer']
)
def test_a_name_may_contain_another_delimiter(tmp_path: Path, top: str) -> None:
    path = written(tmp_path / "a.csv", f"{top}\n" + lines(PAIRS, '"{}";"{}"'))
    assert pairs_in(path, "Question, in full", "Answer")[0] == PAIRS


def test_title_lines_are_counted_and_a_single_column_keeps_its_punctuation(tmp_path: Path) -> None:
    texts, summary = read(written(tmp_path / "a.csv", 'My poems\n\ntext\nOne; two\n"Three, four"\nFive; six\n'))
    assert texts == ["One; two", "Three, four", "Five; six"]
    assert "skipped 1 record (a.csv line 1): above the row with the names" in summary


WORDS = [
    "the",
    "cat",
    "it's",
    "sat,",
    "ran;",
    "3,5",
    '"mat"',
    '13"',
    "a|b",
    "'so'",
    "né",
    "漢字",
    "\\",
    "#",
    "x\ny",
    " in",
]


@pytest.mark.parametrize("seed", range(4))
def test_random_tables_in_random_dialects_are_read_back(tmp_path: Path, seed: int) -> None:
    draw = random.Random(seed)
    for _ in range(50):
        words = draw.sample(WORDS, draw.randint(2, len(WORDS)))
        names = draw.sample(["question", "answer", "id", "url"][: (width := draw.randint(2, 4))], width)
        rows = [
            {name: " ".join(draw.choices(words, k=draw.randint(1, 8))) for name in names}
            for _ in range(draw.choice([1, 3, 20]))
        ]
        delimiter = draw.choice(",;\t|")
        line_end = draw.choice(["\n", "\r\n"])
        text = StringIO(newline="")
        text.write(draw.choice(["", "", "Export", "Monday, 5 March\n", "A title" + delimiter * (width - 1)]) + line_end)
        quoting: Any = draw.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
        writer = csv.DictWriter(text, names, delimiter=delimiter, lineterminator=line_end, quoting=quoting)
        writer.writeheader()
        writer.writerows(rows)
        content = text.getvalue().encode(draw.choice(["utf-8", "utf-8-sig", "utf-16", "utf-32"]))
        found, _ = pairs_in(written(tmp_path / draw.choice(["a.csv", "a.tsv"]), content))
        assert found == [(row["question"], row["answer"]) for row in rows], text.getvalue()


def test_a_broken_quote_among_the_names_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="in the row with the names of the columns, a quote is not closed"):
        read(written(tmp_path / "a.csv", '"text\nOne\nTwo\n'))


@pytest.mark.parametrize("seed", range(4))
def test_random_tables_with_spaces_after_delimiters_or_without_quotes_are_read_back(tmp_path: Path, seed: int) -> None:
    draw = random.Random(seed)
    for _ in range(50):
        separator = draw.choice([", ", "; ", "| ", "\t"])
        words = [word for word in WORDS if separator != "\t" or word not in ("x\ny", '"mat"')]
        cells = [" ".join(draw.choices(words, k=draw.randint(1, 8))) for _ in range(draw.choice([2, 6, 40]))]
        saved = cells if separator == "\t" else ['"' + cell.replace('"', '""') + '"' for cell in cells]
        rows = [("question", "answer"), *zip(saved[::2], saved[1::2], strict=True)]
        content = lines(rows, "{}" + separator + "{}")
        found, _ = pairs_in(written(tmp_path / "a.tsv", content))
        assert found == list(zip(cells[::2], cells[1::2], strict=True)), content


@pytest.mark.parametrize("after", [[], PAIRS[:3]])
@pytest.mark.parametrize("code", ["if x:\n    a\tb", "if x:\na\tb", "if x:\n  a\tb\n  c\td"])
def test_a_quoted_tsv_cell_may_have_line_ends_and_tabs(tmp_path: Path, code: str, after: list[tuple[str, str]]) -> None:
    content = f'question\tanswer\nCode?\t"{code}"\n' + lines(after, "{}\t{}")
    assert pairs_in(written(tmp_path / "a.tsv", content))[0] == [("Code?", code), *after]


@pytest.mark.parametrize("form", ['"{},{}"', '"{}; {}"'])
def test_whole_lines_in_quotes_are_refused(tmp_path: Path, form: str) -> None:
    with pytest.raises(DataError, match="whole lines are in quotes"):
        read(written(tmp_path / "a.csv", lines([("question", "answer"), *PAIRS], form)))


def test_the_texts_of_a_single_column_are_not_taken_for_names(tmp_path: Path) -> None:
    texts = ["Good plot", "Too long", "Story", "Fine cast"]
    assert read(written(tmp_path / "a.csv", "\n".join(["Review", *texts])))[0] == texts
    with pytest.raises(DataError, match="put fields that contain the separator in quotes"):
        read(written(tmp_path / "a.csv", "Satz\n" + lines(PAIRS, "{}, {}")))
