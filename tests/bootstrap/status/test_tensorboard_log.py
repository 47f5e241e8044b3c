"""The run's curves for TensorBoard, read back from the event files."""

import functools
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from bootstrap.serve import ServeOptions
from bootstrap.status.curves import CurveReader
from bootstrap.status.tensorboard_log import TensorBoardLog
from node.events import EventLog, NodeEvent
from node.status.document import Curve
from protocol.run.manifest import Manifest
from protocol.run.rollbacks import RunHistory
from tests.bootstrap.status.curves import approved, curves, rolled_back_run, swarm
from tests.bootstrap.stories import STEP_S, story, swarm_of
from tests.llm_node.cli.runner import refused
from tests.node.runs import Run
from tests.node.status.samples import custom_manifest, document_of, manifest, record
from tests.protocol.full_disk import largest_file
from tests.protocol.samples import virtual
from tests.waiting import eventually


def writer(folder: Path, manifest: Manifest, events: EventLog) -> Callable[..., None]:
    reader = CurveReader(manifest, written=RunHistory())
    log = TensorBoardLog(folder, manifest, events=events)
    return lambda swarm, approved, curve=None: log.write(reader.read(swarm, approved, curve or Curve()))


def test_each_round_is_written_once(tmp_path: Path) -> None:
    write = writer(tmp_path, manifest(), EventLog())
    write(document_of().swarm, None)
    for round in (1, 1, 2):
        write(swarm(round), approved(1))
    assert curves(tmp_path) == {
        "loss/training": [(1, 3.0), (2, 3.0)],
        "loss/held_out": [(1, 3.5), (2, 3.5)],
        "loss/approved": [(1, 2.5)],
        "optimizer/gradient_norm": [(1, 1.5), (2, 1.5)],
        "swarm/tokens": [(1, 100_000), (2, 100_000)],
        "swarm/tokens_per_s": [(1, 500), (2, 500)],
        "swarm/peers": [(1, 1), (2, 1)],
    }


def test_a_custom_run_has_its_own_unit_and_may_have_no_loss(tmp_path: Path) -> None:
    write = writer(tmp_path, custom_manifest(unit="game steps"), EventLog())
    write(document_of(record(1, train_loss=None)).swarm, None)
    assert set(curves(tmp_path)) == {"swarm/game_steps", "swarm/game_steps_per_s", "swarm/peers"}


@pytest.mark.parametrize("restarts", [False, True])
def test_repeated_rounds_replace_the_earlier_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restarts: bool
) -> None:
    write = writer(tmp_path, manifest(), EventLog())
    for round in (1, 2, 3, 4):
        write(swarm(round), None)
    if restarts:
        later_s = time.time() + 10
        monkeypatch.setattr(time, "time", lambda: later_s)
        write = writer(tmp_path, manifest(), EventLog())
    write(document_of().swarm, approved(2))
    for round in (0, 2, 3):
        write(swarm(round, 2.0 if round == 3 else 3.0), approved(2))
    assert dict(curves(tmp_path)["loss/training"]) == {1: 3.0, 2: 3.0, 3: 2.0}


@pytest.mark.parametrize("restarts", [False, True])
def test_after_each_rollback_only_the_model_that_goes_on_is_shown(tmp_path: Path, restarts: bool) -> None:
    reader = CurveReader(manifest(), written=RunHistory())
    log = TensorBoardLog(tmp_path, manifest(), events=EventLog())
    written = Curve()
    for status, curve, expected in rolled_back_run():
        if restarts and curve.num_rollbacks > written.num_rollbacks:
            reader = CurveReader(manifest(), written=written)
        log.write(reader.read(status, None, curve))
        written = curve
        assert curves(tmp_path).get("loss/training", []) == expected
        assert curves(tmp_path).get("loss/held_out", []) == [(round, loss + 0.5) for round, loss in expected]


@pytest.mark.expects_warning("disk_error: File too large")
def test_a_full_disk_gives_one_warning_and_loses_nothing(tmp_path: Path) -> None:
    events = EventLog()
    seen: list[NodeEvent] = []
    events.listen(seen.append)
    write = writer(tmp_path, manifest(), events)
    with largest_file(101):
        for round in (1, 2):
            write(swarm(round), None)
    write(swarm(3), None)
    assert [event.name for event in seen] == ["disk_error", "disk_recovered"]
    assert curves(tmp_path)["loss/training"] == [(1, 3.0), (2, 3.0), (3, 3.0)]


@virtual
async def test_the_bootstrap_node_writes_the_curves_of_its_peers(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "curves"
    monkeypatch.setattr("tests.node.virtual_swarm.ServeOptions", functools.partial(ServeOptions, tensorboard=folder))
    peers = swarm_of(run, tmp_path, total_rounds=4)
    async with story(), peers.organiser():
        await peers.live("ann", step_s=STEP_S)
        await eventually(lambda: "loss/approved" in curves(folder))
    assert {"loss/training", "loss/held_out", "optimizer/gradient_norm", "swarm/tokens"} <= set(curves(folder))


def test_without_its_package_the_option_says_what_to_install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "tensorboardX", None)
    assert "needs the package tensorboardX; install" in refused("bootstrap", "run.toml", "--tensorboard", tmp_path)
