"""What a machine knows about the other machines, in the form that controller.py needs.

The directory needs 45 seconds to notice that a machine is gone, and the whole pipeline would wait for that. So a machine
also counts as gone if its records have stopped for MACHINE_SILENCE_S, and it does not answer a request.
"""

import asyncio
import contextlib
import math
from dataclasses import replace
from pathlib import Path

from pydantic import BaseModel

from node.events import peer_name
from node.pipeline.controller import ControllerState, MachineView
from node.pipeline.stage_backup import ask_for_copy, listed_snapshots
from node.storage.layout import RunFile
from node.swarm.swarm_node import SwarmNode
from protocol.deadlines import MACHINE_SILENCE_S, MAX_LOST_TRAINING_S, NEXT_RECORD_S
from protocol.helpers.state_files import load_state, write_state
from protocol.identity import PeerId
from protocol.run.records import AwaitedMachine, MachineNote, MachineRecord, Placement, of_role, tail_of
from protocol.run.rollbacks import same_history
from protocol.run.run_time import unpaused_s
from protocol.run.stages import offers_of, trained_per_stage

MIN_MICROBATCH_S = 1e-4
UNSEEN = "unseen"
"""In place of an `IdTail`: the machines that have trained before a newcomer came."""


class _VersionsFile(BaseModel):
    num_rollbacks: int = 0
    microbatch_s: float = 0.0
    names: dict[str, str] = {UNSEEN: "an earlier machine"}
    invitations: dict[str, str] = {}
    heard: dict[str, dict[int, int]] = {}
    waited_s: dict[int, float] = {}


class MachineViews:
    """Reads the directory, and keeps on the disk what must be known after all machines have stopped."""

    def __init__(self, node: SwarmNode, folder: Path) -> None:
        self._node = node
        self._directory = node.directory
        self._stages = node.facts.manifest.stages
        self._sizes = trained_per_stage(node.facts.manifest)
        self._lost_at_s = -math.inf
        self._path = folder / RunFile.STAGE_VERSIONS
        self._file = _VersionsFile()
        with contextlib.suppress(OSError):
            consequence = "this machine does not know which others have newer weights"
            found = load_state(self._path, _VersionsFile.model_validate_json, consequence=consequence, is_cache=True)
            self._file = found or self._file

    def initial_state(self) -> ControllerState:
        """The controller's state for a new training phase."""
        if not same_history(self._file, control := self._node.facts.control):
            self._file = _VersionsFile(num_rollbacks=control.num_rollbacks, microbatch_s=self._file.microbatch_s)
        return ControllerState(heard=self._file.heard or self._guess_unseen(), waited_s=self._file.waited_s)

    def _guess_unseen(self) -> dict[str, dict[int, int]]:
        """A newcomer knows only that the run has begun. The approved checkpoint may lack a snapshot interval of it."""
        facts = self._node.facts
        has_all_steps = facts.control.approved is not None and facts.control.approved.has_all_steps
        if has_all_steps or not facts.control.started_at_s or self._file.microbatch_s or self._path.exists():
            return {}
        age_s = unpaused_s(facts.control, now_s=self._node.resources.unix_time())
        num_missing = int(min(age_s, facts.manifest.sync.snapshot_interval_s, MAX_LOST_TRAINING_S) / self.microbatch_s)
        parts = facts.control.approved.parts if facts.control.approved else []
        return {UNSEEN: {s: num_missing + (parts[s].ledger.num_microbatches if parts else 0) for s in self._stages}}

    def save(self, state: ControllerState) -> None:
        """If the disk is full, the other machines still remember the versions."""
        self._file.heard = {name: dict(versions) for name, versions in state.heard.items()}
        self._file.waited_s = dict(state.waited_s)
        self._file.names = {tail: name for tail, name in self._file.names.items() if tail in state.heard}
        self._file.invitations = {tail: key for tail, key in self._file.invitations.items() if tail in state.heard}
        with contextlib.suppress(OSError):
            write_state(self._path, self._file.model_dump_json().encode(), is_cache=True)

    @property
    def microbatch_s(self) -> float:
        """The last known `MachineNote.microbatch_s`. Until there is one, a step is assumed to take a round."""
        facts = self._node.facts
        assumed_s = facts.times.planned_s / facts.manifest.pipeline.microbatches
        return max(self._file.microbatch_s or assumed_s, MIN_MICROBATCH_S)

    @property
    def unnoticed_s(self) -> float:
        """See `MachineFacts.unnoticed_s`."""
        return MACHINE_SILENCE_S if asyncio.get_running_loop().time() <= self._lost_at_s + 1.0 else 0.0

    def awaited(self, state: ControllerState) -> AwaitedMachine | None:
        """The longest of this machine's waits, for its record."""
        if not state.awaited:
            return None
        wait_s, tail = max(state.awaited.values())
        name = self._file.names.get(tail) or f"peer …{tail}"
        return AwaitedMachine(name=name, stages=sorted(state.awaited), wait_s=wait_s)

    def read(self, own: MachineNote) -> dict[str, MachineView]:
        """The bootstrap node and all machines with an offer. `own` is this machine's."""
        node = self._node
        ready = offers_of(self._directory.neighbours.values(), self._stages)
        organiser = node.facts.bootstrap_node
        views = {tail_of(organiser): MachineView(status="passive" if organiser in self._directory.peers else "gone")}
        for known in self._directory.all_records.values():
            self._file.names[tail_of(known.machine)] = known.name
            self._file.invitations[tail_of(known.machine)] = known.invitation
        for peer, record in of_role(MachineRecord, self._directory.all_records).items():
            name = tail_of(record.machine)
            if record.offer is not None and same_history(record, node.facts.control):
                views[name] = self._view(record.offer, is_ready=tail_of(peer) in ready)
                if record.state in ("paused", "leaving"):
                    views[name] = replace(views[name], status="passive" if record.state == "paused" else "gone")
                    views[name] = replace(views[name], is_handing_over=record.is_handing_over)
        for stage, ref, machine, _ in listed_snapshots(node):
            view = views.get(tail_of(machine))
            if view is not None and ref.ledger.num_microbatches > view.copies.get(stage, 0):
                views[tail_of(machine)] = replace(view, copies={**view.copies, stage: ref.ledger.num_microbatches})
        self._file.microbatch_s = max(offer.microbatch_s for offer in [own, *ready.values()]) or self._file.microbatch_s
        views[tail_of(node.transport.peer_id)] = self._view(own, is_ready=not own.is_leaving)
        # An empty view ends the wait for a machine.
        revoked = set(map(tail_of, node.facts.revoked))
        forgotten = [name for name, key in self._file.invitations.items() if revoked & {name, tail_of(key)}]
        if any(view.saved or view.running for view in views.values()):  # such a machine knows better than the guess
            forgotten.append(UNSEEN)
        return dict.fromkeys(forgotten, MachineView(status="gone")) | views

    def _view(self, offer: MachineNote, *, is_ready: bool) -> MachineView:
        def versions(counts: list[int | None]) -> dict[int, int]:
            return {stage: count for stage, count in zip(self._stages, counts, strict=False) if count is not None}

        # Numbers above the Unix time are ignored, so that a false one cannot reach the maximum.
        is_plausible = offer.placement.number <= self._node.resources.unix_time()
        return MachineView(
            status="ready" if is_ready else "changing",
            memory=offer.memory,
            running=versions(offer.running_versions),
            saved=versions(offer.saved_versions),
            copies=versions(offer.copy_versions),
            awaited=frozenset(offer.awaited.stages if offer.awaited else ()),
            cannot_move=offer.cannot_move,
            placement=offer.placement if is_plausible else Placement(),
        )

    def transfer_s(self) -> dict[int, float]:
        """The time to send each stage in fp32, on the slowest measured link."""
        manifest = self._node.facts.manifest
        machines = of_role(MachineRecord, self._directory.neighbourhood)
        speeds = [link.bytes_per_s for record in machines.values() for link in record.links]
        bytes_per_s = min(filter(None, speeds), default=manifest.sync.uplink_bytes_per_s)
        return {stage: 4 * size / bytes_per_s for stage, size in enumerate(self._sizes)}

    def starting(self) -> frozenset[str]:
        """See `MachineFacts.starting`."""
        return frozenset(
            tail_of(peer)
            for peer, record in of_role(MachineRecord, self._directory.all_records).items()
            if record.state in ("joining", "waiting")
            or (record.state == "serving" and not same_history(record, self._node.facts.control))
        )

    async def drop_silent_machines(self) -> None:
        """Ask the machines whose records have stopped, and count those that do not answer as gone."""
        machines = {record.machine for record in self._directory.neighbours.values() if record.role != "bootstrap"}
        others = machines - {self._node.transport.peer_id}
        # The request is sent before MACHINE_SILENCE_S, because it takes seconds to fail.
        silent = [peer for peer in others if self._directory.silence_s(peer) > NEXT_RECORD_S]
        await asyncio.gather(*map(self._drop_if_silent, sorted(silent)))

    async def _drop_if_silent(self, machine: PeerId) -> None:
        reply = await ask_for_copy(machine, 0, self._node.facts.run, self._node.transport)
        if reply is None and self._directory.silence_s(machine) > MACHINE_SILENCE_S:
            machines = of_role(MachineRecord, self._directory.all_records)
            self._node.events.info("machine_lost", f"Lost contact with {peer_name(machine, machines)}", peer=machine)
            self._directory.count_as_gone(machine)
            self._lost_at_s = asyncio.get_running_loop().time()
