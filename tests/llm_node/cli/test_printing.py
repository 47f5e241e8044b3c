"""Output that does not go to a terminal."""

import json

from llm_node.cli.printing import RoundFilter, print_event, print_json
from node.events.disk import CheckpointFailed
from node.events.event import NodeEvent
from node.events.network import Connecting
from node.events.rounds import ExchangeEnded, LossMeasured, StepDone
from tests.llm_node.cli.consoles import plain, written


def test_plain_output_has_a_line_for_each_event_with_a_message() -> None:
    console = plain()
    print_event(console, Connecting())
    print_event(console, StepDone(round=1, step=1, loss=3.0))
    print_event(console, LossMeasured(round=1, loss=3.0))
    print_event(console, CheckpointFailed(reason="a long reason " * 20))
    lines = written(console).splitlines()
    assert len(lines) == 2
    assert lines[0].endswith(" Round 1: held-out loss 3.000")
    assert " warning: Could not save a checkpoint: " in lines[1]


def test_with_events_each_event_is_a_line_of_json() -> None:
    console = plain()
    print_json(console, ExchangeEnded(round=1, partner=None, outcome="alone", seconds=0.0))
    line = json.loads(written(console))
    assert (line["event"], line["round"], line["partner"]) == ("exchange", 1, None)


def test_short_rounds_print_about_one_line_per_minute_but_all_warnings() -> None:
    shown: list[NodeEvent] = []
    round = 0
    listener = RoundFilter(shown.append, clock=lambda: 3.0 * round)
    for round in range(1200):
        listener(ExchangeEnded(round=round, partner=None, outcome="alone", seconds=0.0))
        listener(CheckpointFailed(reason="full"))
    assert 60 <= len(shown) - 1200 <= 100
