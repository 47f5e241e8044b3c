"""The table that `llm-node status` prints."""

import io

import pytest
from rich.console import Console

from llm_node.cli.reports.status_table import render_status
from node.status.document import AmendmentStatus, Curve, CurveMark, StatusDocument
from node.status.store import StatusStore
from tests.node.status.samples import (
    NOW_S,
    busy_store,
    custom_document,
    document_of,
    mixed_document,
    record,
    replaced,
    rolled_back,
    staged_document,
    status_of,
    waiting_document,
)


def rendered(document: StatusDocument, *, width: int = 110) -> str:
    console = Console(width=width, color_system=None, file=io.StringIO())
    with console.capture() as capture:
        console.print(render_status(document))
    return capture.get()


def test_the_view_shows_the_run_its_peers_their_exchanges_and_warnings() -> None:
    with busy_store() as store:
        text = rendered(status_of(store))
    assert "stdlib-1m  870k parameters" in text
    assert "held-out loss 2.690 (round 24)" in text
    assert "8,880 tokens/s" in text
    assert "kitchen-laptop" in text
    assert "silent 70 s" in text
    assert "Zoë's tower with garage-pi" in text
    assert "! The clock of Zoë's tower is 63 s ahead" in text


def test_the_view_fits_eighty_columns() -> None:
    with busy_store() as store:
        text = rendered(status_of(store), width=80)
    row = next(line for line in text.splitlines() if line.startswith("kitchen-laptop"))
    assert " ".join(row.split()) == "kitchen-laptop training direct 25 1,480 2.584 2.664 82.5 MB 80.0 MB"


def test_the_view_says_which_peers_are_relayed() -> None:
    text = rendered(document_of(record(1, name="near"), record(2, name="far", num_relayed=2)))
    links = {row[0]: row[2] for row in map(str.split, text.splitlines()) if row[1:2] == ["training"]}
    assert links == {"near": "direct", "far": "relayed"}


def test_the_view_tells_verified_peers_from_others() -> None:
    lines = rendered(mixed_document()).splitlines()
    assert {"trusted: lab", "verified: attic", "being verified: newcomer", "harmful: mallory"} <= set(lines)
    assert "trusted" not in rendered(document_of(record(1)))


def test_the_view_says_why_a_peer_is_paused() -> None:
    text = rendered(document_of(record(1, state="paused", pause_reason="battery")), width=80)
    assert "peer-1: It waits until it is plugged in again." in text


def test_the_view_of_a_run_without_peers() -> None:
    text = rendered(document_of())
    assert "no peers yet" in text
    assert "none yet" in text
    assert "not measured yet" in text


def test_markup_in_the_name_of_a_peer_is_shown_as_text() -> None:
    text = rendered(document_of(record(1, name="[red]x[/red]")))
    assert "[red]x[/red]" in text


def test_only_the_first_twenty_peers_are_listed() -> None:
    text = rendered(document_of(*(record(i) for i in range(30))))
    assert "and 10 more peers" in text


def test_the_view_shows_the_layers_of_each_machine_and_the_bottleneck() -> None:
    text = " ".join(rendered(staged_document(), width=80).split())
    assert "tower stages 0–1 0–6, embedding, head 4.0 GiB of 14.0 GiB" in text
    assert "The bottleneck is the speed of tower" in text
    assert text.count("attic training") == 1
    assert "! The run waits for more machines" in rendered(waiting_document())


def test_a_custom_run_is_shown_with_its_own_unit_and_loss() -> None:
    text = rendered(custom_document([2.5e-5]), width=160)
    assert all(part in text for part in ("held-out loss 2.5e-05", "2.5 images/s", "150 images"))
    assert "token" not in text
    assert "held-out" not in rendered(custom_document([]))


@pytest.mark.parametrize("unit", ["[/x]", "[red]x"])
def test_the_unit_of_a_hostile_document_is_not_read_as_markup(unit: str) -> None:
    with busy_store() as store:
        document = status_of(store)
    text = rendered(document.model_copy(update={"run": document.run.model_copy(update={"unit": unit})}))
    assert f"{unit}/s" in next(line for line in text.splitlines() if line.startswith("peer "))


def test_an_automatic_change_is_not_called_an_amendment() -> None:
    change = AmendmentStatus(from_round=5, text="Rounds last 3 s (automatic pace)")
    text = rendered(replaced(document_of(record(1)), amendments=[change]))
    assert "from round 5: Rounds last 3 s (automatic pace)" in map(str.strip, text.splitlines())


def test_after_a_rollback_no_discarded_loss_is_printed() -> None:
    curve = Curve(marks=[CurveMark(at_s=NOW_S - 5.0, kind="rollback", name="round 3")])
    with StatusStore(":memory:") as store:
        store.observe([record(1, heldout_loss=4.38, heldout_round=2)], now_s=NOW_S)
        text = rendered(status_of(store, control=rolled_back(3, approved_at_s=0.0), curve=curve), width=160)
    assert "held-out loss not measured yet" in text
    assert "rolled back to round 3, 5 s ago" in text
    assert "4.38" not in text
