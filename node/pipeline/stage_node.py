"""The node of a stage peer. It publishes its own record, and leaves the rest of a heartbeat to its machine."""

from node.swarm.announcement import Announcement
from node.swarm.swarm_node import HeartbeatCallback, LocalResources, SwarmNode
from protocol.discovery.directory import StageDirectory
from protocol.run.signed_manifest import SignedManifest


class StageNode(SwarmNode):
    """Takes the time, the control record and the other peers' records from `machine`. See `SwarmNode` for the rest."""

    def __init__(
        self, signed: SignedManifest, resources: LocalResources, *, announcement: Announcement, machine: SwarmNode
    ) -> None:
        super().__init__(signed, resources, announcement=announcement)
        self._machine = machine
        self.directory = StageDirectory(machine.directory, identity=resources.identity, membership=self.membership)
        self.clock = machine.clock
        self.facts.revoked |= machine.facts.revoked
        announcement.continue_from(machine.stored_record(resources.identity.peer_id))
        own = machine._announcement
        announcement.name = own.name
        # All peers of a machine report the traffic of its one transport.
        traffic = own.earlier.model_dump(include={"sent_bytes", "received_bytes"})
        announcement.earlier = announcement.earlier.model_copy(update=traffic)

    def services(self) -> list[HeartbeatCallback]:
        return []

    async def _enter_swarm(self) -> None:
        self._serve_blobs()

    async def _wait_for_heartbeat(self) -> None:
        await self._machine.beats.wait()  # so that one read of the directory serves all stage peers

    async def _beat(self) -> None:
        await self.directory.publish(self._record([]))
        if self._machine.facts.control.number > self.facts.control.number:
            self.facts.update(self._machine.facts.signed_control)
        await self._read_directory()
