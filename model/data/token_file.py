"""Keeps tokenised documents on disk, merges duplicates, and shuffles them, in constant memory.

The tokens are appended to one temporary file, each conversation with its line for questions.py. A temporary SQLite
database lists the documents by their hash. So a duplicate is found at once, and the order of the hashes is a shuffle
that is the same on every machine. The database also finds the records that belong to one conversation (turns.py).
"""

import hashlib
import os
import sqlite3
import tempfile
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager
from typing import IO, NamedTuple

import numpy as np

from model.data.documents import Document
from model.data.encoding import Encoded, Question
from model.data.shards import boundary
from model.data.turns import GREETING_CONVERSATIONS, HASH_BYTES, group_of
from protocol.errors import DataError


class TokenChunk(NamedTuple):
    """A document or a part of one. `start` is the position of its first token in the file."""

    digest: bytes
    start: int
    num_tokens: int
    is_conversation: bool

    def first(self, num_tokens: int) -> TokenChunk:
        """The first tokens of this chunk."""
        return self._replace(num_tokens=min(num_tokens, self.num_tokens))

    def after(self, num_tokens: int) -> TokenChunk:
        """What follows its first tokens."""
        return TokenChunk(self.digest, self.start + num_tokens, self.num_tokens - num_tokens, self.is_conversation)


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
            "CREATE TABLE documents (digest PRIMARY KEY, start, size, is_conversation, source, question, question_start, "
            "line_bytes, copy_key, num_copies) WITHOUT ROWID"
        )
        index.execute("CREATE TABLE conversations (digest, whole, turns, num_bytes, num_samples, is_windowed)")
        index.execute("CREATE TABLE prefixes (whole PRIMARY KEY) WITHOUT ROWID")
        index.execute("CREATE TABLE earlier_turns (turn, last, PRIMARY KEY (turn, last)) WITHOUT ROWID")
        index.execute("CREATE TABLE members (digest PRIMARY KEY, source, group_hash) WITHOUT ROWID")
        index.execute("CREATE INDEX groups ON members (source, group_hash)")
        index.execute("CREATE TABLE reserved (digest PRIMARY KEY) WITHOUT ROWID")
        index.execute("CREATE TABLE chunks (digest, start, size, is_conversation)")

    def add(self, document: Encoded, source: int) -> bool:
        """Store a document of the source with this number. Returns False for a duplicate, which is not stored."""
        row = (
            document.digest,
            self._num_tokens,
            len(document.tokens),
            document.is_conversation,
            source,
            *document.question,
            len(document.question_line),
            hash(document.copy_key),
        )
        if not self._index.execute(
            "INSERT OR IGNORE INTO documents VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, 1)", row
        ).rowcount:
            return False
        padding = bytes(-len(document.question_line) % self._token_bytes)
        self._num_tokens += (
            self._file.write(document.tokens.tobytes() + document.question_line + padding) // self._token_bytes
        )
        if (hashes := document.hashes).turns:
            sizes = document.num_bytes, document.num_samples, document.is_windowed
            conversation = document.digest, hashes.whole, b"".join(hashes.turns), *sizes
            self._index.execute("INSERT INTO conversations VALUES (?, ?, ?, ?, ?, ?)", conversation)
            self._index.executemany("INSERT OR IGNORE INTO prefixes VALUES (?)", zip(hashes.prefixes))
            earlier = [(turn, hashes.turns[-1]) for turn in hashes.turns[:-1]]
            self._index.executemany("INSERT OR IGNORE INTO earlier_turns VALUES (?, ?)", earlier)
        return True

    def add_copy(self, duplicate: Encoded, source: int) -> bool:
        """Count a duplicate if it is trained too (`Encoded.copy_key`). Returns whether it is."""
        query = "UPDATE documents SET num_copies = num_copies + 1 WHERE digest = ? AND source = ? AND copy_key = ?"
        key = duplicate.copy_key
        return key is not None and bool(self._index.execute(query, (duplicate.digest, source, hash(key))).rowcount)

    def end_source(self, on_prefix: Callable[[Encoded], None]) -> None:
        """Call this after the last document of each source. It drops the source's prefixes, and groups its other records.

        Args:
            on_prefix: is called with each dropped record.
        """
        index = self._index
        query = (
            "SELECT digest, start, size, num_copies, num_bytes, num_samples, is_windowed FROM conversations "
            "JOIN documents USING (digest) WHERE whole IN prefixes"
        )
        for digest, start, size, num_copies, *sizes in index.execute(query):
            tokens = np.frombuffer(self.read(TokenChunk(digest, start, size, True)), f"<i{self._token_bytes}")
            on_prefix(Encoded(tokens, digest, *sizes)._replace(num_copies=num_copies))
        index.execute(
            "DELETE FROM documents WHERE digest IN (SELECT digest FROM conversations WHERE whole IN prefixes)"
        )
        if index.execute("SELECT 1 FROM earlier_turns").fetchone():  # data with single turns has no groups
            self._group_conversations()
        for table in ("conversations", "prefixes", "earlier_turns"):
            index.execute(f"DELETE FROM {table}")

    def _group_conversations(self) -> None:
        query = (
            "SELECT turn FROM earlier_turns WHERE last NOT IN (SELECT turn FROM earlier_turns) "
            "GROUP BY turn HAVING count(*) >= ?"
        )
        greetings = {turn for (turn,) in self._index.execute(query, (GREETING_CONVERSATIONS,))}
        query = "SELECT digest, source, turns FROM conversations JOIN documents USING (digest)"
        for digest, source, joined in self._index.execute(query):
            turns = [joined[start : start + HASH_BYTES] for start in range(0, len(joined), HASH_BYTES)]
            self._index.execute("INSERT INTO members VALUES (?, ?, ?)", (digest, source, group_of(turns, greetings)))

    def group(self, document: TokenChunk) -> list[TokenChunk]:
        """A document, and all other records of its source that belong to the same conversation."""
        query = (
            "SELECT digest, start, size, is_conversation FROM documents WHERE digest IN (SELECT other.digest FROM "
            "members AS own JOIN members AS other USING (source, group_hash) WHERE own.digest = ?) ORDER BY digest"
        )
        return [*map(TokenChunk._make, self._index.execute(query, (document.digest,)))] or [document]

    def first_samples(self, conversation: TokenChunk, num_tokens: int) -> TokenChunk:
        """The first `num_tokens` tokens of a conversation, and the rest of the sample in which they end."""
        if conversation.num_tokens <= num_tokens:
            return conversation
        tokens = np.frombuffer(self.read(conversation), f"<i{self._token_bytes}")
        ends = np.flatnonzero(tokens == boundary(tokens.dtype))[1::2] + 1
        return conversation.first(int(ends[np.searchsorted(ends, num_tokens)]))

    def documents(self, source: int) -> Iterator[TokenChunk]:
        """The documents of a source in the order of their hashes."""
        query = "SELECT digest, start, size, is_conversation FROM documents WHERE source = ? ORDER BY digest"
        return map(TokenChunk._make, self._index.execute(query, (source,)))

    def copies(self, source: int) -> Iterator[tuple[TokenChunk, int]]:
        """Like `documents`, with the number of times that each is trained in an epoch."""
        query = (
            "SELECT digest, start, size, is_conversation, num_copies FROM documents WHERE source = ? ORDER BY digest"
        )
        return ((TokenChunk(*chunk), num_copies) for *chunk, num_copies in self._index.execute(query, (source,)))

    def reserve(self, document: Document) -> None:
        """Remember a document that must not be trained. It need not be tokenised."""
        self._has_reserved = True
        self._index.execute("INSERT OR IGNORE INTO reserved VALUES (?)", (_digest(document),))

    def is_reserved(self, document: Document) -> bool:
        query = "SELECT 1 FROM reserved WHERE digest = ?"
        return self._has_reserved and bool(self._index.execute(query, (_digest(document),)).fetchone())

    def question(self, chunk: TokenChunk) -> Question:
        """The question of the document that a chunk belongs to."""
        query = "SELECT question, question_start FROM documents WHERE digest = ?"
        return Question(*self._index.execute(query, (chunk.digest,)).fetchone())

    def question_line(self, chunk: TokenChunk) -> bytes:
        """`Encoded.question_line` of the document that a chunk belongs to; empty for a repetition in a later epoch."""
        query = "SELECT start + size, line_bytes FROM documents WHERE digest = ?"
        end, num_bytes = self._index.execute(query, (chunk.digest,)).fetchone() or (0, 0)
        self._file.flush()
        return os.pread(self._file.fileno(), num_bytes, end * self._token_bytes)

    def questions(self, source: int) -> Iterator[tuple[bytes, bytes]]:
        """The hash of each conversation of a source that has a question, and the hash of that question."""
        return self._index.execute(
            "SELECT digest, question FROM documents WHERE source = ? AND question != x''", (source,)
        )

    def is_whole(self, chunk: TokenChunk) -> bool:
        """Whether a chunk is a whole document."""
        query = "SELECT 1 FROM documents WHERE digest = ? AND size = ?"
        return bool(self._index.execute(query, (chunk.digest, chunk.num_tokens)).fetchone())

    def add_chunks(self, chunks: Iterable[TokenChunk]) -> None:
        """Remember chunks for `shuffled_chunks`."""
        self._index.executemany("INSERT INTO chunks VALUES (?, ?, ?, ?)", chunks)

    def shuffled_chunks(self) -> Iterator[TokenChunk]:
        """All chunks from `add_chunks`, in the order of their hashes."""
        return map(TokenChunk._make, self._index.execute("SELECT * FROM chunks ORDER BY digest"))

    def read(self, chunk: TokenChunk) -> bytes:
        """The tokens of a chunk, as they are stored in a shard."""
        self._file.flush()
        return os.pread(self._file.fileno(), chunk.num_tokens * self._token_bytes, chunk.start * self._token_bytes)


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
