"""In a run on local data, each peer is a *site*. A site counts by its data, and not by its speed.

All sites go through their data at the same pace, in epochs per second. So a fast site rests between
its steps. A site with more data then takes more or larger steps. So all sites count equally in the
mean: weighting them by tokens would count the data twice (FedNova, arXiv 2007.07481).

    a site joins late   the others slow down, but never stop, because the model would forget their data
    a site is absent    or stalls: the others train a little further, and then wait for a limited time
    a site is spent     it has trained its data as often as its owner allows, and the others go on without it
    the run ends        with a length in epochs: when every site has trained them

Every node applies these rules to the last records that it has seen, so they need no coordinator.
Sizes cannot be checked, so only trusted peers are sites.
"""

import math
from collections.abc import Iterable
from functools import cached_property
from typing import NamedTuple

from protocol.deadlines import MAX_SITE_PATIENCE_S, MIN_SITE_PATIENCE_S, MINUTE_S
from protocol.run.records import KnownSite, SiteNote
from protocol.run.run_facts import RunFacts
from protocol.run.sizes import exchange_plan

MIN_AVERAGES = 20
"""Sites with different data drift apart. So they train slowly enough to average each weight this often in the run."""
MIN_RELATIVE_PACE = 0.5
"""A site that is ahead keeps at least this fraction of the pace of the site with the fewest epochs."""
MIN_PACE_WITH_NOISE = 0.01
"""The lowest relative pace of a site with `--noise`. Such a site may not exceed its epochs, so it spreads them
over the rest of the run."""
MAX_LEAD_FRACTION = 1 / 8
"""A site may get ahead of an absent one by this fraction of the run. So sites that never meet can take turns."""
MAX_EPOCHS_FACTOR = 2
"""By default, a site trains its data at most this many times as often as planned. A late site causes a factor of up to 1.5."""
MAX_UNPLANNED_EPOCHS = 100
"""The default limit in a run whose length is a time, or that has none."""
STALL_STEPS = 4
MAX_STALL_S = 120 * MINUTE_S
"""A site has stalled if it has missed STALL_STEPS steps, but no sooner than MIN_SITE_PATIENCE_S, and no later than this."""
NOTABLE_SLOWDOWN = 1.5
"""People are told why a site rests, if it could be this many times as fast."""


class SpeedLimit(NamedTuple):
    """How fast a site may train. `cause` is the site that it waits for; None if it waits for averaging, or has no limit."""

    tokens_per_s: float = math.inf
    cause: KnownSite | None = None


def default_max_epochs(facts: RunFacts, *, data_tokens: int) -> float:
    """A site's limit unless its owner has chosen one. With a length in tokens, the site may have to train all of them."""
    length = facts.control.length(facts.manifest)
    planned = length.total_epochs or math.ceil(length.total_tokens / data_tokens)
    return MAX_EPOCHS_FACTOR * planned if planned else MAX_UNPLANNED_EPOCHS


class Sites:
    """The sites of a run in one round."""

    def __init__(self, known: Iterable[KnownSite], facts: RunFacts, *, round: int) -> None:
        self._facts = facts
        self._round = round
        self.known = sorted(known, key=lambda site: (site.note.epochs, site.peer))
        """The one with the fewest epochs is first."""
        run_epochs = self._run_epochs(self.known)
        measured = [site.note for site in self.known if site.note.tokens_per_s]
        self._epoch_s = max((note.data_tokens / note.tokens_per_s for note in measured), default=0.0)
        self._run_s = run_epochs * self._epoch_s if measured else 0.0
        self.counted = [site for site in self.known if not site.note.is_spent and self.patience_left_s(site) > 0.0]
        """The sites that can still train, and that the run has not given up."""
        self.run_epochs = self._run_epochs(self.counted)
        """How often each of them trains its data in the whole run; infinite if the length is a time, or there is none."""

    def _run_epochs(self, sites: list[KnownSite]) -> float:
        length = self._facts.control.length(self._facts.manifest)
        if length.total_tokens and sites:
            tokens = self._facts.ledger.tokens_left + sum(site.note.trained_tokens for site in sites)
            return max(tokens, 1) / sum(site.note.data_tokens for site in sites)
        return length.total_epochs or math.inf

    def patience_left_s(self, site: KnownSite) -> float:
        """How much longer the run waits for this site, if it takes no further step.

        An offline site gets as much time as the slowest site needs for all its epochs. The organiser's site gets the
        maximum, because the run cannot end without that machine. Only a run with a length in epochs or tokens waits.
        """
        if site.presence != "training" and not self._facts.ledger.units.total:
            return 0.0
        patience_s = MAX_SITE_PATIENCE_S
        if site.presence == "offline" and not site.is_organisers:
            patience_s = min(max(self._run_s, MIN_SITE_PATIENCE_S), MAX_SITE_PATIENCE_S)
        return patience_s - self.waited_s(site)

    def waited_s(self, site: KnownSite) -> float:
        """The time of the run since this site has last trained. A note from a later round than the present one is false or
        outdated, and counts like one that is equally old."""
        return self._facts.times.between_s(*sorted((site.note.round, self._round)))

    @property
    def done_epochs(self) -> float:
        """The epochs that all counted sites have trained. Without any, the run stands where the spent sites have left it."""
        if self.counted:
            return self.counted[0].note.epochs
        return max((site.note.epochs for site in self.known if site.note.is_spent), default=0.0)

    @property
    def are_all_spent(self) -> bool:
        """Whether the run lacks training that no site may do."""
        return (
            not self.counted and any(site.note.is_spent for site in self.known) and self.done_epochs < self.run_epochs
        )

    @cached_property
    def _leaders(self) -> list[SiteNote]:
        """The training site with the most epochs, among the spent ones and among the others."""
        return [*{site.note.is_spent: site.note for site in self.known if site.presence == "training"}.values()]

    @cached_property
    def awaited(self) -> list[KnownSite]:
        """The sites that another one waits for now. Offline ones come first."""
        found = [site for site in self.counted if any(self._holds_up(site, note) for note in self._leaders)]
        return sorted(found, key=lambda site: site.presence != "offline")

    def restarts_wait(self, note: SiteNote, *, has_trained_more: bool) -> bool:
        """Whether the new note of a training site shows that it does its part. Otherwise the wait for it goes on.

        Once a site has spent its data on a laggard, the laggard's steps no longer count. It could report them forever.
        """
        if note.epochs >= self.run_epochs:
            return True
        if any(map(self._is_done_and_spent, self._leaders)):
            return False
        return has_trained_more or any(self._holds_up(other, note) for other in self.awaited)

    def awaited_by(self, own: SiteNote) -> KnownSite | None:
        """The first site that the site with this note waits for. Offline ones come first."""
        found = (site for site in self.counted if self._holds_up(site, own))
        return min(found, key=lambda site: site.presence != "offline", default=None)

    @property
    def tokens_left(self) -> float:
        """What the sites will train together until each has its epochs."""
        if not self.counted:
            return 0.0
        epoch_tokens = sum(self._relative_pace(site.note) * site.note.data_tokens for site in self.counted)
        return max(self.run_epochs - self.done_epochs, 0.0) * epoch_tokens

    def size_ratio(self, data_tokens: int) -> float:
        """The size of the largest training site, divided by this size; at least 1. It raises a small site's learning rate."""
        sizes = [site.note.data_tokens for site in self.counted if site.presence == "training"]
        return max([data_tokens, *sizes]) / data_tokens

    def speed_limit(self, own: KnownSite, *, has_noise: bool = False) -> SpeedLimit:
        """The limit for a site that trains. It is 0 while the site waits for another one, and when it is spent."""
        manifest = self._facts.manifest
        if (awaited := self.awaited_by(own.note)) or own.note.is_spent:
            return SpeedLimit(0.0, awaited)
        others = [site for site in self.counted if site.peer != own.peer]
        if not others or not manifest.sync.partners:
            return SpeedLimit()
        period_s = exchange_plan(manifest).num_slices * self._facts.times.length_s(self._round)
        paces: list[tuple[float, KnownSite | None]] = [(self.run_epochs / (MIN_AVERAGES * period_s), None)]
        paces += [
            (site.note.tokens_per_s / site.note.data_tokens / self._relative_pace(site.note), site)
            for site in others
            if self._is_training(site) and site.note.tokens_per_s
        ]
        epochs_per_s, cause = min(paces, key=lambda pair: pair[0])
        min_pace = MIN_PACE_WITH_NOISE if has_noise and manifest.sync.total_epochs else MIN_RELATIVE_PACE
        return SpeedLimit(epochs_per_s * self._relative_pace(own.note, min_pace=min_pace) * own.note.data_tokens, cause)

    def _holds_up(self, site: KnownSite, own: SiteNote) -> bool:
        if site.note.epochs >= self.run_epochs or not self._facts.manifest.sync.partners:
            return False
        has_lead = own.epochs >= site.note.epochs + MAX_LEAD_FRACTION * self.run_epochs
        return self._is_done_and_spent(own) or (has_lead and not self._is_training(site))

    def _is_done_and_spent(self, note: SiteNote) -> bool:
        return note.is_spent and note.epochs >= self.run_epochs

    def _is_training(self, site: KnownSite) -> bool:
        """A site that says it trains, but has stalled, counts as absent."""
        inner = self._facts.manifest.inner
        step_s = self._epoch_s * inner.step_sequences * inner.sequence_tokens / site.note.data_tokens
        stall_s = min(max(STALL_STEPS * step_s, MIN_SITE_PATIENCE_S), MAX_STALL_S)
        return site.presence == "training" and self.waited_s(site) < stall_s

    def _relative_pace(self, note: SiteNote, *, min_pace: float = MIN_RELATIVE_PACE) -> float:
        """A site's pace divided by that of the site with the fewest epochs. It is chosen so that both finish together."""
        most_left = self.run_epochs - self.done_epochs
        if not 0.0 < most_left < math.inf:
            return 1.0
        return max((self.run_epochs - note.epochs) / most_left, min_pace)
