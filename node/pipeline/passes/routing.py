"""Chooses the peers on the path of a micro-batch: by the plan, or greedily if there is none.

A greedy path is chosen as in SWARM (Ryabinin et al., arXiv 2301.11913): at every stage it takes the
peer that is expected to be free first. The estimate uses the peer's speed and the number of
micro-batches that this peer has sent it in the current iteration. Equal peers are drawn at random, so that
over time every replica receives micro-batches of all first-stage peers.
A replica on the machine of the previous peer is preferred, because that hop needs no network.
"""

import random
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import median_high

from node.pipeline.planning.problem import is_order
from protocol.identity import PeerId
from protocol.run.records import PeerRecord

MAX_SPEEDUP = 16.0
"""A peer counts as at most this many times as fast as the median. Otherwise a peer that publishes a false speed would
get all micro-batches."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Holder:
    """A peer that trains a stage.

    Args:
        forward_s: its forward pass of one micro-batch; 0 if unknown.
        is_new: whether it appeared only seconds ago. Other peers may not know it yet, and would refuse a path through it.
        machine: the id of its machine; None if unknown.
    """

    stage: int
    forward_s: float = 0.0
    is_new: bool = False
    machine: PeerId | None = None


class StageMap:
    """The live stage peers as this peer sees them. No micro-batch skips the first `fixed_stages`."""

    def __init__(self, *, num_stages: int, fixed_stages: int = 1) -> None:
        self.num_stages = num_stages
        self._fixed_stages = fixed_stages
        self._holders: dict[PeerId, Holder] = {}
        self._left: dict[PeerId, int] = {}
        """The stages of peers that have left in this iteration. Micro-batches still have them on their paths."""
        self._num_given: Counter[PeerId] = Counter()
        self._usual_s = 1.0
        self.records: Mapping[PeerId, PeerRecord] = {}
        """The records of all live nodes."""

    def update(self, holders: Mapping[PeerId, Holder]) -> None:
        """Replace the map's content by the stage peers that are live now, including this peer."""
        self._left |= {peer: holder.stage for peer, holder in self._holders.items()}
        self._holders = {peer: holder for peer, holder in holders.items() if holder.stage < self.num_stages}
        self._usual_s = median_high(
            [holder.forward_s for holder in holders.values() if holder.forward_s > 0.0] or [1.0]
        )

    def begin_iteration(self) -> None:
        """Forget the peers that have left, and how many micro-batches were sent to each peer."""
        self._left.clear()
        self._num_given.clear()

    @property
    def peers(self) -> list[PeerId]:
        """All live stage peers."""
        return sorted(self._holders)

    @property
    def is_complete(self) -> bool:
        """Whether every stage has a live peer."""
        return len({holder.stage for holder in self._holders.values()}) == self.num_stages

    def stage_of(self, peer: str) -> int | None:
        """The stage that a peer holds; None for an unknown peer."""
        holder = self._holders.get(PeerId(peer))
        return None if holder is None else holder.stage

    def _last_stage_of(self, peer: str) -> int | None:
        stage = self.stage_of(peer)
        return self._left.get(PeerId(peer)) if stage is None else stage

    def share_machine(self, one: str, other: str) -> bool:
        """Whether two live peers are known to run on the same machine."""
        first, second = (self._holders.get(PeerId(peer)) for peer in (one, other))
        return (
            first is not None and second is not None and first.machine is not None and first.machine == second.machine
        )

    def is_broken(self, path: Sequence[str]) -> bool:
        """Whether a peer of this path has left, and its stage has no other peer or only new ones."""
        gone = (peer for peer in path if peer not in self._holders)
        return any(all(self._holders[replica].is_new for replica in self.replicas(peer)) for peer in gone)

    def holders(self, stage: int) -> list[PeerId]:
        """The live peers of a stage, in a fixed order."""
        return sorted(peer for peer, holder in self._holders.items() if holder.stage == stage)

    def replicas(self, peer: str) -> list[PeerId]:
        """The other peers of that peer's stage; the one that is expected to be free first comes first."""
        stage = self._last_stage_of(peer)
        return sorted((p for p in self._holders if self.stage_of(p) == stage and p != peer), key=self._free_after_s)

    def is_path(self, peers: Sequence[str]) -> bool:
        """Whether the rules allow a micro-batch to visit these peers in this order."""
        stages = [stage for peer in peers if (stage := self._last_stage_of(peer)) is not None]
        return len(stages) == len(peers) and is_order(stages, self.num_stages, self._fixed_stages)

    def path(self, origin: PeerId, *, order: Sequence[int], seed: int, planned: Sequence[PeerId] = ()) -> list[PeerId]:
        """Choose the path of one micro-batch, and count the micro-batch as sent to these peers.

        Stages without a live peer are left out.

        Args:
            origin: a peer of stage 0.
            order: the stages of a greedy path.
            seed: for the choice between equal peers.
            planned: the path in the plan. It is ignored if one of its peers has left or is new.
        """
        is_ready = all(peer in self._holders and not self._holders[peer].is_new for peer in planned)
        if is_ready and len(planned) > 1 and self.is_path(planned):
            self._num_given.update(planned)
            return [*planned]
        rng = random.Random(f"{origin}/{seed}")
        path = [origin]
        for stage in order[1:]:
            if holders := self.holders(stage):
                rng.shuffle(holders)
                holders.sort(key=self._free_after_s)
                peer = min(
                    holders,
                    key=lambda candidate: (
                        self._holders[candidate].is_new,
                        not self.share_machine(path[-1], candidate),
                    ),
                )
                path.append(peer)
                self._num_given[peer] += 1
        return path

    def _free_after_s(self, peer: PeerId) -> float:
        """Expected seconds until a peer has computed all micro-batches that this peer sent it, and one more."""
        forward_s = max(self._holders[peer].forward_s or self._usual_s, self._usual_s / MAX_SPEEDUP)
        return (self._num_given[peer] + 1) * forward_s
