"""Reading compressed files."""

import bz2
import gzip
import lzma
import random
import tracemalloc
from collections.abc import Callable
from compression import zstd
from pathlib import Path

import pytest

from model.data.reading.streams import decompress
from protocol.errors import DataError
from tests.model.data.reading.files import jsonl, read, written

COMPRESS: dict[str, Callable[[bytes], bytes]] = {
    "gz": gzip.compress,
    "zst": lambda data: zstd.compress(data, options={zstd.CompressionParameter.checksum_flag: 1}),
    "xz": lambda data: lzma.compress(data, preset=0),
    "bz2": bz2.compress,
}
TEXTS = [random.Random(seed).randbytes(100).hex() for seed in range(1500)]
LINES = jsonl(*({"text": text} for text in TEXTS)).encode()
pytestmark = pytest.mark.parametrize("suffix", COMPRESS)


def test_all_parts_of_a_compressed_file_are_read(tmp_path: Path, suffix: str) -> None:
    parts = [COMPRESS[suffix](part) for part in (LINES[:1001], b"", LINES[1001:])]
    assert read(written(tmp_path / f"a.jsonl.{suffix}", b"".join(parts)))[0] == TEXTS


def test_every_format_may_be_compressed(tmp_path: Path, suffix: str) -> None:
    for name, content in {
        "a.txt": b"one",
        "b.json": b'["two"]',
        "c.CSV": b"text\nthree",
        "d.tsv": b"text\nfour",
    }.items():
        written(tmp_path / f"{name}.{suffix}", COMPRESS[suffix](content))
    assert read(tmp_path)[0] == ["one", "two", "three", "four"]


@pytest.mark.slow_after(1)
def test_a_file_that_is_cut_off_or_damaged_is_reported(tmp_path: Path, suffix: str) -> None:
    whole = COMPRESS[suffix](LINES)
    middle = len(whole) // 2
    for content in (
        whole[:middle],
        whole[:-1],
        whole[:middle] + b"damage" + whole[middle + 6 :],
        whole + b"?" + whole[1:],
    ):
        with pytest.raises(DataError, match=r"cannot read a\.jsonl.*the compressed data is (cut off|damaged)"):
            read(written(tmp_path / f"a.jsonl.{suffix}", content))
    assert f"skipped 1 file (a.jsonl.{suffix}): the compressed data is damaged" in read(tmp_path)[1]


@pytest.mark.slow_after(1)
def test_a_small_file_that_expands_a_lot_does_not_fill_the_memory(suffix: str) -> None:
    content = COMPRESS[suffix](b"a" * 10_000_000) * 10
    tracemalloc.start()
    num_bytes = sum(map(len, decompress(iter([content]))))
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert num_bytes == 100_000_000
    assert peak_bytes < 40_000_000
