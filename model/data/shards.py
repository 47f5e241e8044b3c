"""Shards: the pieces of tokenised training data that peers fetch from each other.

Each document is tokenised and followed by the end-of-text token. Documents are sorted by their SHA-256, which shuffles
them in the same way on every machine. Some whole documents are held out for validation. Duplicates have the same hash,
so no held-out document is also trained on. Long documents are then cut into pieces, which are shuffled, too. Otherwise a
shard might contain only a few books, and a peer would learn their style instead of the language.

A hash of run, peer and round decides which shard a peer reads. So no node has to assign shards, and two peers seldom
read the same tokens at the same time.
"""

import hashlib
import math
import struct
import sys
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from typing import IO, Any, NamedTuple, Self

import numpy as np
import numpy.typing as npt

from model.tokenizer import Tokenizer
from protocol.errors import DataError

Tokens = npt.NDArray[np.unsignedinteger[Any]]

_BATCH_DOCUMENTS = 16
"""Documents that are tokenised at once. Each may need several megabytes."""
_MAX_SHARDS = 1 << 20
_INDEX_MAGIC = b"llm-node shards1"
_INDEX_ENTRY = struct.Struct("<32sQ")


def token_dtype(vocab_size: int) -> np.dtype[Any]:
    """The type of stored tokens: little-endian uint16 for vocabularies of up to 65,536 tokens, else uint32."""
    return np.dtype("<u2") if vocab_size <= 1 << 16 else np.dtype("<u4")


def decode_tokens(data: bytes | bytearray | memoryview, vocab_size: int) -> Tokens:
    """Read the bytes of a shard or of the held-out set, without copying them.

    Raises:
        DataError: the length is not a whole number of tokens, or a token is outside the vocabulary.
    """
    dtype = token_dtype(vocab_size)
    if len(data) % dtype.itemsize:
        raise DataError(f"token data of {len(data)} bytes is cut off; fetch it again")
    tokens: Tokens = np.frombuffer(data, dtype=dtype)
    if tokens.size and int(tokens.max()) >= vocab_size:
        raise DataError("token data has tokens outside the vocabulary; it was made with another tokenizer")
    return tokens


class Dataset(NamedTuple):
    """The result of `build_dataset`."""

    shards: Iterator[bytes]
    heldout: bytes


class _Document(NamedTuple):
    digest: bytes
    start: int
    num_tokens: int


def build_dataset(
    texts: Iterable[str],
    tokenizer: Tokenizer,
    *,
    vocab_size: int,
    shard_tokens: int,
    heldout_tokens: int,
    extra_tokens: int = 0,
    piece_tokens: int = sys.maxsize,
) -> Dataset:
    """Tokenise texts into training shards and a held-out set.

    Tokens are written to a temporary file, so that memory holds only one batch of documents, one shard, and about 350
    bytes for each document.

    Args:
        vocab_size: the model's vocabulary, which may be larger than the tokenizer's.
        shard_tokens: most tokens per shard. All shards are about equally long. Peers use each of them equally often, so the
            text of a short one would be repeated more. 0 if only the held-out set is needed.
        heldout_tokens: exact size of the held-out set. For shards, the text must be at least twice as long.
        extra_tokens: the held-out set gets up to this many further tokens, if the text is long enough.
        piece_tokens: longer documents are cut into pieces of this length.

    Returns:
        The shards, made one at a time while the caller iterates over them, and the held-out tokens.

    Raises:
        DataError: the text is too short, or the temporary file cannot be written.
    """
    dtype = token_dtype(vocab_size)
    with _temporary_file() as file:
        documents = _tokenise(texts, tokenizer, file, dtype)
        total = sum({document.digest: document.num_tokens for document in documents}.values())
        if total < (needed := heldout_tokens * (2 if shard_tokens else 1)):
            raise DataError(
                f"the text has only {total} tokens (duplicates count once), but testing the model on "
                f"{heldout_tokens} needs {needed}; add text, or lower --heldout-tokens"
            )
        tokens = np.memmap(file, dtype=dtype, mode="r")  # stays readable after the file is closed
    heldout, training = _split(sorted(documents), heldout_tokens + min(extra_tokens, (total - needed) // 2))
    num_tokens = sum(document.num_tokens for document in training)
    num_shards = max(1, math.ceil(num_tokens / shard_tokens) if shard_tokens else 1)
    shard_tokens = max(1, math.ceil(num_tokens / num_shards))
    held = np.concatenate([tokens[document.start : document.start + document.num_tokens] for document in heldout])
    return Dataset(_shards(tokens, sorted(_pieces(training, piece_tokens)), shard_tokens), held.tobytes())


@contextmanager
def _temporary_file() -> Iterator[IO[bytes]]:
    """A temporary file. An OSError while it is in use, as when the disk is full, becomes a DataError."""
    try:
        with tempfile.TemporaryFile() as file:
            yield file
    except OSError as error:
        raise DataError(
            f"cannot write the tokens to a temporary file: {error.strerror}; "
            "free some space, or set TMPDIR to a folder with more space"
        ) from None


def _tokenise(texts: Iterable[str], tokenizer: Tokenizer, file: IO[bytes], dtype: np.dtype[Any]) -> list[_Document]:
    documents: list[_Document] = []
    iterator = iter(texts)
    start = 0
    while batch := list(islice(iterator, _BATCH_DOCUMENTS)):
        for text, ids in zip(batch, tokenizer.encode_many(batch), strict=True):
            file.write(np.array([*ids, tokenizer.eot_id], dtype=dtype).data)
            documents.append(_Document(hashlib.sha256(text.encode()).digest(), start, len(ids) + 1))
            start += len(ids) + 1
    file.flush()
    return documents


def _split(documents: list[_Document], heldout_tokens: int) -> tuple[list[_Document], list[_Document]]:
    """Split the documents into held-out ones and training ones.

    Documents are held out until they have enough tokens, the short ones first. Of long ones only the beginning is taken, so
    that the held-out set is varied. The rest is for training.
    """
    limit = max(1, heldout_tokens // 4)
    heldout: dict[bytes, _Document] = {}
    missing = heldout_tokens
    for most in (limit, heldout_tokens):  # if there are too few documents, more of each is taken
        for document in sorted(documents, key=lambda document: document.num_tokens > limit):
            held = heldout[document.digest].num_tokens if document.digest in heldout else 0
            if (more := min(missing, most - held, document.num_tokens - held)) > 0:
                heldout[document.digest] = document._replace(num_tokens=held + more)
                missing -= more
    training = []
    for digest, start, num_tokens in documents:
        cut = heldout[digest].num_tokens if digest in heldout else 0
        if cut < num_tokens:
            training.append(_Document(digest, start + cut, num_tokens - cut))
    return list(heldout.values()), training


def _pieces(documents: list[_Document], piece_tokens: int) -> Iterator[_Document]:
    """Cut documents into pieces. Each piece gets a different hash, so sorting by hash shuffles them."""
    for digest, start, num_tokens in documents:
        for offset in range(0, num_tokens, piece_tokens):
            yield _Document(digest, start + offset, min(piece_tokens, num_tokens - offset))
            digest = hashlib.sha256(digest).digest()


def _shards(tokens: Tokens, documents: list[_Document], shard_tokens: int) -> Iterator[bytes]:
    parts: list[Tokens] = []
    missing = shard_tokens
    for document in documents:
        rest = tokens[document.start : document.start + document.num_tokens]
        while rest.size >= missing:
            yield np.concatenate([*parts, rest[:missing]]).tobytes()
            rest = rest[missing:]
            parts = []
            missing = shard_tokens
        parts.append(rest)
        missing -= rest.size
    if missing < shard_tokens:
        yield np.concatenate(parts).tobytes()


@dataclass(frozen=True)
class ShardIndex:
    """All shards of a run in order, each as (blob id, number of tokens).

    Peers fetch the packed index as a blob; its id is in the manifest. The format is 16 bytes of magic, the number of
    shards as u32, and for each shard its hash (32 bytes) and its number of tokens (u64), all little-endian.
    """

    entries: tuple[tuple[str, int], ...]

    def pack(self) -> bytes:
        """The index as bytes."""
        assert 0 < len(self.entries) <= _MAX_SHARDS
        parts = [_INDEX_ENTRY.pack(bytes.fromhex(blob), num_tokens) for blob, num_tokens in self.entries]
        return _INDEX_MAGIC + len(parts).to_bytes(4, "little") + b"".join(parts)

    @classmethod
    def unpack(cls, data: bytes) -> Self:
        """Read an index.

        Raises:
            DataError: wrong magic, count or length, no shards, or an empty shard.
        """
        head = len(_INDEX_MAGIC) + 4
        count = int.from_bytes(data[len(_INDEX_MAGIC) : head], "little")
        if not data.startswith(_INDEX_MAGIC) or not 0 < count <= _MAX_SHARDS:
            raise DataError("shard index has an unknown format; fetch it again")
        if len(data) != head + count * _INDEX_ENTRY.size:
            raise DataError("shard index is cut off or too long; fetch it again")
        entries = tuple((digest.hex(), size) for digest, size in _INDEX_ENTRY.iter_unpack(memoryview(data)[head:]))
        if min(size for _, size in entries) < 1:
            raise DataError("shard index names an empty shard; its publisher must make it again")
        return cls(entries)


def assigned_shard(run: str, peer: str, round: int, part: int, num_shards: int) -> int:
    """The number of the shard that a peer reads: SHA-256 of run, peer, round and part, modulo the number of shards.

    Args:
        part: number of shards that the peer has already used up in this round.
    """
    place = f"{round}\0{part}" if part else round
    digest = hashlib.sha256(f"llm-node:shard\0{run}\0{peer}\0{place}".encode()).digest()
    return int.from_bytes(digest, "big") % num_shards
