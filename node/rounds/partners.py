"""Chooses the candidates for a peer's exchanges from the directory, and runs the exchanges of a round."""

import asyncio
import math
from collections.abc import Mapping

from averaging.averager import Averager, ExchangeLimits
from averaging.slice import Outcome, Update
from averaging.transfer import ExchangeResult
from node.rounds.training_state import TrainingState
from node.swarm.session import Session
from protocol.identity import PeerId
from protocol.invitations import member_of
from protocol.manifest import MIN_AUTO_PARTNERS
from protocol.records import ExchangeNote, PeerRecord

MIN_EXCHANGE_SHARE = 0.5
"""An exchange always gets at least this share of a round, even if a long step has delayed its start."""


class Partners:
    """The exchanges of one learner. Enter `averager` as a context manager before the first one."""

    def __init__(self, session: Session, state: TrainingState) -> None:
        self._session = session
        self._state = state
        num_partners = max(session.manifest.num_partners, 1)
        self.averager = Averager(
            transport=session.service.transport,
            identity=session.identity,
            run=session.manifest.run_id,
            partners=num_partners,
            num_optional=num_partners - MIN_AUTO_PARTNERS if session.manifest.sync.partners == "auto" else 0,
            num_slices=len(state.replica.slices),
        )

    def limits(self, round: int) -> ExchangeLimits:
        """The limits of the exchanges after `round`. They begin now, and may not outlast the round after the run's end."""
        session, round_s = self._session, self._session.manifest.sync.round_s
        search_s = max(session.clock.left_s(round + 1), MIN_EXCHANGE_SHARE * round_s)
        num_rounds = min(session.manifest.exchange_rounds, max((session.total_rounds or math.inf) - round, 1))
        search_deadline_s = asyncio.get_running_loop().time() + search_s
        traffic = session.service.transport.traffic
        # A quota must last until the run or the month ends. It counts both directions.
        run_left_s = max(session.expected_rounds - round, 1) * round_s
        quota_bytes_per_s = traffic.quota_left_bytes / 2 / min(traffic.quota_renewal_s, run_left_s)
        return ExchangeLimits(
            search_deadline_s=search_deadline_s,
            transfer_deadline_s=search_deadline_s + (num_rounds - 1) * round_s,
            round_s=round_s,
            bytes_per_s=min(traffic.upload.bytes_per_s, traffic.download.bytes_per_s, quota_bytes_per_s),
        )

    async def exchange(
        self, update: Update, trainers: Mapping[PeerId, PeerRecord], *, limits: ExchangeLimits, by_speed: bool = True
    ) -> list[ExchangeResult]:
        """Exchange weights with some of these trainers, preferring those that this peer has not banned.

        Args:
            by_speed: whether some partners are chosen for their similar speed.
        """
        own = self._session.identity.peer_id
        history = self._state.replica.slice_of(update.round).public_partners
        history.begin_round({peer: record.invitation for peer, record in trainers.items() if not record.is_trusted})
        candidates = {peer: r for peer, r in trainers.items() if r.is_trusted or not history.is_banned(peer)}
        # A ban only frees a slot for others. A banned peer may be honest, and all its updates are checked anyway.
        candidates = candidates or dict(trainers)
        members = {peer: member_of(peer, record.certificate) for peer, record in candidates.items()}
        speeds = {peer: record.tokens_per_s for peer, record in candidates.items()}
        return await self.averager.exchange(
            update,
            candidates=candidates,
            speeds=speeds | {own: self._session.progress.tokens_per_s} if by_speed else None,
            members=members | {own: self._session.member},
            limits=limits,
        )

    async def average(self, update: Update, results: list[ExchangeResult], *, round: int) -> list[ExchangeNote]:
        """Average with the updates that have arrived; returns a note about each exchange."""
        remotes = [each.remote for each in results if each.remote is not None]
        outcome = await self._session.compute.run(self._state.apply, update, remotes)
        return [_note(each, outcome, round) for each in results]


def _note(result: ExchangeResult, outcome: Outcome, number: int) -> ExchangeNote:
    kind = result.outcome if result.remote is None else outcome.verdicts[result.remote.peer].kind
    return ExchangeNote(round=number, partner=result.partner, outcome=kind, seconds=round(result.seconds, 3))
