"""A short run prepares only a sample of large data."""

import re
from collections import Counter
from pathlib import Path
from unittest.mock import Mock

import pytest

from bootstrap.creation.new_run import run_data
from bootstrap.creation.run_length import RunLength
from model.data.sampling import fair_sample
from model.data.token_file import temporary_token_file
from model.data.tokenizer import Tokenizer
from protocol.errors import UserError
from tests.bootstrap.creation.prepared import prepare
from tests.bootstrap.creation.requests import request
from tests.model.data.reading.server import Page, serving

SHORT = RunLength(tokens=100_000)


@pytest.fixture(autouse=True)
def quick_tokenizer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bootstrap.creation.run_data.TOKENIZER_SAMPLE_CHARS", 1 << 16)


def book(path: Path, num_lines: int) -> Path:
    path.write_text("".join(f"this is line {number:06} of the book {path.stem}\n" for number in range(num_lines)))
    return path


@pytest.mark.slow
def test_a_sample_suffices_and_is_even_and_repeatable(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = book(tmp_path / "long.txt", 550_000)
    sizes: list[int] = []
    encode = Tokenizer.encode_many

    def counting(tokenizer: Tokenizer, texts: list[str]) -> list[list[int]]:
        sizes.extend(map(len, texts))
        return encode(tokenizer, texts)

    monkeypatch.setattr(Tokenizer, "encode_many", counting)
    made = prepare(tmp_path, path, length=SHORT)
    assert sum(sizes) < path.stat().st_size / 10
    assert 100_000 < made.manifest.data.train_tokens < 300_000
    assert made.manifest.data.heldout_tokens == 100_000 // 64
    fifths = Counter(int(number) // 110_000 for number in re.findall(r"line (\d{6}) ", made.trained))
    assert all(0.14 < fifths[fifth] / fifths.total() < 0.26 for fifth in range(5))
    assert "spread over the whole source, which suffices for --tokens" in made.report
    assert prepare(tmp_path, path, length=SHORT).manifest == made.manifest


@pytest.mark.parametrize(("weights", "fraction"), [(("", ""), 0.25), ((":0.7", ":0.3"), 0.7)])
@pytest.mark.slow
def test_samples_keep_the_shares_of_their_sources(tmp_path: Path, weights: tuple[str, str], fraction: float) -> None:
    small = f"{book(tmp_path / 'a.txt', 20_000)}{weights[0]}"
    large = f"{book(tmp_path / 'b.txt', 60_000)}{weights[1]}"
    made = prepare(tmp_path, small, large, length=SHORT)
    assert made.trained.count("book a") / made.trained.count("book") == pytest.approx(fraction, abs=0.03)
    assert 100_000 < made.manifest.data.train_tokens < 300_000
    assert max(result.epochs for result in made.data.results) == 1


@pytest.mark.slow
def test_of_a_download_only_the_beginning_is_prepared(tmp_path: Path) -> None:
    with serving({"/a.txt": Page(book(tmp_path / "a.txt", 60_000).read_bytes())}) as address:
        made = prepare(tmp_path, f"{address}/a.txt", length=SHORT)
    assert 100_000 < made.manifest.data.train_tokens < 500_000
    assert "Only its beginning was read" in made.report


def test_alternating_records_are_sampled_fairly_and_a_sample_is_never_empty() -> None:
    sample = list(fair_sample(["a", "b"] * 5000, fraction=0.1, chunk_chars=100))
    assert len(sample) == 1000
    assert 450 < sample.count("a") < 550
    assert list(fair_sample(["a"], fraction=0.001, chunk_chars=100)) == ["a"]


@pytest.mark.slow
def test_a_weight_that_leaves_no_sequence_of_a_sample_is_refused(tmp_path: Path) -> None:
    rare = f"{book(tmp_path / 'a.txt', 2000)}:0.00001"
    large = f"{book(tmp_path / 'b.txt', 30_000)}:0.99999"
    with pytest.raises(UserError, match="raise its weight or --tokens"):
        prepare(tmp_path, rare, large, length=SHORT)


def test_a_later_part_may_have_no_document_of_a_small_source(tmp_path: Path) -> None:
    (reader,) = run_data(request(book(tmp_path / "a.txt", 1)))._trained
    reader.span = 0.999, 1.0
    encoder = Mock()
    with temporary_token_file(2) as file:
        reader.tokenise_more(encoder, file=file, number=0, heldout=Mock())
    encoder.encode.assert_not_called()  # it refuses a source without documents
