"""Chooses the candidates for a peer's exchanges from the directory, and runs the exchanges of a round."""

from collections.abc import Mapping

from averaging.averager import Averager
from averaging.replica import Outcome, Update
from averaging.transfer import ExchangeResult
from node.swarm.session import Session
from node.training.training_state import TrainingState
from protocol.identity import PeerId
from protocol.invitations import member_of
from protocol.manifest import MIN_AUTO_PARTNERS
from protocol.records import ExchangeNote, PeerRecord


class Partners:
    """The exchanges of one trainer. Enter `averager` as a context manager before the first one."""

    def __init__(self, session: Session, trainer: TrainingState) -> None:
        self._session = session
        self._trainer = trainer
        num_partners = max(session.manifest.num_partners, 1)
        self.averager = Averager(
            transport=session.service.transport,
            identity=session.identity,
            run=session.manifest.run_id,
            payload_bytes=trainer.replica.payload_bytes,
            partners=num_partners,
            num_optional=num_partners - MIN_AUTO_PARTNERS if session.manifest.sync.partners == "auto" else 0,
        )

    async def exchange(
        self, update: Update, trainers: Mapping[PeerId, PeerRecord], *, deadline_s: float, by_speed: bool = True
    ) -> list[ExchangeResult]:
        """Exchange weights with some of these trainers, preferring those that this peer has not banned.

        Args:
            deadline_s: loop time at which this returns the results so far.
            by_speed: whether some partners are chosen for their similar speed.
        """
        own, history = self._session.identity.peer_id, self._trainer.replica.public_partners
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
            deadline_s=deadline_s,
        )

    async def average(self, results: list[ExchangeResult], *, round: int) -> list[ExchangeNote]:
        """Average with the updates that have arrived; returns a note about each exchange."""
        remotes = [each.remote for each in results if each.remote is not None]
        outcome = await self._session.compute.run(self._trainer.apply, remotes)
        return [_note(each, outcome, round) for each in results]


def _note(result: ExchangeResult, outcome: Outcome, number: int) -> ExchangeNote:
    kind = result.outcome if result.remote is None else outcome.verdicts[result.remote.peer].kind
    return ExchangeNote(round=number, partner=result.partner, outcome=kind, seconds=round(result.seconds, 3))
