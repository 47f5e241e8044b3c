"""What every node does, whether it trains or not. A node publishes its record in the directory, reads the records
of the others, and answers on these protocols:

    /llm-node/manifest/1   the signed manifest
    /llm-node/control/1    the newest control record
    /llm-node/blob/2       tokenizer, shards, snapshots
    /llm-node/own-record/1 the node's present record, for trusted peers
    /llm-node/time/1       the node's time
    /llm-node/status/5     the status document, which `--http` shows as a web page

So members can join a run, download its data and read its status through any node, not only a bootstrap node.
Each heartbeat also notices whether the swarm can be reached, and chooses the relays.
"""

import asyncio
import contextlib
import hashlib
import json
import logging
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path
from typing import Any

from averaging.defence.reputations import Reputations
from node.events import EventLog
from node.storage.home import keep_local_addresses
from node.storage.layout import RunFile
from node.storage.pins import Pins
from node.swarm.amendment_list import AmendmentWatch
from node.swarm.announcement import Announcement
from node.swarm.census import Surveyor
from node.swarm.control_gossip import ControlGossip
from node.swarm.lease_dealer import LeaseDealer
from node.swarm.node_clock import NodeClock
from node.units import duration
from protocol.blobs.mirrors import Mirrors
from protocol.blobs.store import BlobStore
from protocol.blobs.transfer import serve_blobs
from protocol.deadlines import CLOSE_S, HEARTBEAT_S, MINUTE_S
from protocol.discovery.directory import Directory
from protocol.discovery.fresh_records import serve_record
from protocol.discovery.speed_groups import SpeedGroups
from protocol.errors import LlmNodeError
from protocol.helpers.changes import Changes
from protocol.helpers.state_files import load_state, write_state
from protocol.helpers.steady_clock import PROCESS_CLOCK, SteadyClock
from protocol.identity import Identity, PeerId
from protocol.libp2p.addresses import is_public, is_relayed, one_per_ip_version, relay_of
from protocol.run.gate import Gate
from protocol.run.invitations import Certificate, is_organisers_peer, member_of
from protocol.run.manifest_transfer import publish_manifest
from protocol.run.membership import Membership
from protocol.run.records import AuditorNote, PeerRecord, WeightsRecord, of_role, pack_record, without_stage_peers
from protocol.run.run_time import RunTime, run_time
from protocol.run.signed_manifest import SignedManifest
from protocol.wire.transport import Transport

logger = logging.getLogger(__name__)

HeartbeatCallback = Callable[[], Coroutine[Any, Any, None]]
"""A function that runs after every heartbeat."""

NUM_CACHED_ADDRESSES = 64
REPORT_AFTER_S = 20.0
"""Network problems that last less than this are not reported."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LocalResources:
    """What every node needs on its machine.

    Args:
        identity: the node's key.
        certificate: the proof that it was invited; None on the bootstrap node.
        transport: the connection to other nodes.
        store: the node's blobs.
        events: the node's event log.
        folder: the run's folder for checkpoints, caches and the status history.
        clock: the node's time, which `SwarmNode.clock` corrects.
        mirrors_type: downloads from the run's mirrors. A simulated network has no web servers, and needs a fake.
    """

    identity: Identity
    certificate: Certificate | None = None
    transport: Transport
    store: BlobStore
    events: EventLog
    folder: Path
    clock: SteadyClock = PROCESS_CLOCK
    mirrors_type: Callable[..., Mirrors] = Mirrors
    pins: Pins = field(init=False)
    """Says which blobs of `store` are needed, and deletes the others."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "pins", Pins(self.store, transport=self.transport, folder=self.folder))

    def unix_time(self) -> float:
        """The time of `clock`."""
        return self.clock.now_s()


class SwarmNode:
    """One node in the swarm: its heartbeat, directory, members, reputations, clock and blobs.

    Args:
        signed: the run's manifest.
        resources: what the node needs on its machine.
        announcement: makes this node's record. Each heartbeat updates its `facts`.
    """

    heartbeat_s = HEARTBEAT_S

    def __init__(self, signed: SignedManifest, resources: LocalResources, *, announcement: Announcement) -> None:
        self.resources = resources
        self.transport, self.store, self.events = resources.transport, resources.store, resources.events
        self.pins = resources.pins
        self.pins.keep_forever(signed.manifest.blobs)
        self._signed = signed
        self._announcement = announcement
        self._folder = resources.folder
        self.facts = facts = announcement.facts
        self.membership = membership = Membership(facts, unix_time=resources.unix_time)
        membership.guards_data = is_organisers_peer(resources.certificate)
        self.directory = Directory(
            dht=self.transport.dht, identity=resources.identity, run=facts.run, membership=membership
        )
        member = member_of(resources.identity.peer_id, resources.certificate)
        self.reputations = Reputations(
            membership,
            identity=resources.identity,
            is_trusted=member.is_trusted,
            unix_time=resources.unix_time,
        )
        membership.is_verified = self.reputations.is_lately_verified
        self.directory.on_census = self.reputations.read_census
        self.directory.layout.is_verified = member.is_trusted
        dealer = LeaseDealer(membership, identity=resources.identity, reputations=self.reputations)
        self._surveyor = Surveyor(self.directory, facts=facts, reputations=self.reputations, dealer=dealer)
        self._num_saved_verdicts = 0
        self._reputations_due_s = 0.0
        with contextlib.suppress(OSError):
            consequence = "public peers are audited again"
            load_state(
                self._folder / RunFile.REPUTATIONS, self.reputations.load_json, consequence=consequence, is_cache=True
            )
        self.control_gossip = ControlGossip(
            facts, transport=self.transport, directory=self.directory, events=self.events, folder=self._folder
        )
        self.mirrors = resources.mirrors_type(
            self.transport,
            store=self.store,
            report=lambda url, why: self.events.info(
                "mirror_failed", f"The mirror {url} has failed ({why}); trying other sources", url=url, reason=why
            ),
        )
        self.speed_groups = SpeedGroups(self.directory, dht=self.transport.dht, identity=resources.identity)
        self.clock = NodeClock(
            resources.clock,
            transport=self.transport,
            directory=self.directory,
            events=self.events,
            own=None if resources.certificate is None else member,
        )
        self._callbacks: dict[HeartbeatCallback, asyncio.Task[None] | None] = dict.fromkeys(self.services())
        self._cached: list[str] = []
        has_met = (self._folder / RunFile.PEERS).exists()  # in an earlier session
        self._contact = Contact(self.events, has_met=has_met)
        self._amendments = AmendmentWatch(facts, self.events)
        self._beating = asyncio.Lock()
        self.beats = Changes()
        """Notified after each `beat`."""
        self._has_warned = False

    def services(self) -> list[HeartbeatCallback]:
        """What every node does after each heartbeat, whether it trains or not."""
        return [
            self.control_gossip.poll,
            self.clock.poll,
            self._surveyor.poll,
            self._update_speed_groups,
            self._prune_and_save_reputations,
        ]

    def on_heartbeat(self, callback: HeartbeatCallback) -> None:
        """Run `callback` after every heartbeat, unless its last run is still in progress. A slow callback does not delay
        the heartbeats."""
        self._callbacks[callback] = None

    @contextlib.asynccontextmanager
    async def on_heartbeats(self, callbacks: Iterable[HeartbeatCallback]) -> AsyncIterator[None]:
        """Run these callbacks after every heartbeat inside the block. Leaving it cancels them, and waits until they have ended."""
        added = list(callbacks)
        for callback in added:
            self.on_heartbeat(callback)
        try:
            yield
        finally:
            tasks = [task for callback in added if (task := self._callbacks.pop(callback)) is not None]
            for task in tasks:
                task.cancel()
            if tasks:
                await asyncio.wait(tasks)

    def stored_record(self, peer: PeerId) -> PeerRecord | None:
        """A peer's last record, perhaps from an earlier session; None if this node keeps no history."""
        return None

    def run_time(self) -> RunTime:
        """Which round it is, according to all records that this node has."""
        return run_time(
            self.facts.control,
            self.directory.all_records.values(),
            manifest=self.facts.manifest,
            now_s=self.resources.unix_time(),
            is_organiser=self.resources.certificate is None,
        )

    def is_time_over(self) -> bool:
        """Whether the run is in its last round, or past it."""
        return 0 < self.facts.total_rounds <= self.run_time().round + 1

    def donors(self) -> list[PeerId]:
        """Peers that may have the run's files: trusted peers, then public ones, then the bootstrap node. Each peer has its
        own order, so that the load is distributed. The bootstrap node is always listed, because some blobs may only be there."""
        records = without_stage_peers(self.directory.peers)
        own = self.transport.peer_id
        bootstrap_node = self.facts.bootstrap_node
        order = {peer: hashlib.sha256(f"{own}/{peer}".encode()).digest() for peer in records if peer != bootstrap_node}
        donors = sorted(order, key=lambda peer: (not records[peer].is_trusted, order[peer]))
        return donors if bootstrap_node == own else [*donors, bootstrap_node]

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the services inside the block. On leaving, the record is published again, to announce that the node
        leaves."""
        await self._enter_swarm()
        await self.beat()
        async with asyncio.TaskGroup() as tasks:
            heart = tasks.create_task(self._heartbeat(tasks))
            sleep_counter = tasks.create_task(self.clock.count_sleep())
            try:
                yield
            finally:
                for task in [heart, sleep_counter, *self._callbacks.values()]:
                    if task is not None:
                        task.cancel()
                with contextlib.suppress(LlmNodeError, TimeoutError):
                    async with asyncio.timeout(CLOSE_S):
                        await self.directory.publish(self._record(await self.transport.addresses()))

    def announce_audits(self, note: AuditorNote | None) -> None:
        """Publish this note from the next heartbeat on."""
        self._announcement.auditor = note

    def _record(self, addresses: Sequence[str]) -> PeerRecord:
        self._announcement.progress.round_trip_s = self.clock.round_trip_s
        return self._announcement.record(addresses, self.reputations.next_to_publish())

    async def _enter_swarm(self) -> None:
        Gate(self.transport, self.membership).present(self.resources.identity, self.resources.certificate)
        publish_manifest(self.transport, self._signed)
        serve_record(self.transport, lambda addresses: pack_record(self._record(addresses), self.resources.identity))
        self._serve_blobs()
        if local := self.transport.local_addresses():
            keep_local_addresses(self._folder, local)
        await self.transport.join_dht()
        await self._read_directory()  # first, because the place of our record depends on the size of the swarm
        await self.control_gossip.start()
        await self.clock.start()

    def _serve_blobs(self) -> None:
        uplink = self.facts.manifest.sync.uplink_bytes_per_s
        serve_blobs(self.transport, self.store, bootstrap_node=self.facts.bootstrap_node, uplink_bytes_per_s=uplink)

    async def beat(self) -> None:
        """Publish the record and read the directory once. Simultaneous calls run one after another."""
        async with self._beating:
            await self._beat()
        self.beats.notify()

    async def _beat(self) -> None:
        self.control_gossip.read_file()
        self._amendments.report()
        num_failed = self.directory.num_failed_reads
        try:
            stored = await self.directory.publish(self._record(await self.transport.addresses()))
            problem = None if stored else "no other node answers"
        except LlmNodeError as error:
            problem = str(error)
        await self._read_directory()
        if self.directory.num_failed_reads > num_failed:
            problem = "the directory cannot be read"
        if self.directory.is_shared_identity and not self._has_warned:
            self._has_warned = True
            path = str(self.resources.identity.path)
            self.events.warn(
                "identity_shared",
                f"Another machine uses a copy of this peer's key, so the two cannot average. The key is {path}. On "
                "the machine that is not the bootstrap node, join again with the invitation link and a new --home",
                path=path,
            )
        records = without_stage_peers(self.directory.peers)
        self._contact.note(problem, num_peers=len(records), now_s=asyncio.get_running_loop().time())
        addresses: list[str] = []
        for peer in sorted(records, key=lambda peer: (not records[peer].is_trusted, peer)):  # only some are cached
            addresses += await self.transport.learn(peer, records[peer].addresses)
        self._cache(addresses)
        preferred = preferred_relays(records, own=self.resources.certificate, is_verified=self.reputations.is_verified)
        self.transport.use_relays(ranked_relays(records), server=self.facts.control.relay, preferred=preferred)
        await self.transport.use_public_relays(self._lacks_relay(await self.transport.addresses()))

    def _lacks_relay(self, own: Sequence[str]) -> bool:
        """Whether this node has no relay that all members can reach. The bootstrap node always lacks one, because
        an earlier invitation link does not name its relays."""
        usable = [
            address
            for address in filter(None, map(relay_of, own))
            if is_public(address) or address.endswith(self.facts.bootstrap_node)
        ]
        return not usable or self.transport.peer_id == self.facts.bootstrap_node

    async def _read_directory(self) -> None:
        directory, reputations = self.directory, self.reputations
        await directory.refresh()
        self.facts.read_ledgers(directory.ledger_records, own=directory.own_record)
        reputations.read(of_role(WeightsRecord, directory.all_records).values())
        directory.layout.is_verified = reputations.is_trusted or reputations.is_lately_verified(self.transport.peer_id)

    async def _prune_and_save_reputations(self) -> None:
        """Forget former peers, and save the rest. This happens after each new verdict, and once a minute."""
        reputations = self.reputations
        now_s = asyncio.get_running_loop().time()
        is_due = self.membership.has_public_peers and now_s >= self._reputations_due_s
        if reputations.num_changes == self._num_saved_verdicts and not is_due:
            return
        self._num_saved_verdicts = reputations.num_changes
        self._reputations_due_s = now_s + MINUTE_S
        if self.run_time().is_running and not self.is_time_over():
            reputations.note_training()
        present = {*self.directory.all_records, *self.directory.departed, *self.speed_groups.trainers}
        reputations.forget_former_peers(present=present)
        with contextlib.suppress(OSError):  # the next session then audits the public peers again
            await asyncio.to_thread(
                write_state, self._folder / RunFile.REPUTATIONS, reputations.to_json(), is_cache=True
            )

    async def _update_speed_groups(self) -> None:
        if await self.speed_groups.update():
            for peer, record in self.speed_groups.trainers.items():
                await self.transport.learn(peer, record.addresses)

    async def _wait_for_heartbeat(self) -> None:
        await asyncio.sleep(self.heartbeat_s)

    async def _heartbeat(self, tasks: asyncio.TaskGroup) -> None:
        while True:
            await self._wait_for_heartbeat()
            await self.beat()
            self._start_callbacks(tasks)

    def _start_callbacks(self, tasks: asyncio.TaskGroup) -> None:
        """Start all callbacks that are not running. This is a separate method, because local variables of `_heartbeat`,
        which runs all the time, would keep removed callbacks in memory."""
        for callback, task in list(self._callbacks.items()):
            if task is None or task.done():
                self._callbacks[callback] = tasks.create_task(self._run_callback(callback))

    async def _run_callback(self, callback: HeartbeatCallback) -> None:
        """Run a heartbeat callback once. Errors are only reported, because an invalid record in the directory must not end this
        node."""
        try:
            await callback()
        except Exception:  # a task root
            logger.exception("a background task failed and will run again:")

    def _cache(self, addresses: list[str]) -> None:
        """Store the addresses of other peers, so that this node can join again without the first address."""
        addresses = list(dict.fromkeys(addresses))[:NUM_CACHED_ADDRESSES]
        if not addresses or addresses == self._cached:
            return
        path = self._folder / RunFile.PEERS
        try:
            write_state(path, json.dumps(addresses).encode(), is_cache=True)
        except OSError as error:
            self.events.note_disk(path, error)
        else:
            self._cached = addresses
            self.events.note_disk(path, None)


class Contact:
    """Reports problems with the network: `swarm_unreachable` and `swarm_reachable` if it fails, `alone` and
    `no_longer_alone` if it works but no other peer is left.

    The network often fails for a few seconds, which does no harm. So a problem is reported once, after REPORT_AFTER_S. A
    peer that has never met another one does not report `alone`, because it may be the first of the run.
    """

    def __init__(self, events: EventLog, *, has_met: bool = False) -> None:
        self._events = events
        self._has_met = has_met
        self._network, self._peers = _LastingProblem(), _LastingProblem()

    def note(self, problem: str | None, *, num_peers: int, now_s: float) -> None:
        """Evaluate the result of one heartbeat.

        Args:
            problem: why the network failed, or None.
            num_peers: number of other live nodes in the directory.
            now_s: the event loop's time.
        """
        self._has_met |= num_peers > 0
        if self._network.changed(problem is not None, now_s):
            if problem is None:
                self._events.info("swarm_reachable", "The swarm is reachable again")
            else:
                seconds = round(self._network.lasted_s)
                text = f"The swarm has been unreachable for {duration(seconds)} ({problem}); this node goes on alone"
                self._events.warn("swarm_unreachable", text, until=["swarm_reachable"], seconds=seconds, reason=problem)
        # While the network fails, the directory is out of date, so neither event is reported.
        is_alone = self._has_met and not num_peers and (problem is None or self._peers.is_reported)
        if self._peers.changed(is_alone, now_s):
            if is_alone:
                text = "No other node of the run has answered for a while; this node goes on alone"
                self._events.warn("alone", text, until=["no_longer_alone"])
            else:
                self._events.info("no_longer_alone", "Other nodes answer again")


class _LastingProblem:
    """A problem that is reported after it has lasted REPORT_AFTER_S."""

    def __init__(self) -> None:
        self.lasted_s = 0.0
        self._since_s: float | None = None
        self.is_reported = False

    def changed(self, holds: bool, now_s: float) -> bool:
        """Note whether the problem exists now; returns whether its beginning or its end has to be reported."""
        if holds and self._since_s is None:
            self._since_s = now_s
        elif not holds:
            self._since_s = None
        self.lasted_s = 0.0 if self._since_s is None else now_s - self._since_s
        was_reported, self.is_reported = self.is_reported, holds and self.lasted_s >= REPORT_AFTER_S
        return was_reported != self.is_reported


def preferred_relays(
    records: Mapping[PeerId, PeerRecord], *, own: Certificate | None, is_verified: Callable[[str], bool]
) -> list[PeerId]:
    """The volunteers that relay for a public peer, so that a crowd does not load the trusted nodes alone.

    A relay can drop what it carries. So they must be verified, and have the peer's own invitation.
    """
    if own is None or own.invitation.kind != "public":
        return []
    return [
        peer
        for peer, record in records.items()
        if record.is_relay
        and not record.is_throttled
        and record.invitation == own.invitation.key
        and is_verified(peer)
        and any(is_public(address) and not is_relayed(address) for address in record.addresses)
    ]


def ranked_relays(records: Mapping[PeerId, PeerRecord]) -> list[list[PeerId]]:
    """The nodes that offer to relay, in groups of equally good ones. The best group comes first.

    Nodes with a public address come first, because the others help only inside their own network. Trusted peers come
    before public ones, because a relay can delay or drop what it carries. A relay with public addresses of both IP
    versions also connects peers that have only one. Of the nodes without a public address, the bootstrap node is first.
    """

    def rank(peer: PeerId) -> tuple[bool, bool, int, bool, bool]:
        record = records[peer]
        public = one_per_ip_version(
            [address for address in record.addresses if is_public(address) and not is_relayed(address)]
        )
        is_local_volunteer = not public and record.role != "bootstrap"
        return not public, not record.is_trusted, -len(public), is_local_volunteer, record.is_throttled

    relays = [peer for peer, record in records.items() if record.is_relay or record.role == "bootstrap"]
    return [list(group) for _, group in groupby(sorted(relays, key=rank), key=rank)]
