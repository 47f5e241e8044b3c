"""A node that also keeps the swarm's history and serves the status document and page.

Only the bootstrap node has samples, the instructions for joining, and the curve and the contributors from the beginning
of the run. Another node copies these from the bootstrap node's document, but only while its own page is
open, because that costs traffic.
"""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator

from node.status.credit import CreditSums, note_progress
from node.status.document import (
    Curve,
    JoinInstructions,
    SampleSet,
    StatusDocument,
    ask_for_status,
    serve_status,
)
from node.status.lineage import Lineage
from node.status.machines import fold_machines
from node.status.own_node import OwnNode
from node.status.page_address import PageAddress
from node.status.sites import known_sites
from node.status.store import StatusStore, set_aside_if_damaged
from node.status.summary import swarm_status
from node.status.timeline import Timeline
from node.status.totals import RunProgress
from node.status.web import serve_web
from node.storage.layout import RunFile
from node.swarm.announcement import Announcement
from node.swarm.swarm_node import HeartbeatCallback, LocalResources, SwarmNode
from protocol.deadlines import FORGET_AFTER_S, LONG_PATIENCE_S, SURVEY_S
from protocol.errors import LlmNodeError, UserError
from protocol.identity import PeerId
from protocol.run.records import Credit, KnownSite, PeerRecord, SiteNote, TrainerRecord, without_stage_peers
from protocol.run.rollbacks import RollbackWatch, is_undone, same_history
from protocol.run.signed_manifest import SignedManifest
from protocol.run.sites import Sites

STATUS_AGE_S = 1.0
"""Requests within this time get the same status document."""
ASK_BOOTSTRAP_S = 20.0
ASK_BOOTSTRAP_S_PER_PEER = 0.5
"""A large swarm has a larger document and more open pages, so each node asks less often."""
SPARE_POINT_S = 60.0
"""A trusted peer without a page adds a point to its curve this often, in case the bootstrap node loses its own."""
NUM_ASKED_FOR_CURVE = 4
MAX_CLOSELY_WATCHED = 8
SPARE_HISTORY_S = 30.0
"""With more records than that, a peer without a page updates its history only this often, and when it is read."""


class StatusNode(SwarmNode):
    """A node that also stores the history of the swarm and serves a status document made from it.

    Args:
        signed, resources, announcement: see `SwarmNode`.
        http: address of the status page, or None for no page.
        owner_view: what the page shows to the owner of a peer.
    """

    def __init__(
        self,
        signed: SignedManifest,
        resources: LocalResources,
        *,
        announcement: Announcement,
        http: PageAddress | None = None,
        owner_view: OwnNode | None = None,
    ) -> None:
        self._http = http  # first, because `services` needs it
        super().__init__(signed, resources, announcement=announcement)
        self.samples: list[SampleSet] = []
        """The samples for the status document, which leaves out those of discarded checkpoints."""
        self.join_instructions: JoinInstructions | None = None
        """The instructions for joining. They are in the status document while the run is open."""
        self.awaits_curve = False
        """While True, the status has no curve; `copy_curve` resets it. Otherwise a peer with an open page would take
        the short curve of a restored node, and `copy_curve` would get that one back."""
        self._history = self._open_history()
        announcement.continue_from(self.stored_record(resources.identity.peer_id))
        self.membership.has_public_peers = not all(seen.record.is_trusted for seen in self._history.latest.values())
        self._history_due_s = -math.inf
        self._is_history_behind = False
        self._owner_view = owner_view
        self._timeline = Timeline(self._folder / RunFile.TIMELINE)
        self.saved_history = self._timeline.history
        """The history in which this node's last session has ended; None if that is not known."""
        self._bootstrap_curve = Curve()
        self._bootstrap_curve_until_s = -math.inf
        self._is_page_open = False
        self._status: StatusDocument | None = None
        self._status_control = 0
        self._rollbacks = RollbackWatch(self.facts.control)

    def services(self) -> list[HeartbeatCallback]:
        if self._http is not None:
            return [*super().services(), self._read_other_buckets, self._extend_timeline, self._ask_bootstrap_node]
        if self.transport.peer_id == self.facts.bootstrap_node:
            return [*super().services(), self._extend_timeline]
        certificate = self.resources.certificate
        if certificate is not None and certificate.invitation.kind != "trusted":  # `copy_curve` does not ask it
            return super().services()
        return [*super().services(), self._extend_spare_timeline]

    def status(self) -> StatusDocument:
        """The status document, which the status page and `llm-node status` show."""
        now_s = self.resources.unix_time()
        if self._status_control != self.facts.control.number:  # it may have ended the run, or rolled it back
            self._status_control = self.facts.control.number
            self._status = None
            self._is_history_behind = True
        if self._status is None or abs(now_s - self._status.generated_at_s) > STATUS_AGE_S:
            self._follow_rollbacks()
            curve = self._curve(now_s)
            self._update_history()
            status = swarm_status(
                self._history,
                self.facts,
                reputations=self.reputations,
                curve=curve,
                now_s=now_s,
                viewer=self.transport.peer_id,
            )
            join = self.join_instructions if status.run.is_open else None
            self._status = status.model_copy(update={"samples": _kept_samples(self.samples, curve), "join": join})
        return self._status

    def _curve(self, now_s: float) -> Curve:
        control = self.facts.control
        if self.awaits_curve:
            return Curve(num_rollbacks=control.num_rollbacks)
        if now_s <= self._bootstrap_curve_until_s and not is_undone(self._bootstrap_curve, by=control):
            return self._bootstrap_curve
        return self._timeline.curve()

    def _follow_rollbacks(self) -> None:
        control = self.facts.control
        if self._rollbacks.notices_rollback(control):
            self._history.roll_back(control.reached_round, history=control)
            if self.transport.peer_id != self.facts.bootstrap_node:
                self.samples = []  # until the bootstrap node has answered again
        self._timeline.note_rollbacks(control, now_s=self.resources.unix_time())

    @property
    def run_progress(self) -> RunProgress:
        """The progress as of the last heartbeat. Unlike `status`, this is cheap."""
        return self._history.saved.progress

    def own_credit(self) -> Credit:
        """This machine's credit, as the list of contributors has it."""
        machine = CreditSums(self._history, self.facts).machines.get(self.transport.peer_id)
        return Credit() if machine is None else machine.record.credit

    def stored_record(self, peer: PeerId) -> PeerRecord | None:
        return seen.record if (seen := self._history.latest.get(peer)) else None

    def known_sites(self) -> list[KnownSite]:
        """The sites of a run on local data. The history keeps their notes over a restart."""
        sees_all = self.directory.sees_all
        return known_sites(
            self._history.current.values(), self.facts, now_s=self.resources.unix_time(), sees_all=sees_all
        )

    def sites(self) -> Sites:
        """The `known_sites` in the present round."""
        return Sites(self.known_sites(), self.facts, round=self.run_time().round)

    def has_lately_lost_trusted_trainer(self) -> bool:
        """Whether a trusted peer that has trained has left within FORGET_AFTER_S, even if this node has restarted since."""
        since_s = self.resources.unix_time() - FORGET_AFTER_S
        saved = (seen.record for seen in self._history.current.values() if seen.seen_at_s >= since_s)
        absent = [record for record in saved if record.peer not in self.directory.peers]
        return any(
            isinstance(record, TrainerRecord) and record.is_trusted and record.tokens
            for record in (*self.directory.departed.values(), *absent)
            if same_history(record, self.facts.control)
            and not self.membership.problem(PeerId(record.peer), record.certificate)
        )

    async def copy_curve(self) -> bool:
        """Take the earlier part of the curve from a few trusted peers; returns whether any of them has a curve."""
        trusted = {
            peer: record.tokens if isinstance(record, TrainerRecord) else 0
            for peer, record in without_stage_peers(self.directory.peers).items()
            if record.is_trusted
        }
        curves = []
        for peer in sorted(trusted, key=lambda peer: -trusted[peer])[:NUM_ASKED_FOR_CURVE]:
            with contextlib.suppress(LlmNodeError):
                if (curve := (await ask_for_status(self.transport, peer)).curve).points:
                    curves.append(curve)
        if curves:
            longest = min(curves, key=lambda curve: curve.points[0].at_s)
            self._timeline.prepend(longest, interval_s=self.heartbeat_s, now_s=self.resources.unix_time())
        self.awaits_curve = False
        return bool(curves)

    def _status_for_page(self) -> StatusDocument:
        self._is_page_open = True
        return self.status()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        serve_status(self.transport, self.status)
        async with contextlib.AsyncExitStack() as stack:
            stack.callback(self._close_history)
            if self._http is not None:
                await self._start_page(stack, self._http)
                stack.callback(self._renew_status)  # for the page's farewell
            await stack.enter_async_context(super().running())
            yield

    async def _start_page(self, stack: contextlib.AsyncExitStack, http: PageAddress) -> None:
        def is_private() -> bool:
            """Only the organiser publishes a run."""
            return self.transport.peer_id != self.facts.bootstrap_node and not self.facts.control.admits_strangers

        url = await stack.enter_async_context(
            serve_web(
                http.host,
                http.port,
                self._status_for_page,
                names=http.names,
                node=self._owner_view,
                is_private=is_private,
                pasteable=http.pasteable,
            )
        )
        if http.is_local:
            audience = ""
        elif is_private():
            audience = " (for private networks only, because this run is not open)"
        else:
            audience = " (everybody who reaches it sees the run's names, and samples that may repeat its data)"
        self.events.info("web_page", f"Status page: {url}{audience}", url=url)

    async def _read_directory(self) -> None:
        await super()._read_directory()
        self._follow_rollbacks()
        if self.facts.manifest.has_local_data:
            self._history.new_site_note = SiteNote(round=self.run_time().round)
        self._is_history_behind = True
        if self._is_history_due():
            self._history_due_s = asyncio.get_running_loop().time() + SPARE_HISTORY_S
            self._update_history()
        else:
            self._note_progress()
        if self.facts.manifest.has_local_data:
            self._follow_sites()
        self.events.note_disk(self._folder / RunFile.STATUS, self._history.problem)

    def _follow_sites(self) -> None:
        if (time := self.run_time()).is_running:
            self._history.limit_site_rounds(time.round)
        sites = self._history.sites = self.sites()
        if self.facts.manifest.sync.total_epochs:
            self.facts.ledger.expect_tokens(sites.tokens_left)

    def _is_history_due(self) -> bool:
        return (
            self._http is not None
            or self.transport.peer_id == self.facts.bootstrap_node
            or self.facts.manifest.has_local_data  # `known_sites` steers the training
            or len(self.directory.peers) <= MAX_CLOSELY_WATCHED
            or asyncio.get_running_loop().time() >= self._history_due_s
        )

    def _update_history(self) -> None:
        if self._is_history_behind:
            self._is_history_behind = False
            self._history.observe(self.directory.all_records.values(), now_s=self.resources.unix_time())
            self._note_progress()
            self._history.note_verdicts(self.reputations.last_verdict)  # this also writes the progress

    def _note_progress(self) -> None:
        """The stored records count too, for a history that has no saved progress."""
        records = {seen.record.peer: seen.record for seen in self._history.current.values()}
        records.update(self.directory.all_records.items())
        census = [] if self.directory.census is None or self.directory.sees_all else [self.directory.census]
        note_progress(self._history, self.facts, [*records.values(), *census], now_s=self.resources.unix_time())

    async def _read_other_buckets(self) -> None:
        """Add the peers that this node does not see to the history, so that its page lists them."""
        if not self.directory.is_surveyor:
            self._history.observe(await self.directory.read_other_buckets(), now_s=self.resources.unix_time())
            await asyncio.sleep(SURVEY_S)

    async def _extend_timeline(self) -> None:
        machines = fold_machines(self._history.current.values())
        revoked = {peer for peer, machine in machines.items() if self.facts.is_revoked(machine.record)}
        self._timeline.note_peers(machines, now_s=self.resources.unix_time(), revoked=revoked)
        self._timeline.add_point(self.status().swarm, now_s=self.resources.unix_time())

    async def _extend_spare_timeline(self) -> None:
        await asyncio.sleep(SPARE_POINT_S)
        self._timeline.add_point(self.status().swarm, now_s=self.resources.unix_time())

    async def _ask_bootstrap_node(self) -> None:
        bootstrap_node = self.facts.bootstrap_node
        if (
            not self._is_page_open
            or bootstrap_node == self.transport.peer_id
            or bootstrap_node not in self.directory.peers
        ):
            return
        self._is_page_open = False
        wait_s = ASK_BOOTSTRAP_S
        control = self.facts.control  # a revocation may arrive before an answer that still has its claims
        with contextlib.suppress(LlmNodeError):
            document = await ask_for_status(self.transport, bootstrap_node)
            wait_s = max(wait_s, ASK_BOOTSTRAP_S_PER_PEER * len(document.peers))
            if document.run.id == self.facts.run and not is_undone(document.curve, by=self.facts.control):
                self.samples = document.samples
                self.join_instructions = document.join
                self._history.saved = self._history.saved.with_report(document, control)
                if document.curve.points:
                    self._bootstrap_curve = document.curve
                    self._bootstrap_curve_until_s = self.resources.unix_time() + wait_s + LONG_PATIENCE_S
        await self.facts.changes.until(lambda: not same_history(control, self.facts.control), timeout_s=wait_s)

    def _open_history(self) -> StatusStore:
        """The history on disk, or in memory if the disk is full."""
        set_aside_if_damaged(self._folder / RunFile.STATUS)
        try:
            return StatusStore(self._folder / RunFile.STATUS)
        except UserError as error:
            text = f"{error}. Until then the history for the status page is kept in memory only"
            self.events.warn("history_unusable", text, reason=str(error))
            return StatusStore(":memory:")

    def _renew_status(self) -> None:
        """Take in the record with which this node has left."""
        self._is_history_behind = True
        self._update_history()
        self._status = None

    def _close_history(self) -> None:
        self._renew_status()
        self._history.close()
        self._timeline.save()


def _kept_samples(sets: list[SampleSet], curve: Curve) -> list[SampleSet]:
    lineage = Lineage(curve.rollbacks)
    return [samples for samples in sets if lineage.is_kept(samples.round, at_s=samples.made_at_s or 0.0)]
