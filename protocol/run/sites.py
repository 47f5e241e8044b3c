"""In a run on local data, each peer is a *site*. A site counts by its data, and not by its speed.

All sites go through their data at the same pace, in epochs per second. So a fast site rests between
its steps. A site with more data then takes more or larger steps. So all sites count equally in the
mean: weighting them by tokens would count the data twice (FedNova, arXiv 2007.07481).

    a site joins late   the others slow down, but never stop, because the model would forget their data
    a site is absent    the others train a little further, and then wait for a limited time
    the run ends        with a length in epochs: when every site has trained them

Every node applies these rules to the last records that it has seen, so they need no coordinator.
Sizes cannot be checked, so only trusted peers are sites.
"""

import math
from collections.abc import Iterable
from typing import NamedTuple

from protocol.deadlines import MAX_SITE_PATIENCE_S, MIN_SITE_PATIENCE_S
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
NOTABLE_SLOWDOWN = 1.5
"""People are told why a site rests, if it could be this many times as fast."""


class SpeedLimit(NamedTuple):
    """How fast a site may train. `cause` is the site that it waits for; None if it waits for averaging, or has no limit."""

    tokens_per_s: float = math.inf
    cause: KnownSite | None = None


class Sites:
    """The sites of a run in one round."""

    def __init__(self, known: Iterable[KnownSite], facts: RunFacts, *, round: int) -> None:
        self._facts = facts
        self._round = round
        self.known = sorted(known, key=lambda site: (site.note.epochs, site.peer))
        """The one with the fewest epochs is first."""
        run_epochs = self._run_epochs(self.known)
        measured = [site.note for site in self.known if site.note.tokens_per_s]
        self._run_s = max((run_epochs * note.data_tokens / note.tokens_per_s for note in measured), default=0.0)
        self.counted = [site for site in self.known if self.patience_left_s(site) > 0.0]
        """The sites that the run has not given up."""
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
        return patience_s - self._facts.times.between_s(min(site.note.round, self._round), self._round)

    @property
    def done_epochs(self) -> float:
        """The epochs that all counted sites have trained."""
        return self.counted[0].note.epochs if self.counted else 0.0

    @property
    def tokens_left(self) -> float:
        """What the sites will train together until each has its epochs."""
        epoch_tokens = sum(self._relative_pace(site.note) * site.note.data_tokens for site in self.counted)
        return max(self.run_epochs - self.done_epochs, 0.0) * epoch_tokens

    def size_ratio(self, data_tokens: int) -> float:
        """The size of the largest training site, divided by this size; at least 1. It raises a small site's learning rate."""
        sizes = [site.note.data_tokens for site in self.counted if site.presence == "training"]
        return max([data_tokens, *sizes]) / data_tokens

    def speed_limit(self, own: KnownSite, *, has_noise: bool = False) -> SpeedLimit:
        """The limit for a site that trains. It is 0 while the site waits for an absent one."""
        manifest = self._facts.manifest
        others = [site for site in self.counted if site.peer != own.peer]
        if not others or not manifest.sync.partners:
            return SpeedLimit()
        if absent := next((site for site in others if self._holds_up(site, own.note)), None):
            return SpeedLimit(0.0, absent)
        period_s = exchange_plan(manifest).num_slices * self._facts.times.length_s(self._round)
        paces: list[tuple[float, KnownSite | None]] = [(self.run_epochs / (MIN_AVERAGES * period_s), None)]
        paces += [
            (site.note.tokens_per_s / site.note.data_tokens / self._relative_pace(site.note), site)
            for site in others
            if site.presence == "training" and site.note.tokens_per_s
        ]
        epochs_per_s, cause = min(paces, key=lambda pair: pair[0])
        min_pace = MIN_PACE_WITH_NOISE if has_noise and manifest.sync.total_epochs else MIN_RELATIVE_PACE
        return SpeedLimit(epochs_per_s * self._relative_pace(own.note, min_pace=min_pace) * own.note.data_tokens, cause)

    def _holds_up(self, site: KnownSite, own: SiteNote) -> bool:
        if site.presence == "training" or site.note.epochs >= self.run_epochs:
            return False
        return own.epochs >= site.note.epochs + MAX_LEAD_FRACTION * self.run_epochs

    def _relative_pace(self, note: SiteNote, *, min_pace: float = MIN_RELATIVE_PACE) -> float:
        """A site's pace divided by that of the site with the fewest epochs. It is chosen so that both finish together."""
        most_left = self.run_epochs - self.done_epochs
        if not 0.0 < most_left < math.inf:
            return 1.0
        return max((self.run_epochs - note.epochs) / most_left, min_pace)
