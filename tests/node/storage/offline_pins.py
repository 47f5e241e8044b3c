"""Pins for tests that download nothing through them."""

from pathlib import Path
from typing import cast

from node.storage.pins import Pins
from protocol.blobs.store import BlobStore
from protocol.wire.transport import Transport


def pins_of(store: BlobStore, folder: Path | None = None) -> Pins:
    return Pins(store, transport=cast(Transport, None), folder=folder)
