"""How the machines agree on one placement, and when it changes. placement.py calculates it.

Every machine publishes the newest placement that it knows. The machine with the lowest id makes the next one.

The directory needs 45 seconds to notice that a machine is gone, and the whole pipeline would wait for that. So a machine
also counts as gone if its records have stopped for SILENCE_S, and it does not answer a request.
"""

import asyncio
import math

from node.events import peer_name
from node.pipeline.passes.links import are_links_known
from node.pipeline.planning.placement import Holdings, backup_stages, fitting, plan_placement
from node.pipeline.stage_backup import answers
from node.swarm.swarm_node import SwarmNode
from protocol.identity import PeerId
from protocol.run.records import MachineNote, Placement, tail_of
from protocol.run.stages import holds_stage, offers_of

SILENCE_S = 6.0
ASK_AFTER_S = 3.5
"""A little more than a heartbeat. The request is sent before SILENCE_S, because it takes seconds to fail."""
GATHER_S = 4.0
"""A new run waits this long for further machines."""
TAKEOVER_FRACTION = 0.01
"""A takeover loses up to one snapshot interval of a stage's training. So it waits this fraction of that time, in case the
machine returns."""
PATIENCE_S = 30.0
"""Missing stages wait this long while a machine is starting, or while the other stages are finishing the run."""
REBALANCE_S = 60.0
MIN_SPEEDUP = 1.15


class PlacementGossip:
    """The placement as one machine sees it."""

    def __init__(self, node: SwarmNode) -> None:
        self.newest = Placement()
        self.name = tail_of(node.transport.peer_id)
        """How placements name this machine."""
        self._node = node
        self._directory = node.directory
        self._manifest = node.facts.manifest
        self._missing_since_s = math.inf
        self._rebalance_at_s = -math.inf

    @property
    def own_stages(self) -> set[int]:
        """The stages that this machine should hold."""
        return set(self.newest.stages.get(self.name, ())).intersection(self._manifest.stages)

    def own_backups(self) -> set[int]:
        """The stages of which this machine should keep a copy."""
        return set(backup_stages(self._offers(), self.newest.stages).get(self.name, ()))

    async def update(self) -> None:
        """Take the newest placement in the directory, and make the next one if that is this machine's job."""
        offers = self._offers()
        known = [self.newest, *(offer.placement for offer in offers.values())]
        # Numbers above the Unix time are ignored, so that a false one cannot reach the maximum.
        known = [each for each in known if each is self.newest or each.number <= self._node.resources.unix_time()]
        self.newest = max(known, key=lambda each: (each.number, len(each.stages), sorted(each.stages.items())))
        if min(offers, default=None) != self.name:
            self._missing_since_s = math.inf
            return
        stages = {machine: sorted(held) for machine, held in (await self._decide(offers)).items()}
        # A machine that has lost its network must not overrule the others when it is back.
        is_only_isolated = stages == {self.name: self.newest.stages.get(self.name)} and not self._sees_others()
        if stages != self.newest.stages and not is_only_isolated:
            self.newest = Placement(number=self.newest.number + 1, stages=stages)

    def _sees_others(self) -> bool:
        return any(record.machine != self._node.transport.peer_id for record in self._directory.peers.values())

    def _offers(self) -> dict[str, MachineNote]:
        return offers_of(self._directory.neighbourhood.values(), self._manifest.stages)

    async def _decide(self, offers: dict[str, MachineNote]) -> Holdings:
        now_s = asyncio.get_running_loop().time()
        records = self._directory.neighbourhood.values()
        held = fitting(offers, self._without_needless_takeovers(offers))
        for machine in sorted(offers.keys() - self.newest.stages.keys()):
            held = fitting(offers, {**held, machine: set(offers[machine].saved).difference(*held.values())})
        knows_links = are_links_known(records, self._manifest.stages)
        if held.keys() - self.newest.stages.keys():
            self._rebalance_at_s = now_s
        if self._node.facts.has_ended:
            return held
        if set(self._manifest.stages).difference(*held.values()):
            self._missing_since_s = min(self._missing_since_s, now_s)
            is_due = now_s >= self._missing_since_s + self._delay_s(held)
            if not is_due or not (knows_links or any(held.values()) or now_s > self._missing_since_s + PATIENCE_S):
                return held
            found = await plan_placement(records, self._manifest, held=held, may_move=False)
            return found.stages if found else held
        self._missing_since_s = math.inf
        if now_s < self._rebalance_at_s or not knows_links or not self._may_rebalance(held):
            return held
        self._rebalance_at_s = now_s + REBALANCE_S
        found = await plan_placement(records, self._manifest, held=held, may_move=True)
        return (
            found.stages if found and (found.employs_spare or found.before_s >= MIN_SPEEDUP * found.after_s) else held
        )

    def _without_needless_takeovers(self, offers: dict[str, MachineNote]) -> dict[str, list[int]]:
        """The newest placement, without the stages that a returning machine takes back because nobody is training them.

        That machine's checkpoint may have the newest weights. Otherwise it loads a backup from the present holder.
        """
        placed = self.newest.stages
        returned = {stage for machine, offer in offers.items() if machine not in placed for stage in offer.saved}
        records = self._directory.neighbours.values()
        returned -= {r.stage for r in records if r.state == "training" and tail_of(r.machine) in placed}
        return {machine: [stage for stage in stages if stage not in returned] for machine, stages in placed.items()}

    def _delay_s(self, held: Holdings) -> float:
        """How long stages must be missing before other machines get them."""
        facts = self._node.facts
        machines = [r for r in self._directory.all_records.values() if r.role == "machine" and r.state != "leaving"]
        is_starting = any(r.state == "joining" or r.num_rollbacks != facts.control.num_rollbacks for r in machines)
        if not any(held.values()):
            return PATIENCE_S if is_starting else GATHER_S
        is_awaited = any(record.state == "waiting" for record in self._directory.neighbours.values())
        delay_s = TAKEOVER_FRACTION * self._manifest.sync.snapshot_interval_s
        return delay_s if is_awaited and not is_starting else max(delay_s, PATIENCE_S)

    def _may_rebalance(self, held: Holdings) -> bool:
        """Whether all placed stages are loaded, and the run is not about to end."""
        facts = self._node.facts
        holders = [record for record in self._directory.neighbours.values() if holds_stage(record)]
        loaded = {(tail_of(record.machine), record.stage) for record in holders}
        is_loaded = all((machine, stage) in loaded for machine, stages in held.items() for stage in stages)
        is_ending = facts.ledger.is_complete or 0 < facts.total_rounds <= self._node.run_time().round + 1
        return is_loaded and not is_ending

    async def drop_silent_machines(self) -> None:
        """Ask the machines whose records have stopped, and count those that do not answer as gone."""
        machines = {record.machine for record in self._directory.neighbours.values() if record.role != "bootstrap"}
        others = machines - {self._node.transport.peer_id}
        silent = [each for each in others if self._directory.silence_s(each) > ASK_AFTER_S]
        await asyncio.gather(*map(self._drop_if_silent, sorted(silent)))

    async def _drop_if_silent(self, machine: PeerId) -> None:
        has_answered = await answers(machine, self._manifest.run_id, self._node.transport)
        if not has_answered and self._directory.silence_s(machine) > SILENCE_S:
            machines = {peer: r for peer, r in self._directory.all_records.items() if r.role == "machine"}
            self._node.events.info("machine_lost", f"Lost contact with {peer_name(machine, machines)}", peer=machine)
            self._directory.count_as_gone(machine)
