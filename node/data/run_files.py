"""Downloads the files of a run that never change: initial weights, tokenizer, held-out set, index and shards."""

from node.swarm.service import Service
from protocol.blobs.transfer import fetch_blob
from protocol.identity import BlobId


async def fetch_run_file(blob: BlobId, *, service: Service, max_bytes: int) -> None:
    """Get a file from the run's mirrors, or else from other nodes. Raises like `fetch_blob`."""
    await service.mirrors.try_to_fetch(blob, urls=service.membership.control.mirrors, max_bytes=max_bytes)
    await fetch_blob(blob, transport=service.transport, store=service.store, donors=service.donors, max_bytes=max_bytes)
