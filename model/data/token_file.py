"""Keeps tokenised documents on disk, drops duplicates, and shuffles them, in constant memory.

The tokens are appended to one temporary file. A temporary SQLite database lists the documents by their hash. So a
duplicate is found at once, and the order of the hashes is a shuffle that is the same on every machine.
"""

import hashlib
import os
import sqlite3
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from typing import IO, NamedTuple

from model.data.documents import Document
from model.data.encoding import Encoded, Question
from protocol.errors import DataError


class Piece(NamedTuple):
    """A document or a part of one. `start` is the position of its first token in the file."""

    digest: bytes
    start: int
    num_tokens: int
    is_conversation: bool

    def first(self, num_tokens: int) -> "Piece":
        """Its first tokens."""
        return self._replace(num_tokens=min(num_tokens, self.num_tokens))

    def after(self, num_tokens: int) -> "Piece":
        """What follows its first tokens."""
        return Piece(self.digest, self.start + num_tokens, self.num_tokens - num_tokens, self.is_conversation)


class TokenFile:
    """The documents of all sources of a run. Use `temporary_token_file` to make one."""

    def __init__(self, file: IO[bytes], index: sqlite3.Connection, token_bytes: int) -> None:
        self._file = file
        self._index = index
        self._token_bytes = token_bytes
        self._num_tokens = 0
        self._has_reserved = False
        index.execute("PRAGMA journal_mode = OFF")
        index.execute(
            "CREATE TABLE documents (digest PRIMARY KEY, start, size, is_conversation, source, question, question_start) "
            "WITHOUT ROWID"
        )
        index.execute("CREATE TABLE reserved (digest PRIMARY KEY) WITHOUT ROWID")
        index.execute("CREATE TABLE pieces (digest, start, size, is_conversation)")

    def add(self, document: Encoded, source: int) -> bool:
        """Store a document of the source with this number. Returns False for a duplicate, which is not stored."""
        row = (
            document.digest,
            self._num_tokens,
            len(document.tokens),
            document.is_conversation,
            source,
            *document.question,
        )
        if not self._index.execute("INSERT OR IGNORE INTO documents VALUES (?, ?, ?, ?, ?, ?, ?)", row).rowcount:
            return False
        self._file.write(document.tokens.data)
        self._num_tokens += len(document.tokens)
        return True

    def documents(self, source: int) -> Iterator[Piece]:
        """The documents of a source in the order of their hashes."""
        query = "SELECT digest, start, size, is_conversation FROM documents WHERE source = ? ORDER BY digest"
        return map(Piece._make, self._index.execute(query, (source,)))

    def reserve(self, document: Document) -> None:
        """Remember a document that must not be trained. It need not be tokenised."""
        self._has_reserved = True
        self._index.execute("INSERT OR IGNORE INTO reserved VALUES (?)", (_digest(document),))

    def is_reserved(self, document: Document) -> bool:
        query = "SELECT 1 FROM reserved WHERE digest = ?"
        return self._has_reserved and bool(self._index.execute(query, (_digest(document),)).fetchone())

    def question(self, piece: Piece) -> Question:
        """The question of the document that a piece belongs to."""
        query = "SELECT question, question_start FROM documents WHERE digest = ?"
        return Question(*self._index.execute(query, (piece.digest,)).fetchone())

    def questions(self, source: int) -> Iterator[tuple[bytes, bytes]]:
        """The hash of each conversation of a source that has a question, and the hash of that question."""
        return self._index.execute(
            "SELECT digest, question FROM documents WHERE source = ? AND question != x''", (source,)
        )

    def is_whole(self, piece: Piece) -> bool:
        """Whether a piece is a whole document."""
        query = "SELECT 1 FROM documents WHERE digest = ? AND size = ?"
        return bool(self._index.execute(query, (piece.digest, piece.num_tokens)).fetchone())

    def add_pieces(self, pieces: Iterable[Piece]) -> None:
        """Remember pieces for `shuffled_pieces`."""
        self._index.executemany("INSERT INTO pieces VALUES (?, ?, ?, ?)", pieces)

    def shuffled_pieces(self) -> Iterator[Piece]:
        """All pieces from `add_pieces`, in the order of their hashes."""
        return map(Piece._make, self._index.execute("SELECT * FROM pieces ORDER BY digest"))

    def read(self, piece: Piece) -> bytes:
        """The tokens of a piece, as they are stored in a shard."""
        self._file.flush()
        return os.pread(self._file.fileno(), piece.num_tokens * self._token_bytes, piece.start * self._token_bytes)


def _digest(document: Document) -> bytes:
    text = document if isinstance(document, str) else repr((document.messages, document.tools))
    return hashlib.sha256(text.encode()).digest()


@contextmanager
def temporary_token_file(token_bytes: int) -> Iterator[TokenFile]:
    """An empty `TokenFile` for tokens of this size, which is deleted after the block.

    Raises:
        DataError: the temporary files cannot be written.
    """
    try:
        with tempfile.TemporaryFile() as file, closing(sqlite3.connect("")) as index:
            yield TokenFile(file, index, token_bytes)
    except (OSError, sqlite3.OperationalError) as error:
        raise DataError(
            f"cannot write the tokens to a temporary file: {getattr(error, 'strerror', error)}; "
            "free some space, or set TMPDIR to a folder with more space"
        ) from None
