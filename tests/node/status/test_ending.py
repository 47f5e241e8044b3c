"""What the status says after the last round."""

from typing import Any

import pytest
from rich.console import Console

from llm_node.cli.reports.status_table import render_status
from protocol.run.records import PeerRecord
from tests.node.status.samples import FINAL_MODEL, ending_document, public, record

HOLDER = record(1, ending="waiting", result=FINAL_MODEL)
LEFT = record(1, ending="waiting", result=FINAL_MODEL, state="leaving")
DOWNLOADER = record(2, ending="downloading")


@pytest.mark.parametrize(
    ("records", "options", "expected"),
    [
        ([record(1, ending="averaging"), public(2, ending="waiting", result=FINAL_MODEL)], {}, ("averaging", 0, 2)),
        ([HOLDER, DOWNLOADER], {}, ("approving", 1, 2)),
        ([HOLDER, DOWNLOADER], {"has_organiser": False}, ("unapproved", 1, 2)),
        ([LEFT], {}, ("unapproved", 1, 1)),
        ([LEFT, DOWNLOADER, record(3, state="leaving")], {"is_approved": True}, ("approved", 1, 2)),
    ],
)
def test_the_status_has_the_phase_and_the_holders_but_no_speed(
    records: list[PeerRecord], options: dict[str, Any], expected: tuple[str, int, int]
) -> None:
    swarm = ending_document(*records, **options).swarm
    assert swarm.ending is not None
    assert (swarm.ending.phase, swarm.ending.num_holders, swarm.ending.num_peers) == expected
    assert (swarm.training, swarm.tokens_per_s, swarm.round_left_s, swarm.done_fraction) == (0, 0.0, None, 1.0)
    assert swarm.run_left_s == (0.0 if swarm.ending.phase == "approved" else None)


def test_a_peer_in_the_ending_is_neither_behind_nor_slow() -> None:
    document = ending_document(HOLDER, DOWNLOADER, record(3, ending="downloading", round=1, tokens_per_s=1.0))
    assert not document.warnings
    assert {(peer.state, peer.reason) for peer in document.peers if peer.role == "trainer"} == {("finishing", None)}


@pytest.mark.parametrize("others", [[], [record(1)]])
def test_strangers_cannot_begin_the_ending(others: list[PeerRecord]) -> None:
    liars = [public(number, ending="waiting", result=FINAL_MODEL) for number in (2, 3)]
    assert ending_document(*others, *liars, total_rounds=100).swarm.ending is None


def test_the_status_command_prints_the_phase_instead_of_the_speed() -> None:
    console = Console(width=300)
    with console.capture() as captured:
        console.print(render_status(ending_document(HOLDER, DOWNLOADER)))
    assert "checks the final model; peers that have it: 1 of 2" in captured.get()
    assert "peers training" not in captured.get()
