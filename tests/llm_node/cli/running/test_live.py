"""The live panel of `llm-node join`, in terminals of different widths."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from llm_node.cli.running.live import LiveView
from node.events import EventLog
from node.peer.options import PeerOptions
from node.peer.peer import Peer
from node.status.status_node import StatusNode
from node.swarm.swarm_node import LocalResources
from protocol.blobs.store import BlobStore
from protocol.discovery.directory import validate_entry
from protocol.helpers.steady_clock import SteadyClock
from protocol.run.records import AuditVerdict, ExchangeNote, PeerRecord, VerdictKind
from protocol.run.sizes import exchange_plan
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.llm_node.cli.consoles import terminal, written
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import VirtualCompute
from tests.protocol.samples import identity, record, ticket

WIDTHS = (60, 80, 120, 200)
PARTNER = identity(5)


@pytest.fixture
def peer(run: Run, tmp_path: Path) -> Iterator[Peer]:
    """A peer that does not run. The tests change its progress."""
    resources = LocalResources(
        identity=identity(0),
        transport=MemoryTransport(MemoryNetwork(), identity(0).peer_id, validator=validate_entry),
        store=BlobStore(tmp_path / "blobs"),
        events=EventLog(),
        folder=tmp_path,
    )
    made = Peer(
        changed(run, sync__total_rounds=20_000)[0],
        resources,
        compute=VirtualCompute(seconds_per_call=0.0),
        options=PeerOptions(),
    )
    yield made
    assert isinstance(made.node, StatusNode)
    made.node._history.close()


def meet(peer: Peer, *names: str) -> None:
    """Put records of training peers with these names into the directory."""
    for number, name in enumerate(names, start=5):
        own = identity(number)
        known: PeerRecord = record(own, name=name)
        peer.node.directory._alive = {**peer.node.directory._alive, own.peer_id: known}


def train(peer: Peer, *, big: bool = False) -> None:
    """Set the progress to the middle of a round; `big` gives all numbers many digits."""
    progress, traffic = peer.progress, peer.progress.traffic
    peer.session.announcement.state = "training"
    progress.round = 12_345 if big else 7
    progress.count_heldout_loss(5.6871, 0)
    progress.rounds_done = 3
    for _ in range(3):
        progress.count_step(loss=3.25, tokens=10**9 if big else 64, seconds=1.5, now_s=0.0)
    progress.count_heldout_loss(3.0123, 6)
    traffic.sent_bytes, traffic.received_bytes = (10**13, 10**12) if big else (1_234_567, 2_345_678)


def text(view: LiveView, peer: Peer, width: int) -> list[str]:
    """The lines of the panel in a terminal of this width."""
    view._console = console = terminal(width)
    console.print(view.draw(peer))
    return [line.rstrip() for line in written(console).splitlines()]


def test_the_panel_shows_the_progress_of_the_peer_and_its_exchanges(peer: Peer) -> None:
    train(peer)
    meet(peer, "alice", "bob")
    note = {"round": 6, "partner": PARTNER.peer_id, "outcome": "averaged", "seconds": 0.52}
    peer.progress.count_exchange(ExchangeNote.model_validate(note))
    drawn = "\n".join(text(LiveView(terminal()), peer, 80))
    total = peer.session.run.facts.total_rounds
    for expected in (
        f"7 of {total}",
        "0.00 epochs · ",
        "3 steps · exchange in 3 s",
        "3.250 training · 3.012 (first 5.687) held-out",
        "43 tokens/s · 192 tokens contributed",
        "with 2 other peers · ↑ 1.23 MB  ↓ 2.35 MB",
        "1 averaged, 0 failed",
        "round 6  averaged  with alice  0.5 s",
        "Ctrl-C leaves",
    ):
        assert expected in drawn


def test_the_panel_of_a_lone_peer_lists_no_exchanges(peer: Peer) -> None:
    train(peer)
    peer.progress.count_exchange(ExchangeNote(round=6, partner=None, outcome="alone", seconds=0.0))
    assert "no partner" not in "".join(text(LiveView(terminal()), peer, 80))
    meet(peer, "alice")
    assert "no partner was free" in "".join(text(LiveView(terminal()), peer, 80))


def test_the_brief_panel_shows_the_swarm_only_when_there_is_one(peer: Peer) -> None:
    train(peer)
    view = LiveView(terminal(), is_brief=True)
    assert [line.split()[0] for line in text(view, peer, 80) if line] == ["run", "loss", "speed", "saved", "Ctrl-C"]
    meet(peer, "alice")
    assert "with 1 other peer" in "".join(text(view, peer, 80))


def test_after_the_last_round_the_panel_announces_no_further_time(peer: Peer) -> None:
    train(peer)
    peer.progress.round = peer.session.run.facts.total_rounds
    drawn = "\n".join(text(LiveView(terminal()), peer, 80))
    assert "training is done" in drawn
    assert "exchange in" not in drawn


@pytest.mark.parametrize("width", WIDTHS)
@pytest.mark.parametrize("big", [False, True])
def test_the_panel_fits_the_terminal_and_keeps_its_height(peer: Peer, width: int, big: bool) -> None:
    view = LiveView(terminal())
    train(peer, big=big)
    meet(peer, "\N{GRINNING FACE}" * 32)
    heights = set()
    for outcome in ("alone", "averaged", "timeout", "lost", "refused", "clipped"):
        partner = None if outcome == "alone" else PARTNER.peer_id
        note = {"round": 12_345, "partner": partner, "outcome": outcome, "seconds": 123.4}
        peer.progress.count_exchange(ExchangeNote.model_validate(note))
        lines = text(view, peer, width)
        heights.add(len(lines))
        assert all(len(line) <= width for line in lines)
    assert heights == {13}


def test_markup_and_control_characters_in_the_name_of_a_peer_have_no_effect(peer: Peer) -> None:
    train(peer)
    meet(peer, "[red]x[/red]\x1b[2J")
    note = {"round": 6, "partner": PARTNER.peer_id, "outcome": "averaged", "seconds": 0.5}
    peer.progress.count_exchange(ExchangeNote.model_validate(note))
    drawn = "\n".join(text(LiveView(terminal()), peer, 120))
    assert "with [red]x[/red]·[2J " in drawn
    assert "\x1b[2J" not in drawn


def test_the_panel_says_what_the_peer_does_before_its_first_step_and_how_many_others_there_are(peer: Peer) -> None:
    assert "downloading data and weights" in "\n".join(text(LiveView(terminal()), peer, 80))
    peer.session.announcement.state = "training"
    drawn = "\n".join(text(LiveView(terminal()), peer, 80))
    assert "working on the first step" in drawn
    assert "tokens/s" not in drawn, "a speed of zero must not be shown"
    train(peer)
    assert "no other peers" in "\n".join(text(LiveView(terminal()), peer, 80))
    meet(peer, "one")
    assert "with 1 other peer ·" in "\n".join(text(LiveView(terminal()), peer, 80))


def shown_in(view: LiveView) -> EventLog:
    events = EventLog()
    events.listen(view)
    return events


@pytest.mark.expects_warning("checkpoint_failed")
def test_a_warning_stays_in_the_panel_until_the_problem_is_over(peer: Peer) -> None:
    console = terminal()
    view = LiveView(console)
    train(peer)
    reason = "checkpoint 3 could not be written to /x: No space left on device; free some space"
    events = shown_in(view)
    for _ in range(3):
        events.warn(
            "checkpoint_failed", f"Could not save a checkpoint: {reason}", until=["checkpoint_saved"], reason=reason
        )
    assert written(console).count("warning: ") == 1, "a repeated warning must be printed only once"
    assert f"! Could not save a checkpoint: {reason}" in " ".join(text(view, peer, 120))
    events.detail("checkpoint_saved", seconds=0.1)
    lines = text(view, peer, 120)
    assert not any(line.startswith("!") for line in lines)
    assert any("saved" in line and " s ago" in line for line in lines)


def test_any_of_the_events_that_a_warning_names_ends_it(peer: Peer) -> None:
    view = LiveView(terminal())
    events = shown_in(view)
    events.warn("waiting_for_snapshot", "Waiting for weights", until=["snapshot_adopted", "resumed"])
    events.info("pause_ended", "The pause is over")
    assert any(line.startswith("!") for line in text(view, peer, 120))
    events.info("resumed", "Continuing from the checkpoint")
    assert not any(line.startswith("!") for line in text(view, peer, 120))


@pytest.mark.expects_warning("disk_error")
def test_warnings_about_different_files_end_separately(peer: Peer) -> None:
    view = LiveView(terminal())
    events = shown_in(view)
    for path in ("/a", "/b"):
        events.note_disk(Path(path), "full")
    events.note_disk(Path("/a"), None)
    warnings = [line for line in text(view, peer, 80) if line.startswith("!")]
    assert len(warnings) == 1
    assert "/b" in warnings[0]


def test_details_are_not_printed_above_the_panel() -> None:
    console = terminal()
    shown_in(LiveView(console)).detail("heldout_loss", "Round 1: held-out loss 3.000")
    assert written(console) == ""


def test_long_messages_are_wrapped_between_words_and_indented() -> None:
    console = terminal(40)
    shown_in(LiveView(console)).warn("snapshot_refused", "word " * 30)
    lines = written(console).splitlines()
    assert all(len(line) <= 40 for line in lines)
    assert all(line.startswith(" " * 9) for line in lines[1:])


async def test_a_public_peer_reports_each_change_of_its_standing_once(peer: Peer, run: Run) -> None:
    now_s = 1e9
    signed = changed(run, data__expected_tokens=10**9)[0]
    own = identity(7).peer_id
    certificate = ticket("forum", kind="public", run=signed.manifest.run_id).certify(own)
    view = LiveView(terminal())
    resources = replace(
        peer.node.resources,
        identity=identity(7),
        certificate=certificate,
        clock=SteadyClock(system=lambda: now_s, monotonic=lambda: now_s),
    )
    resources.events.listen(view)
    public = Peer(signed, resources, compute=VirtualCompute(seconds_per_call=0.0), options=PeerOptions())
    assert isinstance(public.node, StatusNode)
    public.node._history.close()
    train(public)

    async def printed_after(kind: VerdictKind | None, *, periods: float = 1.0) -> str:
        """Each verdict lasts for half a period."""
        nonlocal now_s
        now_s += periods * exchange_plan(signed.manifest).planned_period_s
        if kind is not None:
            verdict = AuditVerdict(
                peer=own, kind=kind, made_at_s=now_s, lasts_s=exchange_plan(signed.manifest).planned_period_s / 2
            )
            public.node.reputations.read([record(PARTNER, verdicts=[verdict])])
        view._console = console = terminal(300)
        await public.standing.poll()
        return written(console)

    assert "being verified" in await printed_after(None)
    assert "could not download its proofs" in await printed_after("undelivered")
    assert await printed_after(None, periods=50.0) == await printed_after("undelivered") == ""
    assert "could not download its proofs" in "".join(text(view, public, 300))
    assert "This peer is verified" in await printed_after("verified")
    assert await printed_after(None) == await printed_after("verified") == ""
    panel = text(view, public, 300)
    assert "standing   verified" in panel
    assert "proofs" not in "".join(panel)
    assert "being verified" in await printed_after(None, periods=50.0)
    assert "standing   being verified · no trusted node is auditing now" in text(view, public, 300)

    train(peer)
    view._console = console = terminal(300)
    await peer.standing.poll()
    assert not written(console)
    assert "standing" not in "".join(text(view, peer, 300))


def test_the_panel_says_why_the_peer_does_not_train(peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    def drawn() -> str:
        return "\n".join(text(LiveView(terminal()), peer, 120))

    train(peer)
    peer.progress.data_shortage = "repeating"
    assert "repeating old data" in drawn()
    peer.progress.data_shortage = "waiting"
    assert "not training" in drawn()
    peer.session.announcement.state = "paused"
    assert "paused" in drawn()
    assert "loss" not in drawn()
    peer.session.announcement.state = "waiting"
    monkeypatch.setattr(Peer, "why_waiting", "stage 2 has no peer")
    assert "stage 2 has no peer" in drawn()
    peer.session.announcement.state = "leaving"
    monkeypatch.setattr(type(peer.node.facts), "awaits_peers", True)
    assert "has not started yet" in drawn()


def test_a_run_on_local_data_has_no_epochs(peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    train(peer)
    assert "epoch" in "".join(text(LiveView(terminal()), peer, 120))
    monkeypatch.setattr(type(peer.manifest), "train_tokens", 0)
    assert "epoch" not in "".join(text(LiveView(terminal()), peer, 120))
