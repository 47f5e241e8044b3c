"""The sites of a run on local data (protocol/run/sites.py) as the stored records show them, and how well each is served."""

import time
from collections.abc import Collection, Iterable
from typing import NamedTuple

from node.status.document import MAX_PEERS, Notice, SiteStatus, display_name, notice
from node.status.sentences import Name
from node.status.store import SeenRecord
from node.units import count, duration, epochs_text, loss_text
from protocol.deadlines import GONE_AFTER_S, MIN_SITE_PATIENCE_S
from protocol.run.invitations import is_organisers_peer
from protocol.run.loss_scale import MEMORIZED_LOSS, loss_noise, loss_tolerance
from protocol.run.records import (
    BootstrapRecord,
    FullModelRecord,
    KnownSite,
    PeerRecord,
    Presence,
    SiteNote,
    tail_of,
)
from protocol.run.rollbacks import is_undone
from protocol.run.run_facts import RunFacts
from protocol.run.sites import Sites

ENOUGH_FRACTION = 0.8
"""A site is badly served if less than this fraction of its data or its epochs is trained."""
SMALL_FRACTION = 0.2
"""A site is small if it has less than this fraction of the largest site's data."""
ALL_SPENT = notice(
    "all_spent",
    "The run waits, because all sites have reached the limit on the use of their data. Their owners can join again with a "
    "higher --max-epochs, or the organiser can end the run with `llm-node finish`.",
)
_PRESENCES: dict[str, Presence] = {"training": "training", "paused": "paused"}
_WAIT_CAUSES: dict[Presence, str] = {
    "offline": "is offline",
    "paused": "is paused",
    "loading": "is still loading",
    "training": "makes too little progress",
}


def known_sites(
    stored: Iterable[SeenRecord], facts: RunFacts, *, now_s: float, sees_all: bool = True
) -> list[KnownSite]:
    """The sites that this node has seen, and those that the bootstrap node lists or another site waits for.

    Args:
        sees_all: False for a peer of a large swarm. A site that it no longer sees may be training.
    """
    sites: dict[str, KnownSite] = {}
    listed: list[KnownSite] = []
    awaited: list[KnownSite] = []
    for seen in stored:
        record = seen.record
        is_gone = record.state == "leaving" or now_s - seen.seen_at_s > GONE_AFTER_S
        if isinstance(record, BootstrapRecord):
            listed = [
                site.model_copy(update={"presence": "offline"}) if is_gone else site for site in record.lagging_sites
            ]
        elif (site := _site_of(record, is_gone=is_gone)) and (sees_all or not is_gone):
            sites[site.peer] = site
            if isinstance(record, FullModelRecord) and record.awaited_site is not None and not is_gone:
                awaited.append(record.awaited_site)
    for site in listed:
        known = sites.get(site.peer)
        if known is None or (known.presence == "offline" and _recency(known.note) < _recency(site.note)):
            sites[site.peer] = site
    if sees_all:
        sites = {site.peer: site.model_copy(update={"presence": "offline"}) for site in awaited} | sites
    members = [site for site in sites.values() if facts.revoked.isdisjoint((site.peer, site.invitation))]
    return [_after_rollbacks(site, facts) for site in _without_replaced(members)]


def _without_replaced(sites: list[KnownSite]) -> list[KnownSite]:
    """A site that is installed again has a new key. It replaces an offline one with its link, its name and its size of data."""

    def likeness(site: KnownSite) -> tuple[str, str, int]:
        is_named = site.name != display_name("", site.peer)
        return site.invitation, site.name if is_named else "", site.note.data_tokens

    by_age = sorted(sites, key=lambda site: (site.presence != "offline", _recency(site.note), site.peer))
    newest = {likeness(site): site for site in by_age}
    return [site for site in sites if site.presence != "offline" or newest[likeness(site)] is site]


def _site_of(record: PeerRecord, *, is_gone: bool) -> KnownSite | None:
    if not isinstance(record, FullModelRecord) or not record.is_trusted or record.site is None:
        return None
    presence = _PRESENCES.get(record.state, "loading")
    return KnownSite(
        peer=record.peer,
        invitation=record.invitation,
        name=display_name(record.name, record.peer),
        note=record.site,
        presence="offline" if is_gone or record.is_cut_off else presence,
        is_organisers=is_organisers_peer(record.certificate),
    )


def _recency(note: SiteNote) -> tuple[int, int]:
    return note.num_rollbacks, note.round


def _after_rollbacks(site: KnownSite, facts: RunFacts) -> KnownSite:
    """Until a site has followed a rollback, none of its training counts."""
    if not is_undone(site.note, by=facts.control):
        return site
    return site.model_copy(update={"note": site.note.model_copy(update={"trained_tokens": 0})})


def suggests_revoking(site: KnownSite, sites: Sites) -> bool:
    """False for a site that has only just begun to load."""
    return site.presence != "loading" or sites.waited_s(site) >= MIN_SITE_PATIENCE_S


def wait_notice(site: KnownSite, sites: Sites, *, now_s: float) -> Notice:
    """Names the awaited site, the deadline, and the command that ends the wait."""
    template = "The run waits for site {name}, which {cause}, until {until} at the latest."
    if suggests_revoking(site, sites):
        template += " The organiser can go on without that site, with `llm-node revoke {peer}`."
    return notice(
        "site_wait",
        template,
        subject=site.name,
        name=Name(site.name),
        cause=_WAIT_CAUSES[site.presence],
        until=time.strftime("%a %H:%M %Z", time.localtime(now_s + sites.patience_left_s(site))),
        peer=tail_of(site.peer),
    )


def wait_text(site: KnownSite, sites: Sites, *, now_s: float, is_pasteable: bool = True) -> str:
    """`wait_notice` as the text of an event.

    Args:
        is_pasteable: False for the terminal of a volunteer, which would complete the command for the wrong home.
    """
    found = wait_notice(site, sites, now_s=now_s)
    return (found.text if is_pasteable else "".join(part.text for part in found.parts)).removesuffix(".")


class SiteResult(NamedTuple):
    """A site's result, and the notice about its problem."""

    status: SiteStatus
    problem: Notice | None


def site_results(stored: Collection[SeenRecord], facts: RunFacts, *, round: int, now_s: float) -> list[SiteResult]:
    """Each site's result so far. Those with a problem come first."""
    records = {r.peer: seen for seen in stored if isinstance(r := seen.record, FullModelRecord) and r.site is not None}
    known = [site for site in known_sites(stored, facts, now_s=now_s) if site.peer in records]
    judge = _SiteJudge(Sites(known, facts, round=round), facts, now_s=now_s)
    results = [judge.result(site, records[site.peer]) for site in known]
    return sorted(results, key=lambda result: (result.problem is None, result.status.name))[:MAX_PEERS]


def site_statuses(stored: Collection[SeenRecord], facts: RunFacts, *, round: int, now_s: float) -> list[SiteStatus]:
    """The statuses in `site_results`."""
    return [result.status for result in site_results(stored, facts, round=round, now_s=now_s)]


def site_line(site: SiteStatus) -> str:
    """One site's result, for a terminal."""
    losses = f"loss {loss_text(site.first_loss)} before, {loss_text(site.loss)} after"
    if site.loss is None:
        losses = "it has not measured this model"
    elif site.loss_age_s is not None:
        losses += f" ({duration(site.loss_age_s)} old)"
    return f"Site {site.name}: {site.epochs:,.2f} epochs of {count(site.data_tokens)} tokens trained; {losses}"


class _SiteJudge:
    """Compares each site with the others. Each `_problem` method returns a cause and a remedy, or an empty text."""

    def __init__(self, sites: Sites, facts: RunFacts, *, now_s: float) -> None:
        self._sites = sites
        self._now_s = now_s
        self._facts = facts
        self._max_tokens = max((site.note.data_tokens for site in sites.known), default=0)
        self._due_epochs = min(max((site.note.epochs for site in sites.known), default=0.0), sites.run_epochs)
        is_in_epochs = facts.manifest.sync.total_epochs
        self._longer = "`llm-node amend --epochs N`" if is_in_epochs else "`llm-node amend --tokens N`"

    def result(self, site: KnownSite, seen: SeenRecord) -> SiteResult:
        record = seen.record
        assert isinstance(record, FullModelRecord)
        note = site.note
        loss = self._loss(note, record)
        age_s = seen.age_s(record.measured_at_s, now_s=self._now_s)
        problem = (
            self._connection_problem(record)
            or self._limit_problem(note)
            or self._absence_problem(site, record)
            or self._data_problem(note)
            or self._loss_problem(note, record, loss)
        )
        template = f"Site {{name}} {problem}."
        found = notice("site_problem", template, subject=site.name, name=Name(site.name)) if problem else None
        status = SiteStatus(
            name=site.name,
            data_tokens=note.data_tokens if note.data_tokens > 1 else 0,
            epochs=note.epochs,
            first_loss=note.first_loss,
            loss=loss,
            loss_age_s=None if loss is None or self._facts.has_ended else age_s,
            problem=found.text if found else "",
        )
        return SiteResult(status, found)

    def _loss(self, note: SiteNote, record: FullModelRecord) -> float | None:
        """After the end, only a loss of the final model is shown."""
        approved = self._facts.control.approved
        if approved is None or not self._facts.has_ended:
            return note.loss
        return record.local_losses.of(approved.parts[0].root) if record.local_losses else None

    def _connection_problem(self, record: FullModelRecord) -> str:
        has_mostly_failed = self._facts.has_ended and record.exchanges_failed > record.exchanges_ok
        if not (record.is_cut_off or has_mostly_failed):
            return ""
        return "could seldom average, so the model may lack its training; run `llm-node doctor` there"

    def _limit_problem(self, note: SiteNote) -> str:
        if not note.is_spent or note.epochs >= ENOUGH_FRACTION * self._sites.run_epochs:
            return ""
        return "has reached the limit on the use of its data; its owner can join again with a higher --max-epochs"

    def _absence_problem(self, site: KnownSite, record: FullModelRecord) -> str:
        is_given_up = self._facts.ledger.units.total and self._sites.patience_left_s(site) <= 0.0
        if not (self._facts.has_ended or is_given_up) or site.note.epochs >= ENOUGH_FRACTION * self._due_epochs:
            return ""
        remedy = f"extend the run with {self._longer} while it is online"
        if not self._facts.has_ended:
            remedy = "it should join again before the end"
        epochs = f"{epochs_text(site.note.epochs)} of {epochs_text(self._due_epochs)} epochs"
        if site.presence == "training" or record.result is not None:
            return f"has missed a part of the run, and has trained only {epochs}; {remedy}"
        if not record.tokens and not site.note.trained_tokens:
            return f"has joined, but has not trained; {remedy}"
        return f"was last seen training at {epochs}; {remedy}"

    def _data_problem(self, note: SiteNote) -> str:
        if note.skipped_fraction > 1.0 - ENOUGH_FRACTION:
            return f"skips {100 * note.skipped_fraction:.0f} % of its data as too long or unusable; its terminal names the remedy"
        is_intended = 0.0 < self._facts.control.length(self._facts.manifest).total_epochs < 1.0
        if self._facts.has_ended and note.epochs < ENOUGH_FRACTION and not is_intended:
            return (
                f"has trained only {100 * note.epochs:.0f} % of its data, because the run was too short; extend it "
                f"with {self._longer}"
            )
        return ""

    def _loss_problem(self, note: SiteNote, record: FullModelRecord, loss: float | None) -> str:
        """The final model should be better on a site's data than the model that the site has begun with."""
        first = note.first_loss
        if not self._facts.has_ended or len(self._sites.known) < 2 or first is None or loss is None:
            return ""
        noise = loss_noise(record.local_losses.num_tokens) if record.local_losses else 0.0
        if loss <= max(first - loss_tolerance(first), noise, MEMORIZED_LOSS) or record.has_diverged:
            return ""
        cause = "Its data was trained, so check whether it contradicts that of the other sites"
        if note.data_tokens < SMALL_FRACTION * self._max_tokens:
            cause = (
                f"Another site has {self._max_tokens / note.data_tokens:,.0f} times as much data; add data or epochs"
            )
        return f"has gained nothing: its loss went from {loss_text(first)} to {loss_text(loss)}. {cause}"
