"""The bootstrap node writes the time of the run into the control record (see protocol/run/run_time.py).

The run pauses while no peer trains, so its start time (when round 0 began) only ever moves later. All peers follow a
later one, so this node signs the earliest start time of the trusted trainers. If only public peers train after a pause, it
sets the start time so that the current round is that of the newest approved checkpoint. Public peers that only pretend to
train also end a pause.

When the data of the run is used up, this node also signs the last round that the trusted peers have proposed.
If only public peers train, it proposes that round itself. If the organiser has finished a custom run, and its trusted scripts
leave before the last round, the run ends with the newest checkpoint.
"""

import asyncio
from collections.abc import Mapping

from bootstrap.controls import can_end_without_peers
from node.data.work_unit_choice import earliest_end_round
from node.swarm.control_file import ControlFile
from node.swarm.swarm_node import SwarmNode
from protocol.deadlines import OVERDUE_S
from protocol.identity import PeerId
from protocol.run.control import Control
from protocol.run.records import TrainerRecord
from protocol.run.rollbacks import same_history
from protocol.run.run_end import ended_with_approved
from protocol.run.run_time import confirms, recent_starts

MEMORY_POLLS = 15
"""The start time of a trainer that has fallen silent still counts for this many heartbeats. This machine may have slept,
and the trainer may have gone on."""
_MIN_CHANGE_S = 1.0


class Timekeeper:
    """Watches the trainers of a run."""

    def __init__(self, node: SwarmNode, file: ControlFile) -> None:
        self._node = node
        self._file = file
        self._trained_at_s = self._trusted_at_s = asyncio.get_running_loop().time()
        self._num_polls = 0
        self._starts: dict[PeerId, tuple[float, int]] = {}
        """The start times that count, each with the number of the poll that has last seen it."""

    async def poll(self) -> None:
        """Sign a new record if the run has paused, has gone on, or has another time or end."""
        if self._node.facts.awaits_peers:  # a public peer that claims to train must not start the clock
            return
        self._num_polls += 1
        control, now_s = self._node.facts.control, asyncio.get_running_loop().time()
        started_at_s, is_paused = control.started_at_s or 0.0, control.is_paused
        trainers = self._node.directory.trainers.values()
        is_abandoned = self._is_abandoned(control, now_s=now_s)
        if trainers:
            self._trained_at_s = now_s
            if (observed_s := self._observed_start_s(control)) > started_at_s + _MIN_CHANGE_S:
                started_at_s = observed_s
            is_paused = all(r.is_done for r in trainers) and any(r.result and r.is_trusted for r in trainers)
        elif now_s >= self._trained_at_s + OVERDUE_S or self._node.directory.handing_over:
            # The pause begins at once, because a script that hosts this node stops it right after the hand-over.
            is_paused = True
        self._propose_end()
        last_round = self._node.facts.data_end_round
        changes = {"started_at_s": started_at_s, "is_paused": is_paused, "data_end_round": last_round}
        if is_abandoned or control.model_copy(update=changes) != control:
            await asyncio.to_thread(self._sign, control, changes, is_abandoned=is_abandoned)
            self._node.control_gossip.read_file()

    def _is_abandoned(self, control: Control, *, now_s: float) -> bool:
        """Whether the organiser has finished a custom run, and no trusted peer is left that could have newer weights than the
        approved checkpoint. Public peers do not matter, because their weights are never approved."""
        manifest, records = self._node.facts.manifest, self._node.directory.peers.values()
        if any(isinstance(r, TrainerRecord) and r.is_trusted for r in records):
            self._trusted_at_s = now_s
            return False
        is_finishing = control.last_round and can_end_without_peers(manifest, control)
        return bool(is_finishing) and now_s >= self._trusted_at_s + OVERDUE_S

    def _propose_end(self) -> None:
        node, directory = self._node, self._node.directory
        ledger, times = node.facts.ledger, node.facts.times
        if (
            ledger.is_used_up
            and not node.facts.data_end_round
            and directory.trainers
            and not directory.trusted_trainers
        ):
            position = node.run_time().position
            node.facts.propose_end(
                earliest_end_round(position, times, heartbeat_s=node.heartbeat_s, level=directory.level)
            )

    def _observed_start_s(self, control: Control) -> float:
        node, directory = self._node, self._node.directory
        times, now_s, signed_s = node.facts.times, node.resources.unix_time(), control.started_at_s or 0.0
        claims = recent_starts(directory.trainers.values(), now_s=now_s)
        counted = {r.peer: start_s for r, start_s in claims if r.is_trusted}
        counted = counted or {r.peer: signed_s for r, start_s in claims if confirms(start_s, control, times)}
        stopped = directory.all_records.keys() - directory.trainers.keys() - {node.facts.bootstrap_node}
        self._starts = {
            peer: (start_s, number)
            for peer, (start_s, number) in self._starts.items()
            if peer not in stopped and self._num_polls - number <= MEMORY_POLLS
        } | {PeerId(peer): (start_s, self._num_polls) for peer, start_s in counted.items()}
        if not directory.trusted_trainers and (control.is_paused or (claims and not self._starts)):
            start_s = now_s - times.elapsed_s(control.reached_round)
            self._starts = {node.facts.bootstrap_node: (start_s, self._num_polls)}  # until the peers confirm it
        return min(min((start_s for start_s, _ in self._starts.values()), default=signed_s), now_s)

    def _sign(self, seen: Control, changes: Mapping[str, object], *, is_abandoned: bool) -> None:
        identity = self._node.resources.identity
        with self._file.locked() as control:
            has_same_length = control.num_length_changes == seen.num_length_changes
            if has_same_length and same_history(control, seen):
                changed = control.model_copy(update=changes)
                if is_abandoned:
                    changed = ended_with_approved(self._node.facts.manifest, changed)
                self._file.sign(changed, identity)
