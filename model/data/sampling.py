"""Takes a fair sample of a source while it is read, so that the rest need not be tokenised.

`fair_sample` needs the size of the source, and `reservoir_sample` does not. The former is stratified:
one document is drawn from each group of consecutive ones. Taking every
n-th document instead would fail on data that repeats a pattern, such as two alternating languages.
"""

import heapq
import random
from collections.abc import Iterable, Iterator
from io import StringIO

from model.data.documents import Document, plain_text


def fair_sample(documents: Iterable[Document], *, fraction: float, chunk_chars: int) -> Iterator[Document]:
    """About this fraction of the documents, but at least one. The same documents always give the same sample.

    Args:
        chunk_chars: longer texts are first cut at the next line end, so that a single book is sampled evenly too.
    """
    draw = random.Random(0).random
    num_taken = 0
    position = draw() / fraction
    chunk = None
    for number, chunk in enumerate(_chunks(documents, chunk_chars), 1):
        if number > position:
            yield chunk
            num_taken += 1
            position = (num_taken + draw()) / fraction
    if chunk is not None and not num_taken:
        yield chunk


def reservoir_sample(documents: Iterable[Document], *, num_chars: int, chunk_chars: int) -> tuple[list[Document], int]:
    """Random documents with at least `num_chars` in all, in a random order, and the number of all documents.

    See `fair_sample` for `chunk_chars`. Each chunk counts as a document.
    """
    draw = random.Random(0).random
    kept: list[tuple[float, int, Document]] = []
    sizes: dict[int, int] = {}
    kept_chars = number = 0
    for number, chunk in enumerate(_chunks(documents, chunk_chars), 1):
        heapq.heappush(kept, (draw(), number, chunk))
        sizes[number] = len(plain_text(chunk))
        kept_chars += sizes[number]
        while kept_chars - sizes[kept[0][1]] >= num_chars:
            kept_chars -= sizes.pop(heapq.heappop(kept)[1])
    return [chunk for _, _, chunk in sorted(kept, reverse=True)], number


def _chunks(documents: Iterable[Document], chunk_chars: int) -> Iterator[Document]:
    for document in documents:
        if isinstance(document, str) and len(document) > chunk_chars:
            text = StringIO(document)
            while chunk := text.read(chunk_chars) + text.readline(chunk_chars):
                yield chunk
        else:
            yield document
