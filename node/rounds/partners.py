"""Chooses the candidates for a peer's exchanges from the directory, and runs the exchanges of a round."""

import asyncio
import math
from collections.abc import Mapping

from averaging.averager import Averager
from averaging.defence.public_candidates import PublicCandidates
from averaging.partner_pool import ExchangeLimits
from averaging.rule.slice import Outcome, RemoteUpdate, Update
from averaging.transfer import ExchangeResult
from node.rounds.training_state import TrainingState
from node.runtime.compute import Compute
from node.swarm.run_state import RunState
from protocol.identity import Identity, PeerId
from protocol.run.invitations import member_of
from protocol.run.manifest import MIN_AUTO_PARTNERS
from protocol.run.records import ExchangeNote, PeerRecord
from protocol.wire.transport import Transport

MIN_EXCHANGE_SHARE = 0.5
"""An exchange always gets at least this share of a round, even if a long step has delayed its start."""
GATHER_SHARE = 0.01
"""An update waits this share of a round for further ones, because averaging with several at once takes less work."""


class Partners:
    """The exchanges of one learner. Enter `averager` as a context manager before the first one."""

    def __init__(
        self, state: TrainingState, *, run: RunState, transport: Transport, identity: Identity, compute: Compute
    ) -> None:
        self._run = run
        self._transport = transport
        self._identity = identity
        self._compute = compute
        self._state = state
        self.public_candidates = PublicCandidates(state.config.defence.public_candidates)
        self._invitations: dict[int, dict[PeerId, str]] = {}
        """By round, the invitations of the public candidates, between `exchange` and `average`."""
        num_partners = max(self._run.manifest.num_partners, 1)
        self.averager = Averager(
            transport=self._transport,
            identity=self._identity,
            run=self._run.manifest.run_id,
            partners=num_partners,
            num_optional=num_partners - MIN_AUTO_PARTNERS if self._run.manifest.sync.partners == "auto" else 0,
            num_slices=len(state.replica.slices),
            config=state.config.matchmaking,
        )

    def limits(self, round: int) -> ExchangeLimits:
        """The limits of the exchanges after `round`. They begin now, and may not outlast the round after the run's end."""
        round_s = self._run.times.length_s(round + 1)
        search_s = max(self._run.clock.left_s(round + 1), MIN_EXCHANGE_SHARE * round_s)
        num_rounds = min(self._run.manifest.exchange_rounds, max((self._run.total_rounds or math.inf) - round, 1))
        search_deadline_s = asyncio.get_running_loop().time() + search_s
        traffic = self._transport.traffic
        # A quota must last until the run or the month ends. It counts both directions.
        run_left_s = max(self._run.expected_rounds - round, 1) * round_s
        quota_bytes_per_s = traffic.quota_left_bytes / 2 / min(traffic.quota_renewal_s, run_left_s)
        return ExchangeLimits(
            search_deadline_s=search_deadline_s,
            transfer_deadline_s=search_deadline_s + (num_rounds - 1) * round_s,
            round_s=round_s,
            pace=self._run.times.pace(round + 1),
            bytes_per_s=min(traffic.upload.bytes_per_s, traffic.download.bytes_per_s, quota_bytes_per_s),
        )

    async def exchange(
        self, update: Update, trainers: Mapping[PeerId, PeerRecord], *, limits: ExchangeLimits, is_final: bool = False
    ) -> list[ExchangeResult]:
        """Exchange weights with some of these trainers. An update that arrives before the others is averaged at once.
        Call `average` afterwards.

        Args:
            is_final: whether training has ended. Then speeds do not matter, and all updates are averaged together.
        """
        own = self._run.peer
        candidates = self._candidates(trainers, round=update.round)
        members = {peer: member_of(peer, record.certificate) for peer, record in candidates.items()}
        speeds = {peer: record.tokens_per_s for peer, record in candidates.items()}
        arrived: asyncio.Queue[RemoteUpdate | None] = asyncio.Queue()
        async with asyncio.TaskGroup() as tasks:
            exchanging = tasks.create_task(
                self.averager.exchange(
                    update,
                    candidates=candidates,
                    speeds=None if is_final else speeds | {own: self._run.tokens_per_s},
                    members=members | {own: self._run.member},
                    limits=limits,
                    on_update=arrived.put_nowait,
                )
            )
            exchanging.add_done_callback(lambda _: arrived.put_nowait(None))
            while not is_final and (first := await arrived.get()) is not None:
                await asyncio.wait((exchanging,), timeout=GATHER_SHARE * limits.round_s)
                if exchanging.done():
                    break
                further = [arrived.get_nowait() for _ in range(arrived.qsize())]
                await self._compute.run(self._state.add, update, [first, *filter(None, further)])
        self._invitations[update.round] = {p: each.invitation for p, each in members.items() if not each.is_trusted}
        return exchanging.result()

    async def average(self, update: Update, results: list[ExchangeResult], *, round: int) -> list[ExchangeNote]:
        """Finish the average; returns a note about each exchange, and about each candidate that timed out."""
        remotes = [each.remote for each in results if each.remote is not None]
        outcome = await self._compute.run(self._state.apply, update, remotes)
        notes = [_note(each, outcome, round) for each in results]
        invitations = self._invitations.pop(update.round, {})
        for result, note in zip(results, notes, strict=True):
            if result.partner is not None and result.partner in invitations:
                self.public_candidates.count(result.partner, invitations[result.partner], note.outcome)
        return notes

    def _candidates(self, trainers: Mapping[PeerId, PeerRecord], *, round: int) -> dict[PeerId, PeerRecord]:
        """All trusted trainers, and a secret random choice of the public ones."""
        public = {peer: record.invitation for peer, record in trainers.items() if not record.is_trusted}
        secret = self._identity.sign("public-candidates", b"%d" % round) if public else b""
        drawn = set(self.public_candidates.draw(public, secret=secret))
        return {peer: record for peer, record in trainers.items() if record.is_trusted or peer in drawn}


def _note(result: ExchangeResult, outcome: Outcome, number: int) -> ExchangeNote:
    kind = result.outcome if result.remote is None else outcome.verdicts[result.remote.peer].kind
    return ExchangeNote(
        round=number, partner=result.partner, outcome=kind, seconds=round(result.seconds, 3), is_silent=result.is_silent
    )
