"""Shards and a held-out set of one source, for tests and benchmarks that need no whole run."""

from collections.abc import Iterable
from typing import NamedTuple

from model.data.dataset import add_training_chunks, hold_out, make_shards, training_tokens
from model.data.documents import Document
from model.data.encoding import Encoder
from model.data.reading.report import ReadReport
from model.data.shards import token_dtype
from model.data.token_file import temporary_token_file
from model.data.tokenizer import Tokenizer


class Dataset(NamedTuple):
    shards: list[bytes]
    heldout: bytes


def build_dataset(
    documents: Iterable[Document],
    tokenizer: Tokenizer,
    *,
    shard_tokens: int,
    heldout_tokens: int,
    template: str = "",
    chunk_tokens: int = 0,
) -> Dataset:
    """Without `chunk_tokens`, texts are not cut into chunks."""
    encoder = Encoder(tokenizer=tokenizer, vocab_size=tokenizer.vocab_size, chat_template=template)
    with temporary_token_file(token_dtype(tokenizer.vocab_size).itemsize) as file:
        for document in encoder.encode(documents, ReadReport(), name="test"):
            file.add(document, 0)
        heldout = hold_out(file, 0, heldout_tokens, max_tokens=2 * heldout_tokens)
        num_tokens = training_tokens(file, 0, heldout)
        add_training_chunks(file, 0, heldout=heldout, num_tokens=num_tokens, chunk_tokens=chunk_tokens or num_tokens)
        shards = list(make_shards(file, num_tokens=num_tokens, shard_tokens=shard_tokens))
        return Dataset(shards, b"".join(map(file.read, heldout)))
