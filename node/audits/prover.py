"""A public peer commits to its recent training about once in `sync.planned_round_s`, and keeps the proofs for auditors."""

import asyncio
import contextlib
from collections import deque
from collections.abc import Iterator, Sequence

from torch import Tensor

from averaging.config import DEFAULT_CONFIG
from node.audits.proof import audited_span, encode_proof
from node.data.public_order import tokens_between
from node.rounds.learner import Learner
from node.swarm.announcement import Announcement
from node.swarm.swarm_node import SwarmNode
from protocol.deadlines import SURVEY_S
from protocol.errors import UserError
from protocol.run.records import MAX_COMMITTED_LEASES, Commitment, PlacedLease
from protocol.run.sizes import exchange_plan

NUM_KEPT = 4
"""An auditor may begin its download just before the next commitment, and `Deadlines.proof_s` limits its time."""


class Prover:
    """Follows the training of `learner`."""

    def __init__(self, learner: Learner, *, node: SwarmNode, announcement: Announcement) -> None:
        config = DEFAULT_CONFIG.defence.audit
        self._learner = learner
        self._theta = learner.flat.theta
        self._node = node
        self._announcement = announcement
        self._manifest = node.facts.manifest
        self._min_tokens = config.num_sequences * self._manifest.inner.sequence_tokens
        self._span = audited_span(
            learner.flat.shapes, num_slices=exchange_plan(self._manifest).num_slices, config=config
        )
        self._kept: deque[str] = deque(maxlen=NUM_KEPT)
        self._origin: Tensor | None = None
        """The audited weights when the present claim began, plus all that averaging has added since."""
        self._plan: str | None = None
        self._start = self._started_s = 0.0

    @contextlib.contextmanager
    def excluding(self, changed: slice) -> Iterator[None]:
        """What happens to θ[changed] inside the block is not this peer's training. Call this on the compute thread."""
        begin, end, _ = changed.indices(len(self._theta))
        overlap = slice(max(begin, self._span.start), min(end, self._span.stop))
        if (origin := self._origin) is None or overlap.start >= overlap.stop:
            yield
            return
        part = origin[overlap.start - self._span.start : overlap.stop - self._span.start]
        part -= self._theta[overlap].cpu()
        try:
            yield
        finally:
            part += self._theta[overlap].cpu()

    def restart(self) -> None:
        """Call this when all of θ has been replaced. The training since the last commitment is not claimed."""
        self._origin = None

    async def after_step(self, plan: str | None, position: float, leases: Sequence[PlacedLease] = ()) -> None:
        """Commit, if that is due. The arguments are `BatchSource.public_position` and `public_leases`."""
        now_s = asyncio.get_running_loop().time()
        is_continued = self._origin is not None and plan == self._plan
        if is_continued:
            tokens = tokens_between(self._start, position, self._node.facts.ledger.units)
            if now_s < self._started_s + self._min_claim_s(has_leases=bool(leases)) or tokens < self._min_tokens:
                return
        proof = await self._learner.compute.run(self._take_proof)
        start = self._start
        self._plan, self._start, self._started_s = plan, position, now_s
        if proof is not None and is_continued:
            with contextlib.suppress(UserError):  # the disk is full, which the checkpoints report
                root = await asyncio.to_thread(self._keep, proof)
                read = [placed for placed in leases if placed.start < position and start < placed.end]
                self._announcement.commitment = Commitment(
                    start=start,
                    end=position,
                    plan=plan,
                    leases=read[-MAX_COMMITTED_LEASES:],
                    total_tokens=self._announcement.progress.tokens,
                    proof=root,
                )

    def _min_claim_s(self, *, has_leases: bool) -> float:
        """The dealer of leases reads a commitment only once per survey. With several buckets, so does the count of tokens.
        If they missed one, its shards would be dealt again, and its tokens would not count."""
        is_surveyed = has_leases or self._node.directory.level > 0
        return max(self._manifest.sync.planned_round_s, 2 * SURVEY_S if is_surveyed else 0.0)

    def _take_proof(self) -> bytes | None:
        self._learner.read_weights(self._span)
        origin, self._origin = self._origin, self._theta[self._span].to("cpu", copy=True).float()
        return None if origin is None else encode_proof(self._origin - origin)

    def _keep(self, proof: bytes) -> str:
        root = self._node.pins.put("proofs", [proof])
        self._kept.append(root)
        self._node.pins.replace("proofs", self._kept)
        return root
