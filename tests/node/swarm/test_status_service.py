"""The status document of a running node."""

import asyncio
from pathlib import Path
from unittest.mock import patch

from node.swarm.service import HEARTBEAT_S
from protocol.directory import Directory
from protocol.signed_manifest import SignedManifest
from tests.node.runs import Run
from tests.node.swarm.scenes import scene
from tests.protocol.samples import identity, record, virtual


@virtual
async def test_the_status_is_renewed_after_the_clock_was_set_back(run: Run, tmp_path: Path) -> None:
    async with scene(run, tmp_path, 1) as here:
        earlier_s = here.services[0].status()["generated_at_s"] - 3600.0
        with patch("node.swarm.status_service.time.time", return_value=earlier_s):
            assert here.services[0].status()["generated_at_s"] == earlier_s


@virtual
async def test_the_status_of_the_organisers_node_includes_peers_in_other_buckets(run: Run, tmp_path: Path) -> None:
    manifest = run[0].manifest.model_copy(update={"organiser": identity(0).peer_id})
    async with scene((SignedManifest.sign(manifest, identity(0)), run[1]), tmp_path, 2) as here:
        far = Directory(dht=here.nodes[1].transport.dht, identity=identity(2), run=here.run)
        far.level = 1
        await far.publish(record(identity(2), run=here.run, sent_at_s=here.nodes[1].transport.network.now_s()))
        await asyncio.sleep(3.5 * HEARTBEAT_S)
        assert {peer["peer"] for peer in here.services[0].status()["peers"]} == {identity(n).peer_id for n in range(3)}
        assert identity(2).peer_id not in here.services[0].directory.peers
