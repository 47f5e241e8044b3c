"""Loads the text on which checkpoints are checked. Peers never see it, so they cannot tune weights to it."""

import contextlib

import numpy as np

from model.data.shards import Tokens, decode_tokens
from node.storage.home import (
    Home,
)
from node.storage.layout import private_text_file
from protocol.blobs.store import BlobStore
from protocol.helpers.state_files import load_state
from protocol.identity import BlobId
from protocol.run.manifest import Manifest


def private_tokens(home: Home, manifest: Manifest, store: BlobStore) -> Tokens:
    """The text on which checkpoints are checked; empty for a custom model."""
    if manifest.kind == "custom":
        return np.zeros(0, dtype=np.uint16)

    def decode(text: bytes) -> Tokens:
        if not text:
            raise ValueError("no tokens")
        return decode_tokens(text, manifest.model.vocab_size)

    path = private_text_file(home.private_folder(manifest), manifest.data.heldout)
    with contextlib.suppress(OSError):
        if (tokens := load_state(path, decode, consequence="checkpoints are checked on public text")) is not None:
            return tokens
    return decode(store.read(BlobId(manifest.data.heldout)))  # this home has not run `init`, or had too little text
