"""Each state of a run has a next step for each viewer, and names in notices stay data."""

from typing import get_args

import pytest

from llm_node.cli.pasting import has_command
from node.status.attendance import count_attendance
from node.status.document import Curve, StatusDocument, display_name
from node.status.next_step import RunPhase, Viewer, next_step, run_phase
from node.status.sentences import Name, Sentence, parts_of
from node.status.store import StatusStore
from tests.node.status.samples import (
    FINAL_MODEL,
    NOW_S,
    document_of,
    ending_document,
    peer_id,
    point,
    record,
    replaced,
    revoking,
    status_of,
)

HOLDER = record(1, ending="waiting", result=FINAL_MODEL, heldout_loss=2.5, heldout_round=8)
NEW = document_of()
DOCUMENTS: dict[RunPhase, StatusDocument] = {
    "new": NEW,
    "gathering": replaced(NEW, swarm=replaced(NEW.swarm, attendance=count_attendance([], min_peers=2))),
    "loading": document_of(record(1, state="joining")),
    "training": document_of(record(1)),
    "site_wait": replaced(NEW, swarm=replaced(NEW.swarm, awaited_sites=["ward"])),
    "diverged": document_of(record(1, has_diverged=True)),
    "paused": document_of(record(1, state="paused", pause_reason="owner")),
    "on_hold": document_of(record(1, state="leaving")),
    "ending": ending_document(HOLDER),
    "unapproved": ending_document(HOLDER, has_organiser=False),
    "finished": ending_document(HOLDER, is_approved=True),
}


def commands(sentence: Sentence) -> list[str]:
    return [part.text for part in sentence.parts if part.kind == "command"]


@pytest.mark.parametrize("phase", get_args(RunPhase))
def test_each_viewer_has_a_step_of_their_own_and_visitors_get_no_command(phase: RunPhase) -> None:
    assert run_phase(DOCUMENTS[phase]) == phase
    steps = {viewer: next_step(DOCUMENTS[phase], viewer, peer=peer_id(1)) for viewer in get_args(Viewer)}
    assert steps["visitor"].text not in (steps["organiser"].text, steps["volunteer"].text)
    assert not commands(steps["visitor"])


@pytest.mark.parametrize(
    ("phase", "viewer", "number", "expected"),
    [
        ("new", "organiser", 0, ["llm-node invite"]),
        ("training", "organiser", 0, ["llm-node invite", "llm-node finish"]),
        ("paused", "volunteer", 1, ["llm-node resume"]),
        ("finished", "organiser", 0, ["llm-node export FOLDER"]),
        ("finished", "volunteer", 1, ["llm-node export FOLDER"]),
        ("finished", "volunteer", 2, []),
    ],
)
def test_the_step_names_the_command(phase: RunPhase, viewer: Viewer, number: int, expected: list[str]) -> None:
    assert commands(next_step(DOCUMENTS[phase], viewer, peer=peer_id(number))) == expected


@pytest.mark.parametrize(
    ("reason", "remedy"),
    [("disk", "--disk-gb"), ("rate", "--upload-mbit"), ("quota", "--monthly-gb"), ("battery", "keep it running")],
)
def test_a_peer_that_is_paused_before_its_first_token_is_told_what_helps(reason: str, remedy: str) -> None:
    document = document_of(record(1, state="paused", pause_reason=reason, tokens=0))
    assert remedy in next_step(document, "volunteer", peer=peer_id(1)).text
    assert next_step(document, "visitor").text.startswith("All computers are paused.")


def test_the_final_loss_is_that_of_the_final_model() -> None:
    trained_on = record(2, ending="downloading", heldout_loss=9.0, heldout_round=8)
    assert (
        "final held-out loss is 2.500"
        in next_step(ending_document(HOLDER, trained_on, is_approved=True), "visitor").text
    )
    assert "organiser's test text is 3.000" in next_step(ending_document(trained_on, is_approved=True), "visitor").text


@pytest.mark.parametrize("name", ["O`Neil clinic", "{key}", "`rm -r x`"])
def test_a_name_is_one_part_whatever_it_contains(name: str) -> None:
    parts = parts_of("Site {name} waits; use `llm-node revoke {key}`.", name=Name(name), key="abc")
    assert [(part.kind, part.text) for part in parts[1::2]] == [("name", name), ("command", "llm-node revoke abc")]


def test_a_terminal_finds_no_command_in_a_name() -> None:
    assert not has_command(display_name("`llm-node rollback`", peer_id(1)))


def test_a_revoked_volunteer_is_not_promised_its_credit() -> None:
    with StatusStore(":memory:") as store:
        store.observe([record(1), record(2)], now_s=NOW_S)
        document = status_of(store, control=revoking(peer_id(1)))
    assert next_step(document, "volunteer", peer=peer_id(1)).text.endswith("so its credit is removed.")


def test_a_run_is_not_new_again_after_its_only_trainer_is_revoked() -> None:
    with StatusStore(":memory:") as store:
        store.observe([record(1)], now_s=NOW_S)
        document = status_of(store, control=revoking(peer_id(1)), curve=Curve(points=[point(1)]))
    assert run_phase(document) == "on_hold"
