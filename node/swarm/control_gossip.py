"""Spreads the newest control record among the nodes of a run, on streams `/llm-node/control/1`.

Each node announces the number of its record. A node that sees a higher number fetches the record. The stream is a private
one (protocol/run/private_streams.py), so that newcomers get the invitation of an open run. A revoked peer gets only the signed
list of revocations, and so learns why it is alone.
"""

import asyncio
import contextlib
import math
import random
from pathlib import Path

from node.events import EventLog
from node.swarm.control_file import ControlFile
from protocol.deadlines import NOTICE_S, OVERDUE_S, QUICK_REPLY_S
from protocol.discovery.directory import Directory
from protocol.errors import LlmNodeError, ProtocolError, UserError
from protocol.identity import PeerId
from protocol.run.control import MAX_CONTROL_BYTES, revocations_in
from protocol.run.private_streams import NotInvitedError, open_private, serve_private
from protocol.run.records import without_stage_peers
from protocol.run.run_facts import RunFacts
from protocol.wire.messages import read_frame, write_frame
from protocol.wire.transport import Stream, Transport

CONTROL_PROTOCOL = "/llm-node/control/1"
NUM_ASKED = 3
"""Nodes that are asked after one heartbeat."""


async def exchange_control(transport: Transport, peer: PeerId, facts: RunFacts, *, offer: bytes = b"") -> None:
    """Fetch the record of `peer`, and use it if it is valid and newer. Failures are ignored.

    If `peer` refuses this node because it is revoked, `facts` gets the revocations.

    Args:
        offer: a record for `peer`, which may not have it yet.
    """
    try:
        async with asyncio.timeout(QUICK_REPLY_S), open_private(transport, peer, CONTROL_PROTOCOL) as stream:
            await write_frame(stream, offer)
            if signed := await read_frame(stream, max_bytes=MAX_CONTROL_BYTES):
                facts.update(signed)
    except NotInvitedError as error:
        facts.add_revocations(error.revocations)
    except LlmNodeError, TimeoutError:
        pass


class ControlGossip:
    """Keeps the control record in `facts` and in the run's `folder` up to date."""

    def __init__(
        self, facts: RunFacts, *, transport: Transport, directory: Directory, events: EventLog, folder: Path
    ) -> None:
        self._facts = facts
        self._transport = transport
        self._directory = directory
        self._events = events
        self._file = ControlFile(folder, facts.manifest)
        self._stored = b""
        self._asked_alone_at_s = -math.inf
        self._watched: set[PeerId] = set()
        self._random = random.Random(transport.peer_id)
        self._is_bootstrap_node_overdue = False
        self.read_file()
        facts.add_revocations(self._file.read_revocations())
        self._stored_revocations = facts.signed_revocations
        serve_private(
            transport, CONTROL_PROTOCOL, self._serve, revocations=lambda: revocations_in(facts.signed_control)
        )

    def read_file(self) -> None:
        """Use the record on the disk if it has changed, as it does after a command of the organiser."""
        if (signed := self._file.read_signed()) != self._stored:
            self._stored = signed
            with contextlib.suppress(ProtocolError):
                self._facts.update(signed)

    async def start(self) -> None:
        """The first `poll`. If the stored record says that the run has ended, the bootstrap node is asked too.

        Otherwise a peer with the final model could leave before it learns that the organiser has made the run longer.
        """
        facts = self._facts
        if facts.has_ended and facts.bootstrap_node != self._transport.peer_id:
            await exchange_control(self._transport, facts.bootstrap_node, facts)
        await self.poll()

    async def poll(self) -> None:
        """Exchange records with a few nodes that have another number."""
        facts = self._facts
        # The bootstrap node also sends its record, so that peers need not wait until they see the new number.
        is_bootstrap_node = facts.bootstrap_node == self._transport.peer_id
        offer = facts.signed_control if is_bootstrap_node else b""
        chosen = self._choose_peers(is_bootstrap_node=is_bootstrap_node)
        peers = dict.fromkeys([*chosen, *self._newly_overdue(), *self._newly_vanished()])
        await asyncio.gather(*(exchange_control(self._transport, peer, facts, offer=offer) for peer in peers))
        self._transport.incoming.close_former_members()
        await self.store()

    async def store(self) -> None:
        """Write the newest record and revocations to the disk, unless they are there already."""
        facts = self._facts
        self.read_file()
        revocations = facts.signed_revocations
        if facts.signed_control not in (b"", self._stored) or revocations is not self._stored_revocations:
            try:
                await asyncio.to_thread(self._file.keep_facts, facts)
            except UserError:
                self._events.note_disk(self._file.path, "the disk is full or read-only")
            else:
                self._stored_revocations = revocations
                self._events.note_disk(self._file.path, None)

    def _choose_peers(self, *, is_bootstrap_node: bool) -> list[PeerId]:
        number = self._facts.control.number
        now_s = asyncio.get_running_loop().time()
        records = without_stage_peers(self._directory.all_records)
        records.pop(self._transport.peer_id, None)
        if not records and now_s >= self._asked_alone_at_s + NOTICE_S:
            self._asked_alone_at_s = now_s
            return [
                *list(without_stage_peers(self._directory.departed))[:NUM_ASKED],
                *([] if is_bootstrap_node else [self._facts.bootstrap_node]),
            ]
        peers = [
            peer
            for peer, record in records.items()
            if record.state != "leaving"
            and (record.control_number > number or (is_bootstrap_node and record.control_number < number))
        ]
        self._random.shuffle(peers)
        return sorted(peers, key=lambda peer: not records[peer].is_trusted)[:NUM_ASKED]  # public peers may lie

    def _newly_overdue(self) -> list[PeerId]:
        """The bootstrap node, once after its records have stopped.

        That is the first sign of our revocation. So the owner learns the cause before other nodes are reported as gone.
        """
        node = self._facts.bootstrap_node
        was_overdue = self._is_bootstrap_node_overdue
        self._is_bootstrap_node_overdue = node in self._directory.peers and self._directory.silence_s(node) > OVERDUE_S
        return [node] if self._is_bootstrap_node_overdue and not was_overdue else []

    def _newly_vanished(self) -> list[PeerId]:
        """A few nodes whose records have just stopped without a last one that says so, trusted ones first.

        If our invitation is revoked, all other nodes seem to vanish, and we see only peers that were revoked with us.
        Only neighbours and surveyors count, because the peers of a visited bucket always vanish after the visit.
        """
        missing = self._watched - self._directory.peers.keys()
        departed = without_stage_peers(self._directory.departed) if missing else {}  # a long list in a crowd
        vanished = [peer for peer in missing & departed.keys() if departed[peer].state != "leaving"]
        self._watched = {*self._directory.neighbours, *self._directory.surveyors}
        return sorted(vanished, key=lambda peer: (not departed[peer].is_trusted, peer))[:NUM_ASKED]

    async def _serve(self, stream: Stream) -> None:
        async with asyncio.timeout(QUICK_REPLY_S):
            if offer := await read_frame(stream, max_bytes=MAX_CONTROL_BYTES):
                self._facts.update(offer)
            await write_frame(stream, self._facts.signed_control)
