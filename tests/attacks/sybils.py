"""An attacker with many identities that never train. They only publish records and serve blobs."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any, Literal

import torch

from model.architectures.transformer import trained_parameters
from model.formats.weights import encode_weights
from model.training.initial_model import initial_model
from protocol.blobs.store import BlobStore
from protocol.blobs.transfer import serve_blobs
from protocol.discovery.directory import Directory, validate_entry
from protocol.identity import Identity
from protocol.run.gate import CERTIFICATE_PROTOCOL, CertificateReply
from protocol.run.invitations import Ticket
from protocol.run.records import SnapshotRef
from protocol.simulated.network import MemoryTransport
from protocol.wire.messages import write_message
from protocol.wire.transport import Stream
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER, identity, record

Way = Literal["uninvited", "public", "revoked"]
WAYS = ("uninvited", "public", "revoked")
NUM_SYBILS = 50


def forged_ticket(run: str) -> Ticket:
    """A trusted invitation that the attacker has signed itself."""
    return Ticket.issue(identity(666), run=run, kind="trusted", secret=bytes([6]) * 32)


def member_transport(swarm: VirtualSwarm, key: Identity, *, invited: Ticket, store: BlobStore) -> MemoryTransport:
    """It presents a certificate, and serves these blobs."""

    async def present(stream: Stream) -> None:
        await write_message(stream, CertificateReply(certificate=invited.certify(key.peer_id)))

    transport = MemoryTransport(swarm.network, key.peer_id, validator=validate_entry)
    transport.handle(CERTIFICATE_PROTOCOL, present)
    serve_blobs(transport, store)
    return transport


class Sybils:
    """The identities of one attacker. With `revoked`, they have a trusted invitation, and the test calls `revoke`."""

    def __init__(self, swarm: VirtualSwarm, way: Way) -> None:
        self._swarm = swarm
        self._run = swarm.signed.manifest.run_id
        self.store = BlobStore(swarm.folder("attacker") / "blobs")
        self.keys = [identity(600 + number) for number in range(NUM_SYBILS if way == "public" else 5)]
        self.ticket = forged_ticket(self._run)
        if way != "uninvited":
            kind: Literal["public", "trusted"] = "public" if way == "public" else "trusted"
            self.ticket = Ticket.issue(
                ORGANISER, run=self._run, kind=kind, name="attacker", secret=way.encode().ljust(32)
            )
            with swarm.controls().book() as book:
                book.tickets = [*book.tickets, self.ticket]
        self.publish_every_s = 10.0
        self._is_revoked = way == "revoked"

    async def revoke(self) -> None:
        """Revoke the invitation if this attack is tried in that way, and wait until the peers know."""
        if self._is_revoked:
            self._swarm.controls().revoke("attacker")
            await asyncio.sleep(9.0)

    def snapshot(self, round: int, weights: dict[str, torch.Tensor] | None = None) -> SnapshotRef:
        """Store a snapshot. By default all its weights are NaN."""
        if weights is None:
            own = trained_parameters(initial_model(self._swarm.signed.manifest, None, self.store))
            weights = {name: torch.full_like(tensor, torch.nan) for name, tensor in own.items()}
        return SnapshotRef(round=round, root=self.store.put(encode_weights(weights)))

    @contextlib.asynccontextmanager
    async def claiming(self, fields: Callable[[], dict[str, Any]]) -> AsyncIterator[None]:
        """Inside the block, all identities publish records with these fields."""
        async with contextlib.AsyncExitStack() as stack:
            offline = (member_transport(self._swarm, key, invited=self.ticket, store=self.store) for key in self.keys)
            transports = [await stack.enter_async_context(transport) for transport in offline]
            publishing = asyncio.create_task(self._publish(transports, fields))
            try:
                yield
                assert not publishing.done(), publishing.exception()
            finally:
                publishing.cancel()
                await asyncio.wait([publishing])

    async def _publish(self, transports: list[MemoryTransport], fields: Callable[[], dict[str, Any]]) -> None:
        while True:
            now_s, claims = self._swarm.network.now_s(), fields()
            common = {"run": self._run, "sequence": int(1000 * now_s), "sent_at_s": now_s}
            async with asyncio.TaskGroup() as tasks:
                for key, transport in zip(self.keys, transports, strict=True):
                    own = record(key, **common | claims, certificate=self.ticket.certify(key.peer_id))
                    tasks.create_task(Directory(dht=transport.dht, identity=key, run=self._run).publish(own))
            await asyncio.sleep(self.publish_every_s)
