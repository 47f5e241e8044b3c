"""Streams of bytes, and their decompression.

The compression is recognised by the first bytes, since an address may have no file name. The file classes of `bz2`,
`lzma` and `zstd` are not used: they end without an error at a damaged second part.
"""

import bz2
import lzma
import re
import zlib
from collections.abc import Callable, Iterable, Iterator
from compression import zstd
from io import BufferedReader, RawIOBase
from itertools import chain
from typing import Any

from model.data.reading.report import UnusableFileError

CHUNK_BYTES = 64 * 1024
COMPRESSED_SUFFIXES = (".gz", ".zst", ".zstd", ".xz", ".bz2")
_OUTPUT_BYTES = 2 * 1024 * 1024
"""More than a usual bzip2 block, so that its checksum is tested before its text is used."""
_ZSTD_OPTIONS: dict[int, int] = {zstd.DecompressionParameter.window_log_max: 31}
"""For files made with `zstd --long=31`."""


class _ChunkStream(RawIOBase):
    def __init__(self, chunks: Iterable[bytes]) -> None:
        self._chunks = filter(None, chunks)
        self._rest = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self._rest = self._rest or memoryview(next(self._chunks, b""))
        size = min(len(buffer), len(self._rest))
        buffer[:size] = self._rest[:size]
        self._rest = self._rest[size:]
        return size


def as_file(chunks: Iterable[bytes]) -> BufferedReader:
    """A file that reads the chunks one after the other."""
    return BufferedReader(_ChunkStream(chunks), CHUNK_BYTES)


def look_ahead(chunks: Iterator[bytes], num_bytes: int) -> tuple[bytes, Iterator[bytes]]:
    """The first `num_bytes` of a stream, and the whole stream."""
    head = bytearray()
    while len(head) < num_bytes and (chunk := next(chunks, None)) is not None:
        head += chunk
    return bytes(head[:num_bytes]), chain([bytes(head)], chunks)


def decompress(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """The content of a gzip, zstd, xz or bzip2 stream. Other streams are not changed.

    Raises:
        UnusableFileError: the stream is damaged or cut off.
    """
    head, chunks = look_ahead(chunks, 10)
    if head.startswith(b"\x1f\x8b"):
        return _parts(chunks, lambda: zlib.decompressobj(16 + zlib.MAX_WBITS), step_bytes=16 * 1024)
    if re.match(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18", head):  # a frame, or a skippable frame
        return _parts(chunks, lambda: zstd.ZstdDecompressor(options=_ZSTD_OPTIONS), step_bytes=CHUNK_BYTES)
    if head.startswith(b"\xfd7zXZ\0"):
        return _parts(chunks, lzma.LZMADecompressor, step_bytes=CHUNK_BYTES)
    if re.match(rb"BZh[1-9](1AY&SY|\x17rE8P\x90)", head):
        return _parts(chunks, bz2.BZ2Decompressor, step_bytes=CHUNK_BYTES)
    return chunks


def _parts(chunks: Iterator[bytes], new_decompressor: Callable[[], Any], *, step_bytes: int) -> Iterator[bytes]:
    """Decompresses any number of joined parts. Zeros between them are padding."""
    decompressor = None
    for data in (chunk[start : start + step_bytes] for chunk in chunks for start in range(0, len(chunk), step_bytes)):
        while data := data if decompressor else data.lstrip(b"\0"):
            decompressor = decompressor or new_decompressor()
            yield from _output(decompressor, data)
            if not decompressor.eof:
                break
            data = decompressor.unused_data
            decompressor = None
    if decompressor:
        raise UnusableFileError("the compressed data is cut off, so its end is lost; download or compress it again")


def _output(decompressor: Any, data: bytes) -> Iterator[bytes]:
    try:
        if isinstance(decompressor, bz2.BZ2Decompressor | lzma.LZMADecompressor | zstd.ZstdDecompressor):
            yield decompressor.decompress(data, _OUTPUT_BYTES)
            while not (decompressor.eof or decompressor.needs_input):
                yield decompressor.decompress(b"", _OUTPUT_BYTES)
        else:
            yield decompressor.decompress(data)
    except OSError, zlib.error, lzma.LZMAError, zstd.ZstdError:
        raise UnusableFileError(
            "the compressed data is damaged, so its end is lost; download or compress it again"
        ) from None
