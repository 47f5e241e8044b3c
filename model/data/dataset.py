"""Divides tokenised documents into a held-out set and training shards.

Documents are taken in the order of their hashes (token_file.py). Some are held out for validation. Duplicates have been
merged, so no held-out document is also trained on. Long texts are then cut into chunks, which are shuffled, too.
Otherwise a shard might contain only a few books, and a peer would learn their style instead of the language.
"""

import hashlib
import itertools
import math
from collections.abc import Container, Iterable, Iterator

from model.data.token_file import TokenChunk, TokenFile

HELDOUT_FRACTION = 0.08
"""Conversations are held out whole, so this leaves some room below `heldout_limit`."""
MIN_EXAMPLES_TO_HOLD_OUT = 21
"""With fewer examples, `heldout_limit` allows at most one. Its loss says little, and the model would never learn it."""


def heldout_limit(amount: int) -> int:
    """The most tokens or conversations that may be held out of this amount: under a tenth."""
    return (amount - 1) // 10


def hold_out(
    file: TokenFile,
    source: int,
    num_tokens: int,
    *,
    max_tokens: int,
    max_documents: float = math.inf,
    among: Container[bytes] | None = None,
) -> list[TokenChunk]:
    """Choose `num_tokens` tokens of a source for testing, or fewer if it does not have that many.

    Short texts are taken first. Of long texts only the beginning is taken, so that the held-out set is varied.

    Args:
        max_tokens: conversations are only taken whole, with all their records (turns.py). So the result may exceed
            `num_tokens`, but never this number.
        among: the digests of the documents that may be taken; by default all.
    """
    limit = max(1, num_tokens // 4)
    held: dict[bytes, TokenChunk] = {}
    total = 0
    # If there are too few short texts, long ones follow, and at last more of each long one.
    for takes_long, budget in ((False, limit), (True, limit), (True, num_tokens)):
        for document in file.documents(source):
            if total >= num_tokens or len(held) >= max_documents:
                return list(held.values())
            if among is not None and document.digest not in among:
                continue
            taken = held[document.digest].num_tokens if document.digest in held else 0
            if document.is_conversation:
                chunks = [] if taken or document.num_tokens > max_tokens - total else file.group(document)
            elif takes_long or document.num_tokens <= limit:
                chunks = [document.first(min(taken + num_tokens - total, budget))]
            else:
                continue
            added = sum(chunk.num_tokens for chunk in chunks) - taken
            if 0 < added <= max_tokens - total and len(held) + len(chunks) <= max_documents:
                held |= {chunk.digest: chunk for chunk in chunks}
                total += added
    return list(held.values())


def split_position(chunks: Iterable[TokenChunk], num_tokens: int) -> int:
    """The number of tokens in the first part if `chunks` are split after `num_tokens`, but not inside a conversation."""
    position = 0
    for chunk in chunks:
        if position < num_tokens:
            position += chunk.num_tokens if chunk.is_conversation else min(chunk.num_tokens, num_tokens - position)
    return position


def training_documents(file: TokenFile, source: int, heldout: Iterable[TokenChunk]) -> Iterator[tuple[TokenChunk, int]]:
    """The documents of a source without their held-out parts, each with its number of copies."""
    held = {chunk.digest: chunk.num_tokens for chunk in heldout}
    for document, num_copies in file.copies(source):
        if document.digest not in held:
            yield document, num_copies
        elif held[document.digest] < document.num_tokens:
            yield document.after(held[document.digest]), num_copies


def training_tokens(file: TokenFile, source: int, heldout: Iterable[TokenChunk]) -> int:
    """The tokens of one epoch of a source."""
    return sum(document.num_tokens * num_copies for document, num_copies in training_documents(file, source, heldout))


def add_training_chunks(
    file: TokenFile, source: int, *, heldout: list[TokenChunk], num_tokens: int, chunk_tokens: int
) -> int:
    """Choose `num_tokens` tokens of a source for `make_shards`. Its documents are repeated if necessary.

    Conversations are taken whole, so the last one may exceed the number.

    Args:
        chunk_tokens: longer texts are cut into chunks of this length.

    Returns:
        The number of different documents that are used.
    """
    num_documents = 0

    def chunks() -> Iterator[TokenChunk]:
        nonlocal num_documents
        missing = num_tokens
        for epoch in itertools.count():
            before = missing
            for document, num_copies in training_documents(file, source, heldout):
                digest = hashlib.sha256(document.digest + bytes([epoch])).digest() if epoch else document.digest
                for copy in range(num_copies):
                    if not missing:
                        return
                    num_documents += not epoch and not copy
                    chunk = document._replace(digest=digest)
                    yield from [chunk] if chunk.is_conversation else _cut(chunk.first(missing), chunk_tokens)
                    missing -= min(missing, document.num_tokens)
                    digest = hashlib.sha256(digest).digest()
            if missing == before:
                return

    file.add_chunks(chunks())
    return num_documents


def _cut(document: TokenChunk, chunk_tokens: int) -> Iterator[TokenChunk]:
    """Cut a document into chunks. Each chunk gets a different hash, so sorting by hash shuffles them."""
    digest = document.digest
    for offset in range(0, document.num_tokens, chunk_tokens):
        yield document.after(offset).first(chunk_tokens)._replace(digest=digest)
        digest = hashlib.sha256(digest).digest()


def make_shards(file: TokenFile, *, num_tokens: int, shard_tokens: int) -> Iterator[bytes]:
    """The shuffled training chunks of all sources, as shards.

    All shards are about equally long. Peers use each equally often, so the text of a short one would be repeated more.

    Args:
        num_tokens: number of tokens in all chunks.
        shard_tokens: most tokens per shard. A shard is longer by the rest of its last conversation. Only one
            of more than a quarter of a shard is divided, between two samples.
    """
    shard_tokens = math.ceil(num_tokens / math.ceil(num_tokens / shard_tokens))
    whole_tokens = shard_tokens // 4
    parts: list[bytes] = []
    missing = shard_tokens
    for chunk in file.shuffled_chunks():
        rest = chunk
        while rest.num_tokens:
            part = file.first_samples(rest, max(missing, whole_tokens)) if rest.is_conversation else rest.first(missing)
            parts.append(file.read(part))
            rest = rest.after(part.num_tokens)
            missing -= part.num_tokens
            if missing <= 0:
                yield b"".join(parts)
                parts = []
                missing = max(1, missing + shard_tokens)
    if parts:
        yield b"".join(parts)
