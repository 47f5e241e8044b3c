"""What the owner of a peer sees: its part of the status page (node/status/own_node.py), and whether it is verified."""

import asyncio
import math
import time
from typing import Protocol

from averaging.config import DEFAULT_CONFIG
from node.limits import own_pause
from node.limits.monitor import LimitsMonitor
from node.status.document import display_name
from node.status.own_node import OwnNodeStatus
from node.status.status_node import StatusNode
from node.swarm.session import Session
from node.units import duration, time_use_text
from protocol.deadlines import PATIENCE_S
from protocol.helpers.safe_text import printable
from protocol.run.auditors import Auditors
from protocol.run.records import Standing


class ShownPeer(Protocol):
    """The part of `Participant` that the owner's view reads."""

    session: Session
    standing: OwnStanding

    @property
    def status_node(self) -> StatusNode: ...

    @property
    def shown(self) -> ShownPeer: ...

    @property
    def shown_state(self) -> str: ...

    @property
    def why_excluded(self) -> str: ...


class OwnerView:
    """The `OwnNode` of a training peer. Its buttons have the same effect as `llm-node pause` and `resume`."""

    def __init__(self, peer: ShownPeer, monitor: LimitsMonitor) -> None:
        self._peer = peer
        self._monitor = monitor

    def status(self) -> OwnNodeStatus:
        monitor = self._monitor
        own = self._peer.session.announcement
        state = self._peer.shown_state
        progress = self._peer.shown.session.progress
        standing = self._peer.standing.current
        credit = self._peer.status_node.own_credit()
        return OwnNodeStatus(
            peer=own.peer,
            name=display_name(printable(own.name), own.peer),
            state=state,
            why_paused="" if monitor.pause is None else monitor.pause.sentence,
            can_resume=own_pause.paused_until_s(monitor.home.pause) > time.time(),
            tokens=credit.tokens,
            tokens_per_s=progress.current_tokens_per_s if state == "training" else 0.0,
            exchanges_ok=credit.exchanges_ok,
            month_bytes=monitor.month_bytes,
            time_use=time_use_text(self._peer.session.compute.account.totals_s()),
            limits=monitor.limits.lines(),
            standing=standing,
            standing_text=self._peer.standing.text,
            why_excluded=self._peer.why_excluded,
        )

    def pause(self, duration_s: float) -> None:
        own_pause.pause(self._monitor.home.pause, until_s=time.time() + duration_s)
        self._monitor.poll()

    def resume(self) -> None:
        own_pause.resume(self._monitor.home.pause)
        self._monitor.poll()


STANDING_SENTENCES = {
    "verified": "This peer is verified. Its updates and its tokens count like those of a trusted peer.",
    "pending": "This peer is being verified. It receives weights, but changes no other peer's weights until it passes "
    "an audit. Its tokens count once a trusted node has verified it.",
    "unaudited": "This run has no audits. Other peers use this peer's updates if they pass a loss check. Its work does "
    "not count towards the run's length.",
    "untrained": "This peer is not verified, because its proofs did not show the training that it claimed. A faulty GPU "
    "or `--noise` can cause this; `llm-node doctor` checks the GPU. It will be audited again.",
    "undelivered": "This peer is not verified, because other nodes could not download its proofs. Check the connection "
    "with `llm-node doctor`. It will be audited again.",
    "harmful": "Other peers ignore this peer's updates for now, because a trusted node found that they harmed the model "
    "over many rounds. Check the GPU with `llm-node doctor`, and tell the organiser if it finds no fault.",
}
"""What a public peer tells its owner."""
_NOTABLE_DELAY_S = 300.0


class OwnStanding:
    """The standing of this peer, with an event for each change."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._reported: Standing = "trusted"
        """A trusted peer keeps this value, so it reports nothing."""
        self._expected_at_s = math.inf
        self._wait_s: float | None = None
        """The time until the result of the next audit; infinite without a trusted auditor, and None unless this peer waits."""
        self._reported_at_s = math.inf
        """The value of `_expected_at_s` that the owner was last told."""

    @property
    def current(self) -> Standing:
        """What the trusted nodes say about this peer."""
        run = self._session.run
        return run.reputations.shown_standing(run.peer, is_trusted=run.member.is_trusted)

    @property
    def wait_text(self) -> str:
        """How long this peer still waits for its audit, in a few words; empty if it does not."""
        if self._wait_s is None or self.current != "pending":
            return ""
        if math.isinf(self._wait_s):
            return "no trusted node is auditing now"
        return f"its audit should be done in about {duration(max(self._wait_s, 120)) if self._wait_s >= 90 else 'a minute'}"

    @property
    def text(self) -> str:
        """What the standing means; empty for a trusted peer."""
        wait = self.wait_text
        return STANDING_SENTENCES.get(self.current, "") + (wait and f" {wait.capitalize()}.")

    async def poll(self) -> None:
        """Report a change. A peer is audited only while it trains, so a change during a pause is reported later."""
        standing = self.current
        is_training = self._session.announcement.state == "training"
        if standing == "pending" and is_training:
            self._estimate_wait()
        else:
            self._wait_s = None
            self._expected_at_s = math.inf
        if standing != self._reported and is_training:
            self._report(standing)
        elif self._wait_s is not None and _differ_much(self._expected_at_s, self._reported_at_s, wait_s=self._wait_s):
            self._reported_at_s = self._expected_at_s
            self._session.events.info("audit_wait", f"This peer is still being verified: {self.wait_text}")

    def _estimate_wait(self) -> None:
        """A peer enters the queue with its first claim. Later arrivals do not delay it, so the estimate rises only after it
        has proved too low."""
        session = self._session
        now_s = asyncio.get_running_loop().time()
        wait_s = Auditors(session.node.directory.peers.values()).wait_s + PATIENCE_S  # for the claim and the verdict
        if session.announcement.commitment is None:
            speed = session.progress.tokens_per_s or math.inf
            claim_s = DEFAULT_CONFIG.defence.audit.num_sequences * session.manifest.sequence_tokens / speed
            wait_s += max(session.manifest.sync.planned_round_s, claim_s)
        elif math.isfinite(wait_s) and self._expected_at_s > now_s:
            wait_s = min(wait_s, self._expected_at_s - now_s)
        self._wait_s = wait_s
        self._expected_at_s = now_s + wait_s

    def _report(self, standing: Standing) -> None:
        self._reported = standing
        self._reported_at_s = self._expected_at_s
        text = self.text
        if standing in ("untrained", "undelivered", "harmful"):
            self._session.events.warn("verification_failed", text, until=["standing_changed"], standing=standing)
        else:
            self._session.events.info("standing_changed", text, standing=standing)


def _differ_much(new_s: float, old_s: float, *, wait_s: float) -> bool:
    """Whether a new estimate of a time is worth a line in the log. Both may be infinite."""
    return new_s != old_s and abs(new_s - old_s) >= max(_NOTABLE_DELAY_S, wait_s / 2)
