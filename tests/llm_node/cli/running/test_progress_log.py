"""The logs of peers and of the bootstrap node without a terminal, during whole runs in virtual time."""

import asyncio
import itertools
import re
from pathlib import Path
from unittest import mock

import pytest

from llm_node.cli.reports.data_report import progress_bar
from llm_node.cli.running.live import LiveView
from llm_node.cli.running.progress_log import ProgressLog
from model.data.reading.report import ReadReport
from node.events import PROGRESS_INTERVAL_S, EventLog
from node.status.status_node import StatusNode
from tests.bootstrap.stories import key_of, story, swarm_of
from tests.llm_node.cli.consoles import plain, written
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import virtual
from tests.waiting import eventually

STEP_S = 6.0
RUN_S = 4 * PROGRESS_INTERVAL_S
LOSS = r"loss [\d.]+ training, [\d.]+ held-out in round \d+"
PROGRESS = rf"(\d+) % done · (?:about )?(\d+) (?:s|min) left · {LOSS} · [\d.]+ tokens/s · round \d+"


async def log_of(swarm: VirtualSwarm, *names: str) -> str:
    """Run these peers, and return the log of the first."""
    console = plain()
    log = ProgressLog(console)
    async with story() as tasks:
        lives = [tasks.create_task(swarm.live(name, step_s=STEP_S)) for name in names]
        await eventually(lambda: names[0] in swarm.peers)
        peer = swarm.peers[names[0]]
        peer.session.events.listen(log)
        async with log.showing(peer):
            await asyncio.wait(lives)
    return written(console)


@pytest.mark.slow
@pytest.mark.parametrize("round_s", [12.0, RUN_S])
@virtual
async def test_progress_comes_at_a_steady_rate_whatever_the_length_of_a_round(
    run: Run, tmp_path: Path, round_s: float
) -> None:
    swarm = swarm_of(run, tmp_path, total_rounds=round(RUN_S / round_s), sync__round_s=round_s)
    async with swarm.organiser():
        log = await log_of(swarm, "ann")
    done = [int(percent) for percent, _ in re.findall(f"{PROGRESS} · alone\n", log)]
    assert done[0] < 10, "the first step has a line of its own"
    assert [later - earlier for earlier, later in itertools.pairwise(done[1:4])] == pytest.approx([25, 25], abs=1)
    assert "partner" not in log
    assert len(log.splitlines()) < 15
    of_node = re.findall(
        f"1 of 1 peers training · {PROGRESS}", "\n".join(swarm.recorded["organiser"].texts("progress"))
    )
    assert 3 <= len(of_node) <= 5


@pytest.mark.slow
@virtual
async def test_only_the_first_exchange_gets_a_line_and_the_others_are_counted(run: Run, tmp_path: Path) -> None:
    log = await log_of(swarm_of(run, tmp_path, total_rounds=8), "ann", "bob")
    assert log.count("averaged with bob") == 1
    assert re.search(
        rf"{PROGRESS} · 1 other peer · exchanges: [2-9] averaged, 0 failed · sent [\d.]+ kB, received", log
    )


@pytest.mark.expects_warning("waiting_for_data")
@virtual
async def test_a_peer_without_data_says_that_it_waits_and_shows_neither_speed_nor_time_left(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.data.work_unit_choice.WorkUnitChoice._prepared", lambda *_: range(0))
    log = await log_of(swarm_of(run, tmp_path, total_rounds=2, sync__round_s=PROGRESS_INTERVAL_S), "ann")
    line = next(line for line in log.splitlines() if "% done" in line)
    assert "waiting for a node that has the next data" in line
    assert not re.search("left|tokens/s", line)


@virtual
async def test_repeated_problems_get_one_line_and_messages_do_not_wait() -> None:
    console = plain()
    events = EventLog()
    events.listen(log := ProgressLog(console))
    async with log.showing(None):  # type: ignore[arg-type]
        for round in range(5):
            events.detail("exchange", f"Round {round}: bob did not finish in time", outcome="timeout")
            events.detail("heldout_loss", f"Round {round}: held-out loss 2 (books 1, code 3)", sources={"books": 1})
        events.info("rollback", "Rolled back")
        assert written(console)[9:] == "Rolled back\n"
    assert [line[9:] for line in written(console).splitlines()[1:]] == [
        "Round 4: bob did not finish in time",
        "Round 4: held-out loss 2 (books 1, code 3)",
    ]


def test_preparing_much_data_is_not_silent(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    now_s = 0
    monkeypatch.setattr("time.monotonic", lambda: now_s)
    report = ReadReport()
    report.total_bytes = 10**9
    with progress_bar() as progress:
        for now_s in range(70):
            report.done_bytes = now_s * 10**7
            progress("Reading books", report)
    assert [line[9:] for line in capsys.readouterr().err.splitlines() if line] == [
        "Reading books: 300 MB of 1.00 GB",
        "Reading books: 600 MB of 1.00 GB",
    ]


@virtual
async def test_the_log_and_the_panel_show_how_far_the_weights_are() -> None:
    console = plain()
    events = EventLog()
    events.listen(log := ProgressLog(console))
    events.listen(view := LiveView(console))
    peer = mock.Mock()
    peer.shown = peer
    peer.session.announcement.state = peer.shown_state = "joining"
    peer.progress.traffic = mock.Mock(sent_bytes=0, received_bytes=0)
    async with log.showing(peer):
        for fraction in (0.25, 0.5, 1.0):
            events.weights_progress("Downloading the weights", fraction)
            await asyncio.sleep(PROGRESS_INTERVAL_S + 1)
            console.print(view.draw(peer))
    assert re.findall(r"Downloading the weights · (\d+)", written(console)) == ["25", "25", "50", "50"]


@pytest.mark.slow
@virtual
async def test_a_machine_with_several_stages_is_shown_once(run: Run, tmp_path: Path) -> None:
    swarm = swarm_of(run, tmp_path, model__num_layers=4, pipeline__stages=4, pipeline__microbatches=2)
    console = plain()
    log = ProgressLog(console)
    async with story() as tasks:
        for name in ("ann", "bob"):
            tasks.create_task(swarm.live(name, call_s=0.2))
        await eventually(lambda: len(swarm.peers) == 2)
        machines = swarm.peers.values()
        await eventually(
            lambda: all(machine.summary().stages and machine.shown.progress.iteration > 3 for machine in machines)
        )
        await eventually(lambda: sum(len(machine.summary().stages or ()) for machine in machines) == 4)
        later = max(machines, key=lambda machine: machine.summary().stages or [])
        async with log.showing(later):
            await asyncio.sleep(PROGRESS_INTERVAL_S + 1.0)
        console.print(LiveView(console).draw(later))
        assert isinstance(later.node, StatusNode)
        status = later.node.status()
        for machine in machines:
            machine.stop()
    line, panel = written(console).split("\n", 1)
    for text in (line, panel):
        assert re.search(r"stages? \S+ of 4 \(layers? \S+\)", text)
        assert re.search(r"loss +[\d.]+ training", text), "the loss comes from stage 0"
        assert "1 other peer " in text
    assert {peer.peer for peer in status.peers} == {key_of(name).peer_id for name in swarm.peers}
    assert status.pipeline is not None
    assert [len(path) for path in status.pipeline.paths] == [4, 4]
    assert status.pipeline.bottleneck is not None


@pytest.mark.parametrize("view", [LiveView, ProgressLog])
def test_a_message_of_all_stages_is_printed_once(view: type[LiveView | ProgressLog]) -> None:
    console = plain()
    events = EventLog()
    events.listen(view(console))
    for stage in (0, 1, 2, 0, 1, 2):
        events.info("training", f"Training from round {stage}", stage=stage)
        events.info("training_repeated", "The run goes on", stage=stage)
        events.info("stage_rebuilt", f"Rebuilt stage {stage}", stage=stage)
    assert [written(console).count(word) for word in ("Training", "goes on", "Rebuilt")] == [2, 2, 6]
