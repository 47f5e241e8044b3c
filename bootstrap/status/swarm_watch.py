"""Turns changes of the run's status into events for the organiser's terminal and log."""

import asyncio
import math
from collections import Counter
from typing import NamedTuple

from bootstrap.amendments.length_setter import NUM_POLLS
from node.events import PROGRESS_INTERVAL_S
from node.status.attendance import attendance_text
from node.status.document import NoticeKind, PeerStatus, RunStatus, SiteStatus, StatusDocument, SwarmStatus
from node.status.next_step import next_step
from node.status.notices import harm_notice
from node.status.sites import site_line, suggests_revoking, wait_text
from node.status.status_node import StatusNode
from node.units import done_text, left_text, losses_text, speed_text
from protocol.run.invitations import is_organisers_peer


class _Warning(NamedTuple):
    """When a notice becomes an event: after `num_polls`, and again after it has gone and returned if it `repeats`."""

    num_polls: int = 1
    repeats: bool = False


_WARNINGS: dict[NoticeKind, _Warning] = {
    "diverged": _Warning(repeats=True),
    "all_spent": _Warning(repeats=True),
    "harm": _Warning(),  # an invitation's fraction of bad updates may stay near the limit
    "no_audits": _Warning(),
    "none_verified": _Warning(),
    "standby": _Warning(num_polls=NUM_POLLS, repeats=True),  # by then, all these peers have paused
    "too_short": _Warning(num_polls=NUM_POLLS),  # by then, the pace has adapted to new peers
}


class SwarmWatch:
    """Reports the event `swarm` whenever the number of peers or the round changes, and `notice` for new problems.

    The event `progress` has the same text for logs. It comes at a steady rate while peers train, and when their number
    or the phase of the ending changes.
    """

    def __init__(self, node: StatusNode) -> None:
        self._node = node
        self._last: tuple[object, ...] = ()
        self._logged: tuple[int, str] | None = None
        self._progress_due_s = math.inf
        self._own_peers: set[str] = set()
        """The peer of `train`, which needs no download of the final model."""
        self._missing_text = ""
        self._num_polls = Counter[NoticeKind]()
        """For how many polls each kind of notice has been shown."""
        self._warned: set[tuple[NoticeKind, str]] = set()
        self._has_reported_end = False
        self._site_results: set[str] = set()
        self._sites_with_problems: set[str] = set()
        self._site_waits: set[tuple[str, str, bool]] = set()

    async def poll(self) -> None:
        """Compare the current status with the last one."""
        status = self._node.status()
        swarm = status.swarm
        state = (
            swarm.peers,
            swarm.training,
            swarm.round,
            swarm.has_diverged,
            swarm.attendance,
            swarm.ending,
            swarm.awaited_sites,
        )
        records = self._node.directory.all_records.values()
        self._own_peers |= {record.machine for record in records if is_organisers_peer(record.certificate)}
        has_trainers = any(_needs_final_model(peer) for peer in status.peers if peer.peer not in self._own_peers)
        if (state, has_trainers) != self._last:
            self._last = (state, has_trainers)
            self._report_swarm(swarm, status.run, has_trainers=has_trainers)
        now_s = asyncio.get_running_loop().time()
        activity = (swarm.training, swarm.ending.phase if swarm.ending else "")
        is_due = activity != self._logged or (swarm.training and now_s >= self._progress_due_s)
        if is_due and swarm.attendance is None:
            self._logged = activity
            self._progress_due_s = now_s + PROGRESS_INTERVAL_S - self._node.heartbeat_s / 2
            self._node.events.detail("progress", _swarm_text(swarm, status.run))
        missing = "" if status.pipeline is None else status.pipeline.why_waiting
        if missing and missing != self._missing_text:
            self._node.events.info("stages_missing", missing.removesuffix("."))
        self._missing_text = missing
        self._warn(status)
        self._report_end(status)
        self._report_sites(status.sites)
        self._report_site_waits(is_waiting=bool(swarm.awaited_sites))

    def _report_site_waits(self, *, is_waiting: bool) -> None:
        """Name each awaited site, and again if its state changes, or if the text now has a command."""
        node = self._node
        waits = {}
        if is_waiting:
            sites = node.sites()
            for site in sites.awaited:
                text = wait_text(site, sites, now_s=node.resources.unix_time())
                waits[site.peer, str(site.presence), suggests_revoking(site, sites)] = site.name, text
        for name, text in (wait for key, wait in waits.items() if key not in self._site_waits):
            node.events.info("waiting_for_site", text, site=name)
        if self._site_waits and not waits:
            node.events.info("site_wait_over", "The run no longer waits for a site")
        self._site_waits = set(waits)

    def _report_sites(self, sites: list[SiteStatus]) -> None:
        """Warn of each new problem. After the end of the run, list each site's result too."""
        has_ended = self._node.facts.has_ended
        results = {site_line(site) for site in sites if has_ended}
        problems = {site.name: site.problem for site in sites if site.problem}
        for line in sorted(results - self._site_results):
            self._node.events.info("site_result", line)
        for name in sorted(problems.keys() - self._sites_with_problems):
            self._node.events.warn("site_result" if has_ended else "notice", problems[name])
        self._site_results = results
        self._sites_with_problems = set(problems)

    def _report_swarm(self, swarm: SwarmStatus, run: RunStatus, *, has_trainers: bool) -> None:
        self._node.events.detail(
            "swarm",
            _swarm_text(swarm, run),
            peers=swarm.peers,
            training=swarm.training,
            has_trainers=has_trainers,
            round=swarm.round,
            heldout_loss=swarm.heldout_loss,
            tokens_per_s=swarm.tokens_per_s,
            has_diverged=swarm.has_diverged,
        )

    def _warn(self, status: StatusDocument) -> None:
        """Warn of each notice in `_WARNINGS` when it has lasted long enough."""
        # The document has notices for only some invitations, and for none after the training.
        harms = [harm_notice(found) for found in status.invitations if found.is_harmful or found.num_harmful_peers]
        notices = {(found.kind, found.subject): found for found in (*status.notices, *harms) if found.kind in _WARNINGS}
        kinds = {kind for kind, _ in notices}
        self._num_polls.update(kinds)
        for kind in _WARNINGS.keys() - kinds:
            if _WARNINGS[kind].repeats:
                del self._num_polls[kind]
                self._warned.discard((kind, ""))
        for key, found in notices.items():
            if key not in self._warned and self._num_polls[found.kind] >= _WARNINGS[found.kind].num_polls:
                self._warned.add(key)
                if found.kind == "too_short":
                    self._node.events.warn("run_too_short", found.text)
                else:
                    self._node.events.warn("notice", found.text)

    def _report_end(self, status: StatusDocument) -> None:
        """Name the final loss, and the command that gets the model. It waits until the peers have measured that loss."""
        ending = status.swarm.ending
        if ending is None or ending.phase != "approved":
            self._has_reported_end = False
        elif not self._has_reported_end and not (ending.is_private_loss and status.swarm.peers):
            self._has_reported_end = True
            self._node.events.info("run_finished", next_step(status, "organiser").text.removesuffix("."))


def _needs_final_model(peer: PeerStatus) -> bool:
    """A peer that stands by joins again after the end of the run."""
    is_returning = peer.state == "joining" and peer.tokens > 0
    return peer.state in ("training", "finishing") or peer.reason == "standby" or is_returning


def _swarm_text(swarm: SwarmStatus, run: RunStatus) -> str:
    """The most important parts come first, because a terminal cuts off the line."""
    if swarm.attendance is not None:
        return attendance_text(swarm.attendance)
    parts = [
        swarm.ending.text if swarm.ending else f"{swarm.training} of {swarm.peers} peers training",
        f"waiting for {', '.join(swarm.awaited_sites)}" * bool(swarm.awaited_sites),
        "diverged" * swarm.has_diverged,
        done_text(swarm.done_fraction),
        left_text(swarm.run_left_s, done_fraction=swarm.done_fraction) if swarm.training and swarm.run_left_s else "",
        losses_text(
            swarm.train_loss, swarm.heldout_loss, heldout_round=swarm.heldout_round, evaluation_set=run.evaluation_set
        ),
        f"{speed_text(swarm.tokens_per_s)} {run.unit}/s" if swarm.training else "",
        f"round {swarm.round}",
    ]
    return " · ".join(filter(None, parts))
