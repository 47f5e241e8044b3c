"""The stages that a machine hands over when it stops or pauses (node/peer/hand_over.py).

The controller has exported them. Other machines download these copies. If no machine stays, the bootstrap node does,
but it takes only a whole model.
"""

from collections.abc import Callable

from node.peer.hand_over import NewestWeights
from node.pipeline.controller import MachineFacts, unshared_stages
from node.pipeline.stage_backup import StageBackup
from protocol.discovery.directory import Directory
from protocol.identity import PeerId
from protocol.run.records import tail_of
from protocol.run.run_facts import RunFacts


class NewestStages(NewestWeights):
    """`read_facts` returns what the machine knows now."""

    def __init__(
        self, read_facts: Callable[[], MachineFacts], *, backup: StageBackup, run: RunFacts, directory: Directory
    ) -> None:
        self._directory = directory
        self._read_facts = read_facts
        self._backup = backup
        self._run = run

    def are_shared(self) -> bool:
        return not self._unshared(self._read_facts())

    def successors(self) -> list[PeerId]:
        facts = self._read_facts()
        if all(facts.own.version(stage) <= self._approved_version(stage) for stage in facts.stages):
            return []
        return [peer for peer in self._directory.machines if tail_of(peer) in facts.ready]

    def have_receiver(self) -> bool:
        facts = self._read_facts()
        online = [view for view in facts.machines.values() if view.status != "gone"]
        is_whole = all(any(view.version(s) > self._approved_version(s) for view in online) for s in facts.stages)
        return bool(facts.ready or facts.starting) or (facts.has_bootstrap_node and is_whole)

    def blobs(self) -> list[str]:
        facts = self._read_facts()
        exported = [stage for stage in self._unshared(facts) if self._backup.version(stage) == facts.own.version(stage)]
        return [self._backup.kept[stage].root for stage in exported]

    def withdraw(self) -> None:
        """The copies stay as backups."""

    def _unshared(self, facts: MachineFacts) -> list[int]:
        return [stage for stage in unshared_stages(facts) if facts.own.version(stage) > self._approved_version(stage)]

    def _approved_version(self, stage: int) -> int:
        approved = self._run.control.approved
        return 0 if approved is None else approved.parts[stage].ledger.num_microbatches
