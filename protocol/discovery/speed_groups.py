"""Finds peers of similar speed in swarms so large that a peer sees only a part of the directory.

Fast peers must average with each other regularly (averaging/matchmaking/pairing.py). If they are rare, they seldom share
a bucket of the directory. So a peer with few neighbours of similar speed also publishes its record in two *speed groups*,
and reads them. A speed group is a directory of its own for the peers within a factor of four in speed. Neighbouring groups
overlap by half, so two peers that differ by less than a factor of two always share a group.
"""

import asyncio
import math

from protocol.deadlines import MAX_SILENCE_S
from protocol.discovery.buckets import bucket_to_visit
from protocol.discovery.directory import Directory, speed_groups_of
from protocol.identity import Identity, PeerId, RunId
from protocol.run.records import Levels, TrainerRecord, of_role
from protocol.wire.transport import Dht

ENOUGH_NEIGHBOURS = 4
"""A peer with this many neighbours of similar speed does not use the speed groups."""
_NUM_SKIPPED_LEVELS = 2
"""So a group has only a few peers from each bucket of the directory, and needs a quarter as many buckets."""


class SpeedGroups:
    """The speed groups of one peer.

    Args:
        directory: the peer's directory of the whole run.
    """

    def __init__(self, directory: Directory, *, dht: Dht, identity: Identity) -> None:
        self._directory = directory
        self._dht = dht
        self._identity = identity
        self._groups: dict[str, Directory] = {}
        self._next_update_s = -math.inf

    @property
    def trainers(self) -> dict[PeerId, TrainerRecord]:
        """The training peers that were found in our groups; empty if this peer uses none."""
        found = {peer: record for group in self._groups.values() for peer, record in group.trainers.items()}
        leaving = {
            peer for peer, record in self._directory.all_records.items() if record.state in ("leaving", "paused")
        }
        return {peer: record for peer, record in found.items() if peer not in leaving}

    async def update(self) -> bool:
        """Publish our last record in our groups and read them, if that is due; returns whether it was.

        Network failures are not raised.
        """
        now_s = asyncio.get_running_loop().time()
        own = self._directory.all_records.get(self._identity.peer_id)
        if not isinstance(own, TrainerRecord) or now_s < self._next_update_s:
            return False
        # Not at every heartbeat, to limit the load on the DHT.
        self._next_update_s = now_s + MAX_SILENCE_S
        run = RunId(own.run)
        names = speed_groups_of(own) if self._needs_groups(own) else []
        self._groups = {
            name: self._groups.get(name)
            or Directory(
                dht=self._dht, identity=self._identity, run=run, group=name, membership=self._directory.membership
            )
            for name in names
        }
        level = max(self._directory.level - _NUM_SKIPPED_LEVELS, 0)
        for group in self._groups.values():
            group.layout.levels = Levels(verified=level, unverified=level)
        await asyncio.gather(*(group.publish(own) for group in self._groups.values()))  # before the record gets old
        for group in self._groups.values():
            await group.refresh(extra=bucket_to_visit(run, own.round, self._identity.peer_id))
        return True

    def _needs_groups(self, own: TrainerRecord) -> bool:
        if self._directory.level == 0 or own.state != "training":  # at level 0, a peer sees the whole swarm
            return False
        if not self._directory.layout.is_verified:  # the level does not allow for unverified peers
            return False
        neighbours = of_role(TrainerRecord, self._directory.neighbours)
        speeds = [record.tokens_per_s for record in neighbours.values() if record.stage == own.stage]
        return sum(own.tokens_per_s / 2 < speed < 2 * own.tokens_per_s for speed in speeds) < ENOUGH_NEIGHBOURS
