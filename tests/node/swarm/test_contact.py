"""When a peer reports that it cannot reach the swarm, or that it has no other peers."""

from node.swarm.contact import PATIENCE_S, Contact
from tests.node.virtual_swarm import recording

BEAT_S = 3.0


class Heartbeats:
    """Simulated heartbeats, and the events that they cause."""

    def __init__(self, *, has_met: bool = False) -> None:
        log, self.recorded = recording()
        self.contact = Contact(log, has_met=has_met)
        self.now_s = 0.0

    @property
    def events(self) -> list[str]:
        return [event for event, _ in self.recorded]

    def beat(self, seconds: float, problem: str | None, num_peers: int) -> list[str]:
        """Simulate heartbeats with this result for some seconds, and return the names of the new events."""
        before = len(self.recorded)
        end_s = self.now_s + seconds
        while self.now_s < end_s:
            self.contact.note(problem, num_peers=num_peers, now_s=self.now_s)
            self.now_s += BEAT_S
        return self.events[before:]


def test_short_problems_are_not_reported() -> None:
    heart = Heartbeats()
    for _ in range(10):
        heart.beat(PATIENCE_S - BEAT_S, "down", 2)
        heart.beat(BEAT_S, None, 2)
    assert heart.events == []


def test_only_a_peer_that_has_had_others_reports_that_it_is_alone() -> None:
    for has_met, expected in ((False, []), (True, ["alone"])):
        heart = Heartbeats(has_met=has_met)
        assert heart.beat(1000.0, None, 0) == expected


def test_a_peer_that_cannot_reach_the_swarm_does_not_also_report_that_it_is_alone() -> None:
    heart = Heartbeats()
    heart.beat(60.0, None, 3)
    assert heart.beat(60.0, "down", 3) == ["swarm_unreachable"]
    assert heart.beat(60.0, "down", 0) == []
    assert heart.beat(60.0, None, 3) == ["swarm_reachable"]


def test_a_peer_that_is_alone_does_not_report_others_when_the_network_fails() -> None:
    heart = Heartbeats()
    heart.beat(BEAT_S, None, 1)
    assert heart.beat(10 * PATIENCE_S, None, 0) == ["alone"]
    assert heart.beat(10 * PATIENCE_S, "down", 0) == ["swarm_unreachable"]
    assert heart.beat(60.0, None, 1) == ["swarm_reachable", "no_longer_alone"]
