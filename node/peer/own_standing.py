"""Tells the owner of a public peer whether that peer is verified."""

from node.events.audits import StandingChanged, VerificationFailed
from node.swarm.session import Session
from protocol.run.records import Standing


class OwnStanding:
    """The standing of this peer, with an event for each change."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._reported: Standing = "trusted"
        """A trusted peer keeps this value, so it reports nothing."""

    @property
    def current(self) -> Standing:
        """What the trusted nodes say about this peer."""
        run = self._session.run
        return run.reputations.shown_standing(run.peer, is_trusted=run.member.is_trusted)

    async def poll(self) -> None:
        """Report a change. A peer is audited only while it trains, so a change during a pause is reported later."""
        standing = self.current
        if standing == self._reported or self._session.announcement.state != "training":
            return
        self._reported = standing
        if standing in ("untrained", "undelivered", "harmful"):
            self._session.events.emit(VerificationFailed(verdict=standing))
        else:
            self._session.events.emit(StandingChanged(standing=standing))
