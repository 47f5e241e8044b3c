"""What holders of a public link can do to a run without training. The tests and the benchmark `scale` share these attacks."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from protocol.blobs.store import BlobStore, LeafList
from protocol.blobs.transfer import BLOB_PROTOCOL, BlobReply, BlobRequest, ChosenLeaves, WantedLeaves, serve_blobs
from protocol.deadlines import HEARTBEAT_S, RECORD_TTL_S
from protocol.discovery.buckets import Bucket, digest_of
from protocol.discovery.directory import MAX_LIFE_S, validate_entry
from protocol.errors import LlmNodeError
from protocol.identity import BlobId, Identity, PeerId
from protocol.run.gate import Gate
from protocol.run.invitations import Ticket
from protocol.run.manifest import Manifest
from protocol.run.membership import Membership
from protocol.run.records import Commitment, FullModelRecord, pack_record, unpack_record
from protocol.run.run_facts import RunFacts
from protocol.simulated.dht import position_of
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.dht import DhtReply, DhtRequest, subkey_hash
from protocol.wire.dht_storage import MAX_ENTRIES_PER_KEY
from protocol.wire.messages import read_message, write_message
from protocol.wire.transport import DhtEntry, Transport
from tests.protocol.samples import identity


class SpoilingStore(BlobStore):
    """Changes the last byte of each blob that it sends."""

    def read_leaf(self, blob: BlobId, leaves: LeafList, index: int) -> bytes:
        data = super().read_leaf(blob, leaves, index)
        return data[:-1] + bytes([data[-1] ^ 1]) if index == leaves.num_leaves - 1 else data


async def hold_turns(own: Transport, donor: PeerId, *, bait: Callable[[], str | None], hold_s: float) -> None:
    """Take turns on one stream forever. Choose no leaf, and say so only after `hold_s`."""
    while True:
        if (blob := bait()) is not None:
            with contextlib.suppress(LlmNodeError):
                async with await own.open(donor, BLOB_PROTOCOL) as stream:
                    await write_message(stream, BlobRequest(blob=blob, needs_list=False))
                    await read_message(stream, BlobReply)
                    await write_message(stream, WantedLeaves(bitmap=b"\1"))
                    while (await read_message(stream, BlobReply)).status == "ok":
                        await asyncio.sleep(hold_s)
                        await write_message(stream, ChosenLeaves(leaves=[]))
                        await write_message(stream, WantedLeaves(bitmap=b"\1"))
        await asyncio.sleep(0.5)


@dataclass(frozen=True)
class Pests:
    """The attackers of one run, who all have the same link."""

    network: MemoryNetwork
    manifest: Manifest
    ticket: Ticket

    @property
    def main_key(self) -> str:
        """The bucket that all peers of a small swarm read."""
        return Bucket(0, 0).key(self.manifest.run_id)

    def holder_identity(self) -> Identity:
        """A key that is chosen to be a holder of `main_key`."""
        keys = map(identity, range(10_000, 11_000))
        return min(keys, key=lambda key: position_of(key.peer_id) ^ position_of(self.main_key))

    @contextlib.asynccontextmanager
    async def online(self, key: Identity) -> AsyncIterator[MemoryTransport]:
        async with MemoryTransport(self.network, key.peer_id, validator=validate_entry) as transport:
            membership = Membership(RunFacts(self.manifest), unix_time=self.network.now_s)
            Gate(transport, membership).present(key, self.ticket.certify(key.peer_id))
            yield transport

    def entry(self, key: Identity, **fields: Any) -> DhtEntry:
        """A new record of this key, as a peer that joins."""
        now_s = self.network.now_s()
        usual: dict[str, Any] = {"sequence": int(1000 * now_s), "sent_at_s": now_s, "state": "joining"}
        record = FullModelRecord(
            run=self.manifest.run_id, peer=key.peer_id, certificate=self.ticket.certify(key.peer_id), **usual | fields
        )
        return DhtEntry(subkey=key.peer_id, value=pack_record(record, key), expires_at_s=now_s + RECORD_TTL_S)

    async def offer(self, own: MemoryTransport, victims: Iterable[PeerId], entries: Sequence[DhtEntry]) -> None:
        """Ask these nodes to store all entries under `main_key`."""
        requests = [DhtRequest(key=self.main_key, entry=entry) for entry in entries]
        await asyncio.gather(*(own.dht._call(victim, request) for victim in victims for request in requests))

    def answer_reads_with(self, own: MemoryTransport, entries: Callable[[], Sequence[DhtEntry]]) -> None:
        """As a holder of `main_key`, give readers these entries instead of the stored ones."""
        serve = own.dht.serve

        def lie(request: DhtRequest, **caller: Any) -> DhtReply:
            if request.entry is not None or request.key != self.main_key:
                return serve(request, **caller)
            new = [entry for entry in entries()[:MAX_ENTRIES_PER_KEY] if is_wanted(entry, request)]
            return DhtReply(is_accepted=True, entries=new)

        def is_wanted(entry: DhtEntry, request: DhtRequest) -> bool:
            """Records that the reader has would only use up the attacker's own uplink."""
            sent_at_s, _ = request.known.get(subkey_hash(entry.subkey), (0.0, 0))
            return entry.expires_at_s > sent_at_s + RECORD_TTL_S + 1.0

        own.dht.serve = lie  # type: ignore[method-assign]

    def frozen(self, entries: Iterable[DhtEntry]) -> list[DhtEntry]:
        """Copies of these entries, with the latest expiry that is valid."""
        run = self.manifest.run_id
        return [replace(e, expires_at_s=unpack_record(e.value, run=run).sent_at_s + MAX_LIFE_S) for e in entries]

    async def claim(self, key: Identity, *, store: BlobStore, proof: BlobId, level: Callable[[], int]) -> None:
        """Stay for eight heartbeats, with a new claim in each. `level` returns that of the unverified peers."""
        async with self.online(key) as own:
            serve_blobs(own, store)
            for number in range(8):
                commitment = Commitment(start=100.0 * number, end=100.0 * (number + 1), proof=proof)
                entry = self.entry(key, state="training" if number < 7 else "leaving", commitment=commitment)
                bucket = Bucket.of(digest_of(key.peer_id), level())
                await own.dht.store(bucket.key(self.manifest.run_id), key.peer_id, entry.value, ttl_s=20.0)
                await asyncio.sleep(HEARTBEAT_S)
