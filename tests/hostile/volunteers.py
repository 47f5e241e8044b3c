"""Live volunteers under attack, and the promises that must hold for them."""

import asyncio
import contextlib
import io
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any

from rich.console import Console

from llm_node.cli.reports.descriptions import run_lines
from llm_node.cli.running.live import LiveView
from node.data.disk_estimate import max_disk_bytes
from node.peer.peer import Participant
from node.status.document import encode_document, parse_document
from node.status.status_node import StatusNode
from node.status.web import encode_csv, encode_metrics
from protocol.blobs.store import BlobStore
from protocol.deadlines import HEARTBEAT_S
from protocol.discovery.directory import Directory
from protocol.errors import LlmNodeError, first_leaf, is_out_of_memory
from protocol.identity import Identity
from protocol.run.invitations import Ticket
from protocol.run.records import PeerRecord
from tests.attacks.sybils import member_transport
from tests.node.virtual_swarm import VirtualSwarm
from tests.own_memory import watching_memory
from tests.protocol.full_disk import folder_bytes

MEMORY_BYTES = 1 << 30
"""The `--memory` of each volunteer."""
_PROGRAM_BYTES = 400 << 20
"""The part of it that this process has used before the attack."""
_LEAVING_S = 600.0


class HostileMember:
    """A key with an invitation, which never trains."""

    def __init__(self, swarm: VirtualSwarm, key: Identity, *, invited: Ticket, store: BlobStore) -> None:
        self.key = key
        self.transport = member_transport(swarm, key, invited=invited, store=store)
        self._swarm = swarm
        self._certificate = invited.certify(key.peer_id)

    def required_fields(self) -> dict[str, Any]:
        """Without these, the directory drops a record."""
        now_s = self._swarm.network.now_s()
        return {
            "run": self._swarm.signed.manifest.run_id,
            "peer": self.key.peer_id,
            "certificate": self._certificate,
            "sequence": int(1000 * now_s),
            "sent_at_s": now_s,
        }

    async def publish(self, record: PeerRecord) -> None:
        run = self._swarm.signed.manifest.run_id
        await Directory(dht=self.transport.dht, identity=self.key, run=run).publish(record)


@contextlib.asynccontextmanager
async def online(members: list[HostileMember]) -> AsyncIterator[None]:
    async with contextlib.AsyncExitStack() as stack:
        for member in members:
            await stack.enter_async_context(member.transport)
        yield


async def check_volunteers(
    swarm: VirtualSwarm,
    invitations: Mapping[str, Ticket],
    *,
    num_heartbeats: int,
    attack: Callable[[], Awaitable[None]] | None = None,
) -> list[str]:
    """Run volunteers with these names, call `attack` once per heartbeat, and then stop them.

    Each must stay within the stated disk and memory, and leave cleanly or with an error of one line. Returns those errors.
    """
    with watching_memory() as growth:
        lives = {
            name: asyncio.create_task(swarm.live(name, step_s=HEARTBEAT_S, invited=invited, memory_bytes=MEMORY_BYTES))
            for name, invited in invitations.items()
        }
        for _ in range(num_heartbeats):
            await asyncio.wait(lives.values(), timeout=HEARTBEAT_S)
            for name, life in lives.items():
                assert folder_bytes(swarm.folder(name)) <= max_disk_bytes(swarm.signed.manifest)
                if not life.done():
                    _check_views(swarm.peers[name])
            if attack is not None:
                await attack()
        swarm.stop()
        _, running = await asyncio.wait(lives.values(), timeout=_LEAVING_S)
    assert not running, "a volunteer cannot be stopped"
    assert max(growth) <= len(lives) * (MEMORY_BYTES - _PROGRAM_BYTES)
    return [_refusal(error) for life in lives.values() if (error := life.exception())]


def _refusal(error: BaseException) -> str:
    leaf = first_leaf(error)
    if not isinstance(leaf, LlmNodeError) or is_out_of_memory(leaf):
        raise leaf
    assert "\n" not in str(leaf)
    return str(leaf)


def _check_views(peer: Participant) -> None:
    """The page, the metrics and the terminal must show whatever the node has accepted."""
    assert isinstance(peer.node, StatusNode)
    document = parse_document(encode_document(peer.node.status()))
    encode_metrics(document)
    encode_csv(document.curve)
    output = io.StringIO()
    console = Console(file=output)
    console.print(LiveView(console).draw(peer))
    assert "\x1b" not in "".join([output.getvalue(), *run_lines(peer.manifest, peer.node.facts.control)])
