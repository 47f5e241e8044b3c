"""The invariant `sites`, for runs on local data. It counts the steps that the sites have really taken.

sites/overuse     A home has trained its data more often than `join` has stated.
sites/underuse    The run is complete, but a site that was there until its end lacks epochs, and no one was told.
sites/untold      A site has long waited for another one, but the organiser's terminal has not named that one.
sites/wrong_hint  The organiser is offered to revoke a site that is healthy and trains.
"""

from collections import Counter
from collections.abc import Callable

from protocol.run.records import SiteNote, tail_of
from tests.faults.facts import Life
from tests.faults.runs import STEP_TOKENS
from tests.faults.story import ORGANISER_NAME
from tests.faults.world import StoryWorld

HEALTHY_S = 60.0
"""After this time without a fault, all nodes know which sites are there."""
EPOCHS_FRACTION = 0.8


class SiteReferee:
    """Call `judge_second` every second, and `judge_run` after the story."""

    def __init__(self, world: StoryWorld, *, report: Callable[[str, str], None]) -> None:
        self._world = world
        self._report = report
        self._waited_s = Counter[tuple[str, str]]()
        self._num_judged = Counter[Life]()

    def judge_second(self) -> None:
        world = self._world
        if (organiser := world.running.get(ORGANISER_NAME)) is None:
            return
        for event in organiser.events[self._num_judged[organiser] :]:
            for life in world.running.values():
                is_named = f"revoke {tail_of(life.peer_id)}" in event.text and "too little progress" not in event.text
                if is_named and self._are_healthy(life.name) and life.trainers and _has_steps(life):
                    self._report("sites/wrong_hint", event.text)
        self._num_judged[organiser] = len(organiser.events)
        told = {event.fields["site"] for event in organiser.events if event.name == "waiting_for_site"}
        waits = [
            (name, life.peer.session.progress.why_slowed.removeprefix("waiting for "))
            for name, life in world.running.items()
            if life.peer
            and life.peer.session.progress.why_slowed.startswith("waiting for ")
            and self._are_healthy(name)
            if life.peer.session.announcement.ending is None and life.peer.session.announcement.state == "training"
        ]
        self._waited_s = Counter({wait: self._waited_s[wait] + 1 for wait in waits})
        for (name, awaited), seconds in self._waited_s.items():
            if seconds > HEALTHY_S / 2 and awaited not in told:
                self._report("sites/untold", f"{name} waits for {awaited}")

    def _are_healthy(self, name: str) -> bool:
        return min(self._world.healthy_s(name), self._world.healthy_s(ORGANISER_NAME)) > HEALTHY_S

    def judge_run(self) -> None:
        world = self._world
        lives = [life for life in world.history.lives if life.peer is not None]
        planned = world.control.length(world.manifest).total_epochs
        for peer_id in {life.peer_id for life in lives}:
            own = [life for life in lives if life.peer_id == peer_id]
            limits = [
                event.fields["max_epochs"] for life in own for event in life.events if event.name == "epoch_limit"
            ]
            if not limits:
                continue
            # A kill or a full disk loses the count since the last checkpoint.
            saved = [life for life in own if life.summary is not None and not life.had_full_disk]
            if (epochs := _epochs(saved)) > max(limits):
                self._report("sites/overuse", f"{own[0].name} has trained {epochs:.2f} of at most {max(limits)} epochs")
            has_stayed = own[-1].summary is not None and own[-1].summary.finished and not world.control.last_round
            if has_stayed and _epochs(own) < EPOCHS_FRACTION * planned and not self._is_reported(own[0].name):
                self._report("sites/underuse", f"{own[0].name} has trained {_epochs(own):.2f} of {planned} epochs")

    def _is_reported(self, name: str) -> bool:
        events = (event for life in self._world.history.lives if life.name == ORGANISER_NAME for event in life.events)
        return any(event.level == "warning" and event.text.startswith(f"Site {name} ") for event in events)


def _has_steps(life: Life) -> bool:
    return any(event.name == "step" for event in life.events)


def _epochs(lives: list[Life]) -> float:
    """The epochs that these starts of one home have trained."""
    notes = [life.peer.session.announcement.site_note() or SiteNote() for life in lives if life.peer]
    num_steps = sum(event.name == "step" for life in lives for event in life.events)
    return num_steps * STEP_TOKENS / max((note.data_tokens for note in notes), default=1)
