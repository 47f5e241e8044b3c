"""Output that does not go to a terminal."""

import json
from functools import partial

from llm_node.cli.printing import RoundFilter, print_event, print_json
from node.events import EventLog, NodeEvent
from tests.llm_node.cli.consoles import plain, written


def test_plain_output_has_a_line_for_each_event_with_a_message() -> None:
    console = plain()
    events = EventLog()
    events.listen(partial(print_event, console))
    events.info("connecting", "Connecting to the swarm")
    events.detail("step", round=1, step=1, loss=3.0)
    events.detail("heldout_loss", "Round 1: held-out loss 3.000")
    events.warn("snapshot_refused", "Refused the weights: " + "a long reason " * 20)
    lines = written(console).splitlines()
    assert len(lines) == 2
    assert lines[0].endswith(" Round 1: held-out loss 3.000")
    assert " warning: Refused the weights: " in lines[1]


def test_with_events_each_event_is_a_line_of_json() -> None:
    console = plain()
    print_json(console, NodeEvent(name="exchange", level="detail", text="", fields={"round": 1, "partner": None}))
    line = json.loads(written(console))
    assert (line["event"], line["round"], line["partner"]) == ("exchange", 1, None)


def test_a_script_gets_about_one_exchange_per_minute_but_all_warnings() -> None:
    shown: list[NodeEvent] = []
    round = 0
    events = EventLog()
    events.listen(RoundFilter(shown.append, clock=lambda: 3.0 * round))
    for round in range(1200):
        events.detail("exchange", "No partner was free", round=round, outcome="alone")
        events.detail("exchange", "Averaged", round=round, outcome="averaged")
        events.warn("diverged", "Training diverged", round=round)
    assert 60 <= len(shown) - 1200 <= 100
