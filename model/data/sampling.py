"""Takes a fair sample of a source while it is read, so that the rest need not be tokenised.

The sample is stratified: one document is drawn from each group of consecutive ones. Taking every
n-th document instead would fail on data that repeats a pattern, such as two alternating languages.
"""

import random
from collections.abc import Iterable, Iterator
from io import StringIO

from model.data.documents import Document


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


def _chunks(documents: Iterable[Document], chunk_chars: int) -> Iterator[Document]:
    for document in documents:
        if isinstance(document, str) and len(document) > chunk_chars:
            text = StringIO(document)
            while chunk := text.read(chunk_chars) + text.readline(chunk_chars):
                yield chunk
        else:
            yield document
