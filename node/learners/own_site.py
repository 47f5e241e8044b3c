"""This peer as a site of a run on local data: it counts its training, and keeps to its speed limit (protocol/run/sites.py)."""

import asyncio
import contextlib
import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from node.events import EventLog
from node.status.sites import wait_text
from node.swarm.progress import Progress
from node.swarm.run_state import RunState
from node.units import epochs_text
from protocol.deadlines import HEARTBEAT_S, OVERDUE_S, URGENT_POLL_S
from protocol.run.records import MAX_LOSS, KnownSite, LedgerState, SiteNote
from protocol.run.rollbacks import RollbackWatch, RunHistory
from protocol.run.sites import MIN_AVERAGES, NOTABLE_SLOWDOWN, Sites, SpeedLimit, default_max_epochs

SPEED_WINDOW_S = 30.0
SPEED_WINDOW_STEPS = 8
"""The speed is an EMA over this much work, or over this many steps if they take longer."""


class SiteData(NamedTuple):
    """See `SiteNote`. With `has_noise`, only the size is published. `max_epochs` is the owner's limit; 0 for the default."""

    num_tokens: int
    skipped_fraction: float
    has_noise: bool
    max_epochs: float = 0.0


class OwnSite:
    """It lasts over all training phases.

    Args:
        known_sites: returns the last notes of all sites.
        is_organisers_own: whether this peer has the organiser's home.
    """

    def __init__(
        self,
        run: RunState,
        *,
        data: SiteData,
        known_sites: Callable[[], list[KnownSite]],
        progress: Progress,
        events: EventLog,
        is_organisers_own: bool = False,
    ) -> None:
        self._is_organisers_own = is_organisers_own
        self._run = run
        self._data = data
        self._known_sites = known_sites
        self._progress = progress
        self._events = events
        self.size_ratio = 1.0
        """See `Sites.size_ratio`."""
        self._trained_tokens = 0
        self._used_tokens = 0
        """Unlike `_trained_tokens`, this includes cancelled steps and those that a rollback has undone."""
        self._max_epochs = data.max_epochs or default_max_epochs(run.facts, data_tokens=data.num_tokens)
        self._is_spent = False
        self._rollbacks = RollbackWatch(RunHistory())
        self._first_loss: float | None = None
        self._active_round: int | None = None
        """None until the checkpoint is loaded."""
        self._speed = _BusySpeed()
        self._limit = SpeedLimit()
        self._owed_tokens = 0.0
        """How far this site was ahead of its limit at `_owed_at_s`."""
        self._owed_at_s = 0.0
        self._slowed_since_s = 0.0
        self._explained: set[str] = set()
        self._awaited: KnownSite | None = None
        events.info(
            "epoch_limit",
            f"The limit on the epochs of this site's data is {epochs_text(self._max_epochs)} for this run, whatever "
            "other peers do; --max-epochs changes it",
            max_epochs=self._max_epochs,
        )

    def note(self) -> SiteNote | None:
        """The site's note for this peer's record."""
        return None if self._active_round is None else self._as_known().note

    def awaited(self) -> KnownSite | None:
        """The site that this one waits for now."""
        return self._awaited

    def _as_known(self) -> KnownSite:
        progress = self._progress
        if self._first_loss is None:
            self._first_loss = self._reportable(progress.first_heldout_loss)
        note = SiteNote(
            data_tokens=self._data.num_tokens,
            trained_tokens=self._trained_tokens,
            tokens_per_s=0.0 if self._data.has_noise and self.has_all_epochs else self._speed.tokens_per_s,
            round=self._active_round or 0,
            is_spent=self._is_spent,
            num_rollbacks=self._rollbacks.history.num_rollbacks,
            skipped_fraction=0.0 if self._data.has_noise else round(self._data.skipped_fraction, 2),
            first_loss=self._first_loss,
            loss=self._reportable(progress.heldout_loss),
        )
        return KnownSite(
            peer=self._run.peer, invitation=self._run.member.invitation, name="", note=note, presence="training"
        )

    def _reportable(self, loss: float | None) -> float | None:
        """It is rounded for the reason in `LocalHeldout.add_loss`."""
        return round(min(loss, MAX_LOSS), 3) if loss is not None and self._progress.local_set else None

    def _sites(self) -> Sites:
        others = [site for site in self._known_sites() if site.peer != self._run.peer]
        return Sites([self._as_known(), *others], self._run.facts, round=self._progress.round)

    @property
    def run_tokens(self) -> float:
        """The tokens that this site trains in the whole run; infinite unless the length is in epochs or tokens."""
        return self._sites().run_epochs * self._data.num_tokens

    @property
    def has_all_epochs(self) -> bool:
        """Whether the length is in epochs, and this site has trained them."""
        epochs = self._run.facts.control.length(self._run.manifest).total_epochs
        return 0 < epochs * self._data.num_tokens <= self._trained_tokens

    # ---- training phases and checkpoints

    @contextlib.contextmanager
    def training(self, round: int) -> Iterator[None]:
        """A training phase, whose weights are loaded."""
        facts = self._run.facts
        self._active_round = round
        if self._rollbacks.notices_rollback(facts.control) and self._run.manifest.sync.total_epochs:
            self._trained_tokens = min(self._trained_tokens, int(facts.trained.epochs * self._data.num_tokens))
        try:
            yield
        finally:
            self._speed.rest()

    def state_dict(self) -> dict[str, Any]:
        return {
            "tokens": self._trained_tokens,
            "used_tokens": self._used_tokens,
            "reached_limit": self._max_epochs if self._is_spent else 0.0,
            "num_rollbacks": self._rollbacks.history.num_rollbacks,
            "first_loss": self._first_loss,
        }

    def continue_from(self, saved: Mapping[str, Any]) -> None:
        """Load the `state_dict` of an earlier session."""
        if self._active_round is None:
            self._trained_tokens = saved["tokens"]
            self._used_tokens = saved["used_tokens"]
            if saved["reached_limit"] >= self._max_epochs:
                self._stop_at_limit()
            self._rollbacks = RollbackWatch(RunHistory(saved["num_rollbacks"]))
            self._first_loss = saved["first_loss"]

    # ---- steps

    async def rest(self) -> None:
        """Wait until the next step is due, or the run has reached its length."""
        loop = asyncio.get_running_loop()
        self._speed.rest()
        while True:
            limit = self.update_progress()
            elapsed_s = loop.time() - self._owed_at_s
            self._owed_at_s = loop.time()
            if limit == math.inf or self._run.facts.ledger.is_used_up:
                self._owed_tokens = 0.0
                return
            # A short delay, as by an evaluation, is made up for.
            self._owed_tokens = max(self._owed_tokens - limit * elapsed_s, -limit * HEARTBEAT_S)
            if limit and self._owed_tokens < 1.0:
                return
            await self._run.facts.changes.wait(self._owed_tokens / limit if limit else None)

    def begin_step(self, tokens: int) -> bool:
        """Returns False if this step would exceed the owner's limit. The site is then spent, and `rest` waits for the end."""
        if self._used_tokens + tokens > self._max_epochs * self._data.num_tokens:
            self._stop_at_limit()
            return False
        self._used_tokens += tokens
        self._owed_tokens += tokens
        has_interval = self._limit.cause is not None and self._limit.tokens_per_s
        self._progress.step_interval_s = tokens / self._limit.tokens_per_s if has_interval else 0.0
        self._speed.begin_step(tokens)
        return True

    def count_step(self, tokens: int) -> None:
        self._trained_tokens += tokens

    def update_progress(self) -> float:
        """Update the run's progress from the notes of all sites. Returns this site's limit in tokens per second."""
        facts = self._run.facts
        if not facts.cut_off.is_active:
            self._active_round = self._progress.round
        sites = self._sites()
        if facts.manifest.sync.total_epochs:
            done = self._run.sites_done_fraction = min(sites.done_epochs / sites.run_epochs, 1.0)
            facts.add_training(LedgerState(start=int(done * facts.ledger.units.total)))
        self.size_ratio = sites.size_ratio(self._data.num_tokens)
        limit = self._limit = sites.speed_limit(self._as_known(), has_noise=self._data.has_noise)
        self._progress.max_tokens_per_s = limit.tokens_per_s
        self._explain(limit, sites)
        return limit.tokens_per_s

    # ---- what the owner is told

    def _explain(self, limit: SpeedLimit, sites: Sites) -> None:
        awaited = None if limit.tokens_per_s else limit.cause
        self._report_waiting(awaited, sites)
        is_slowed = self._progress.step_s and NOTABLE_SLOWDOWN * limit.tokens_per_s < self._speed.tokens_per_s
        if awaited is not None:
            self._progress.why_slowed = f"waiting for {awaited.name}"
        elif self._is_spent:
            self._progress.why_slowed = "limit of epochs reached"
        elif not is_slowed:
            self._progress.why_slowed = ""
        elif limit.cause is not None:
            self._report_slowdown(
                f"keeping pace with {limit.cause.name}",
                f"{limit.cause.name} needs longer for its data. Otherwise the model would learn mostly yours",
            )
        else:
            self._report_slowdown(
                "leaving time for averaging",
                f"the sites must average about {MIN_AVERAGES} times to learn each other's data",
            )

    def _stop_at_limit(self) -> None:
        if not self._is_spent:
            self._is_spent = True
            self._events.warn(
                "epoch_limit_reached",
                f"This site has reached its limit on epochs ({epochs_text(self._max_epochs)}), so it only averages until the "
                "run ends. To train more, start it again with a higher --max-epochs",
            )

    def _report_slowdown(self, label: str, reason: str) -> None:
        """A brief slowdown is not worth a message."""
        now_s = asyncio.get_running_loop().time()
        if self._progress.why_slowed != label:
            self._progress.why_slowed = label
            self._slowed_since_s = now_s
        if label not in self._explained and now_s >= self._slowed_since_s + OVERDUE_S:
            self._explained.add(label)
            self._events.info("site_slowed", f"This site rests between its steps, because {reason}")

    def _report_waiting(self, awaited: KnownSite | None, sites: Sites) -> None:
        last = self._awaited
        self._awaited = awaited
        if last is not None and awaited is None:
            is_counted = any(site.peer == last.peer for site in sites.counted)
            self._events.info("site_wait_over", f"Training goes on {'with' if is_counted else 'without'} {last.name}")
        elif awaited is not None and (last is None or (last.peer, last.presence) != (awaited.peer, awaited.presence)):
            text = wait_text(awaited, sites, now_s=self._run.unix_time(), is_pasteable=self._is_organisers_own)
            self._events.info("waiting_for_site", text, site=awaited.name)


class _BusySpeed:
    """A site's speed without its rests. A step counts from its beginning, so the speed falls if the step takes long."""

    def __init__(self) -> None:
        self._tokens = 0.0
        self._busy_s = 0.0
        self._busy_since_s: float | None = None

    @property
    def tokens_per_s(self) -> float:
        if not self._tokens:
            return 0.0
        return self._tokens / (self._busy_s + self._running_s() or URGENT_POLL_S)

    def _running_s(self) -> float:
        return 0.0 if self._busy_since_s is None else asyncio.get_running_loop().time() - self._busy_since_s

    def begin_step(self, tokens: int) -> None:
        self._tokens += tokens
        self._busy_since_s = asyncio.get_running_loop().time()

    def rest(self) -> None:
        step_s = self._running_s()
        kept = 1.0 - min(step_s / SPEED_WINDOW_S, 1 / SPEED_WINDOW_STEPS)
        self._tokens *= kept
        self._busy_s = kept * (self._busy_s + step_s)
        self._busy_since_s = None
