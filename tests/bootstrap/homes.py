"""An organiser's home, and the start of a bootstrap node in it."""

import asyncio
import contextlib
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from bootstrap.serve import ServeOptions, serve_run
from node.storage.home import Home
from protocol.blobs.store import BlobStore
from protocol.identity import Identity
from protocol.libp2p.process import DaemonConfig
from protocol.run.manifest_file import manifest_to_toml
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.node.runs import Run
from tests.protocol.samples import ORGANISER


def home_and_manifest(folder: Path, run: Run) -> tuple[Home, Path]:
    home, path = Home.at(folder / "home"), folder / "run.toml"
    shutil.copytree(run[1].root, home.prepared)
    organiser = Identity.load_or_create(home.identity).peer_id
    path.write_text(manifest_to_toml(run[0].manifest.model_copy(update={"organiser": organiser})))
    return home, path


async def served_store(home: Home, path: Path, monkeypatch: pytest.MonkeyPatch) -> BlobStore:
    """Start a bootstrap node, and return the store from which it answers."""
    served = Mock()
    monkeypatch.setattr("node.swarm.swarm_node.serve_blobs", served)
    monkeypatch.setattr(
        "bootstrap.serve.Libp2pTransport", lambda identity, **_: MemoryTransport(MemoryNetwork(), identity.peer_id)
    )
    monkeypatch.setattr(
        "bootstrap.link_addresses._for_links", lambda _: [f"/ip4/8.8.8.8/tcp/1/p2p/{ORGANISER.peer_id}"]
    )
    config = DaemonConfig(announce=["/ip4/8.8.8.8/tcp/1"])
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(serve_run(home, path, config, ServeOptions(), events=Mock()), timeout=1)
    store: BlobStore = served.call_args.args[1]
    return store
