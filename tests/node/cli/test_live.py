"""The output of `join` and `bootstrap`, in terminals of different widths and elsewhere."""

import errno
import io
import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from rich.console import Console

from node.cli.live import BootstrapView, LiveView, print_event, print_json, run_lines, safe_stream, summary_lines
from node.events.log import EventLog, count
from node.peer.peer import Peer, PeerOptions, Summary
from node.swarm.service import Resources, StatusService
from protocol.blobs import BlobStore
from protocol.directory import ExchangeNote, PeerRecord, validate_entry
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import VirtualCompute
from tests.protocol.samples import identity, record

WIDTHS = (60, 80, 120, 200)
PARTNER = identity(5)


@pytest.fixture
def peer(run: Run, tmp_path: Path) -> Iterator[Peer]:
    """A peer that does not run. The tests change its progress."""
    resources = Resources(
        identity=identity(0),
        transport=MemoryTransport(MemoryNetwork(), identity(0).peer_id, validator=validate_entry),
        store=BlobStore(tmp_path / "blobs"),
        events=EventLog(),
    )
    made = Peer(run[0], resources, compute=VirtualCompute(seconds_per_call=0.0), options=PeerOptions())
    yield made
    assert isinstance(made.service, StatusService)
    made.service._history.close()


def meet(peer: Peer, *names: str) -> None:
    """Put records of training peers with these names into the directory."""
    for number, name in enumerate(names, start=5):
        own = identity(number)
        known: PeerRecord = record(own, name=name)
        peer.service.directory._alive[own.peer_id] = known


def train(peer: Peer, *, big: bool = False) -> None:
    """Set the progress to the middle of a round; `big` gives all numbers many digits."""
    progress, traffic = peer.progress, peer.progress.traffic
    progress.state, progress.round = "training", 12_345 if big else 7
    progress.count_validation(5.6871, 0)
    progress.rounds_done = 3
    for _ in range(3):
        progress.count_step(loss=3.25, tokens=10**9 if big else 64, seconds=1.5, now_s=0.0)
    progress.count_validation(3.0123, 6)
    traffic.sent_bytes, traffic.received_bytes = (10**13, 10**12) if big else (1_234_567, 2_345_678)


def text(view: LiveView, peer: Peer, width: int) -> list[str]:
    """The lines of the panel in a terminal of this width."""
    view._console = console = terminal(width)
    console.print(view.draw(peer))
    return [line.rstrip() for line in written(console).splitlines()]


def terminal(width: int = 80) -> Console:
    return Console(file=io.StringIO(), width=width, force_terminal=True, color_system=None)


def plain() -> Console:
    return Console(file=io.StringIO(), force_terminal=False, width=80)


def written(console: Console) -> str:
    assert isinstance(console.file, io.StringIO)
    return console.file.getvalue()


# ---- the panel


def test_the_panel_shows_the_progress_of_the_peer_and_its_exchanges(peer: Peer) -> None:
    train(peer)
    meet(peer, "alice", "bob")
    note = {"round": 6, "partner": PARTNER.peer_id, "outcome": "averaged", "seconds": 0.52}
    peer.progress.count_exchange(ExchangeNote.model_validate(note))
    drawn = "\n".join(text(LiveView(terminal()), peer, 80))
    total = peer.manifest.sync.total_rounds
    for expected in (
        f"7 of {total}",
        "3 steps · exchange in 3 s",
        "3.250 training · 3.012 (first 5.687) held-out",
        "43 tokens/s · 192 tokens contributed",
        "with 2 other peers · ↑ 1.23 MB  ↓ 2.35 MB",
        "1 averaged, 0 failed",
        f"round 6  averaged  with alice …{PARTNER.peer_id[-8:]}  0.5 s",
        "Ctrl-C leaves",
    ):
        assert expected in drawn


def test_the_panel_shows_the_stage_that_the_peer_trains(peer: Peer) -> None:
    train(peer)
    peer.progress.stage, peer.progress.iteration = 0, 36
    drawn = "\n".join(text(LiveView(terminal()), peer, 80))
    assert "0 of 1 stages, numbered from 0 · iteration 36" in drawn


@pytest.mark.parametrize("width", WIDTHS)
@pytest.mark.parametrize("big", [False, True])
def test_the_panel_fits_the_terminal_and_keeps_its_height(peer: Peer, width: int, big: bool) -> None:
    view = LiveView(terminal())
    train(peer, big=big)
    meet(peer, "\N{GRINNING FACE}" * 32)
    heights = set()
    for outcome in ("alone", "averaged", "timeout", "lost", "refused", "clipped"):
        partner = None if outcome == "alone" else PARTNER.peer_id
        fields = {"round": 12_345, "partner": partner, "outcome": outcome, "seconds": 123.4}
        peer.progress.count_exchange(ExchangeNote.model_validate(fields))
        lines = text(view, peer, width)
        heights.add(len(lines))
        assert all(len(line) <= width for line in lines)
    assert heights == {12}


def test_markup_and_control_characters_in_the_name_of_a_peer_have_no_effect(peer: Peer) -> None:
    train(peer)
    meet(peer, "[red]x[/red]\x1b[2J")
    note = {"round": 6, "partner": PARTNER.peer_id, "outcome": "averaged", "seconds": 0.5}
    peer.progress.count_exchange(ExchangeNote.model_validate(note))
    drawn = "\n".join(text(LiveView(terminal()), peer, 120))
    assert "with [red]x[/red]·[2J …" in drawn
    assert "\x1b[2J" not in drawn


def test_the_panel_says_what_the_peer_does_before_its_first_step_and_how_many_others_there_are(peer: Peer) -> None:
    assert "downloading data and weights" in "\n".join(text(LiveView(terminal()), peer, 80))
    peer.progress.state = "training"
    drawn = "\n".join(text(LiveView(terminal()), peer, 80))
    assert "working on the first step" in drawn
    assert "tokens/s" not in drawn, "a speed of zero must not be shown"
    train(peer)
    assert "no other peers" in "\n".join(text(LiveView(terminal()), peer, 80))
    meet(peer, "one")
    assert "with 1 other peer ·" in "\n".join(text(LiveView(terminal()), peer, 80))


# ---- warnings


def test_a_warning_stays_in_the_panel_until_the_problem_is_over(peer: Peer) -> None:
    console = terminal()
    view = LiveView(console)
    train(peer)
    reason = "checkpoint 3 could not be written to /x: No space left on device; free some space"
    for _ in range(3):
        view("checkpoint_failed", {"reason": reason})
    assert written(console).count("warning: ") == 1, "a repeated warning must be printed only once"
    assert f"! Could not save a checkpoint: {reason}" in " ".join(text(view, peer, 120))
    view("checkpoint_saved", {"seconds": 0.1})
    lines = text(view, peer, 120)
    assert not any(line.startswith("!") for line in lines)
    assert any("saved" in line and " s ago" in line for line in lines)


def test_a_peer_that_resumes_from_its_checkpoint_no_longer_waits_for_weights(peer: Peer) -> None:
    view = LiveView(terminal())
    view("waiting_for_state", {})
    view("resumed", {"round": 1, "step": 0, "tokens": 64})
    assert not any(line.startswith("!") for line in text(view, peer, 120))


def test_warnings_about_different_files_end_separately(peer: Peer) -> None:
    view = LiveView(terminal())
    for path in ("/a", "/b"):
        view("disk_error", {"path": path, "reason": "full"})
    view("disk_recovered", {"path": "/a"})
    warnings = [line for line in text(view, peer, 80) if line.startswith("!")]
    assert len(warnings) == 1
    assert "/b" in warnings[0]


def test_details_are_not_printed_above_the_panel() -> None:
    console = terminal()
    LiveView(console)("validation", {"round": 1, "loss": 3.0})
    assert written(console) == ""


def test_long_messages_are_wrapped_between_words_and_indented() -> None:
    console = terminal(40)
    LiveView(console)("state_refused", {"round": 1, "reason": "word " * 30})
    lines = written(console).splitlines()
    assert all(len(line) <= 40 for line in lines)
    assert all(line.startswith(" " * 9) for line in lines[1:])


# ---- output that is not a terminal


def test_plain_output_has_a_line_for_each_event_with_a_message() -> None:
    console = plain()
    print_event(console, "connecting", {})
    print_event(console, "step", {"round": 1, "step": 1, "loss": 3.0})
    print_event(console, "validation", {"round": 1, "loss": 3.0})
    print_event(console, "checkpoint_failed", {"reason": "a long reason " * 20})
    lines = written(console).splitlines()
    assert len(lines) == 2
    assert lines[0].endswith(" Round 1: held-out loss 3.000")
    assert " warning: Could not save a checkpoint: " in lines[1]


def test_with_events_each_event_is_a_line_of_json() -> None:
    console = plain()
    print_json(console, "exchange", {"round": 1, "partner": None})
    line = json.loads(written(console))
    assert (line["event"], line["round"], line["partner"]) == ("exchange", 1, None)


SWARM = {"peers": 3, "training": 2, "round": 7, "val_loss": 3.21, "tokens_per_s": 12_345.0}


def test_the_bootstrap_node_prints_the_command_for_joining_the_swarm_and_warnings() -> None:
    console = plain()
    view = BootstrapView(console)
    address = f"/ip4/192.0.2.1/tcp/4001/p2p/{PARTNER.peer_id}"
    with view:
        view("web_page", {"url": "http://127.0.0.1:8080/"})
        view("serving", {"run": "ab" * 32, "name": "tiny", "addresses": [address]})
        view("swarm", SWARM)
        view("alone", {})
        view("disk_error", {"path": "/x", "reason": "full"})
    lines = written(console).splitlines()
    assert lines[0] == "Status page: http://127.0.0.1:8080/"
    assert f"  llm-node join --peer {address}" in lines, "the command must not be wrapped, so that it can be copied"
    assert lines[-2].endswith("2 of 3 peers training · round 7 · held-out loss 3.210 · 12.3k tokens/s")
    assert "warning: Cannot write /x" in lines[-1]


def test_in_a_terminal_the_bootstrap_node_redraws_the_state_of_the_swarm_in_one_line() -> None:
    console = terminal()
    view = BootstrapView(console)
    with view:
        for round in range(5):
            view("swarm", SWARM | {"round": round})
    assert written(console).count("\n") == 1
    assert "round 4" in written(console)


# ---- the lines at the beginning and at the end


def test_the_description_of_a_run(run: Run) -> None:
    manifest = run[0].manifest
    lines = run_lines(manifest)
    assert len(lines) == 4
    assert all(len(line) <= 80 for line in lines)
    assert lines[0] == f"Run tiny, signed by {manifest.organiser}"
    tokens = count(manifest.data.train_tokens)  # depends on the version of Python, whose sources are the text
    assert lines[1] == f"Model: 18.9k parameters, 1 layer, width 32; data: {tokens} tokens (files)"
    assert lines[2] == f"6 rounds of 3 s; up to 4 partners each; run id {manifest.run_id[:8]}…"
    assert lines[3] == "Traffic: up to 2.22 GB a day each way (281 MB per partner, 1.09 GB snapshots)"
    signed, _ = changed(run, model__num_layers=4, pipeline__stages=4, pipeline__skip_ratio=0.25)
    assert run_lines(signed.manifest)[2] == "Split into 4 stages; a peer trains one, a microbatch visits 3"
    assert "activations" in run_lines(signed.manifest)[-1]


@pytest.mark.parametrize(
    ("partners", "total"), [(0, "1.09 GB"), (1, "1.37 GB"), ("auto", "2.22 GB"), ("all", "5.59 GB")]
)
def test_the_traffic_per_day_is_given_for_every_number_of_partners(run: Run, partners: int | str, total: str) -> None:
    signed, _ = changed(run, sync__partners=partners)
    assert run_lines(signed.manifest)[3].startswith(f"Traffic: up to {total} a day each way")


def summary(**changes: object) -> Summary:
    fields: dict[str, object] = dict.fromkeys(Summary.__dataclass_fields__, 0) | {"stage": None, "agreed": None}
    loss = {"val_loss_start": None, "val_loss_end": None, "time_to_first_step_s": None, "finished": False}
    return Summary(**(fields | loss | changes))  # type: ignore[arg-type]


def test_the_summary_names_what_was_contributed_and_what_can_be_done_next() -> None:
    lines = summary_lines(
        summary(tokens=250_880, rounds=49, exchanges_ok=12, exchanges_failed=1, sent_bytes=1_234_567, received_bytes=99)
    )
    assert lines[0] == (
        "Trained on 250,880 tokens in 49 rounds. Exchanges with other peers: 12, failed: 1. "
        "Sent 1.23 MB, received 99 B."
    )
    assert lines[-1].startswith("Thank you.")
    assert len(lines) == 2, "there must be no line about the loss if none was measured"
    assert "5.500 → 3.250" in summary_lines(summary(val_loss_start=5.5, val_loss_end=3.25))[1]
    assert "`llm-node generate` continues" in summary_lines(summary(finished=True))[-1]
    of_a_stage = summary_lines(summary(finished=True, stage=2))[-1]
    assert "This peer has stage 2; the bootstrap node has all stages" in of_a_stage
    assert (
        "in 1 round. Exchanges with other peers: 1, failed: 0." in summary_lines(summary(rounds=1, exchanges_ok=1))[0]
    )


# ---- after the terminal has been closed


@pytest.fixture
def signals() -> Iterator[list[int]]:
    """The SIGTERM signals that this process has received."""
    got: list[int] = []
    before = signal.signal(signal.SIGTERM, lambda number, _: got.append(number))
    yield got
    signal.signal(signal.SIGTERM, before)


def test_text_for_a_closed_terminal_is_dropped(signals: list[int]) -> None:
    terminal, inside = os.openpty()
    os.close(terminal)
    with os.fdopen(inside, "w") as stream:
        assert safe_stream(stream).write("farewell\n") == 9
        assert safe_stream(stream).write("and again\n") == 10
    assert signals == []


class FullDisk(io.StringIO):
    def flush(self) -> None:
        raise OSError(errno.ENOSPC, "no space left")


def test_a_full_disk_does_not_end_the_node() -> None:
    Console(file=safe_stream(FullDisk())).print("farewell")


def test_a_broken_pipe_sends_one_sigterm_so_that_the_process_leaves_the_run(signals: list[int]) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "w") as stream:
        safe_stream(stream).write("farewell\n")
        safe_stream(stream).write("and again\n")
    assert signals == [signal.SIGTERM]
