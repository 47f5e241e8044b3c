"""Downloads the files of a run that never change: initial weights, tokenizer, held-out set, index and shards."""

from node.swarm.swarm_node import SwarmNode
from protocol.blobs.donors import BlobSources
from protocol.blobs.transfer import fetch_blob
from protocol.identity import BlobId


async def fetch_run_file(blob: BlobId, *, node: SwarmNode, max_bytes: int) -> None:
    """Get a file from the run's mirrors, or else from other nodes. Raises like `fetch_blob`.

    Few peers have any given shard. The bootstrap node knows them, and names them before it sends anything itself.
    """
    await node.mirrors.try_to_fetch(blob, urls=node.facts.control.mirrors, max_bytes=max_bytes)
    holders = [node.facts.bootstrap_node] if node.facts.bootstrap_node in node.directory.peers else []
    sources = BlobSources(lambda: holders, guesses=node.donors)
    await fetch_blob(blob, transport=node.transport, store=node.store, donors=sources, max_bytes=max_bytes)
