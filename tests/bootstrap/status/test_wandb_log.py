"""The run's curves for Weights & Biases: with the real library in offline mode, and with stand-ins that fail."""

import asyncio
import select
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from bootstrap.status.curves import CurveNews, CurveReader, CurveValue
from bootstrap.status.tensorboard_log import TensorBoardLog
from bootstrap.status.wandb_log import WandbLog, check_wandb
from node.status.document import Curve
from protocol.errors import UserError
from protocol.run.rollbacks import RunHistory
from tests.bootstrap.status.curves import approved, curves, rolled_back_run, swarm
from tests.bootstrap.status.wandb_files import wandb_curves, wandb_records
from tests.events import recording
from tests.llm_node.cli.runner import refused
from tests.node.status.samples import manifest
from tests.waiting import eventually

pytestmark = pytest.mark.net

STAND_IN = """
import pathlib, time, unittest.mock
FOLDER = pathlib.Path(__file__).parent
Settings = teardown = lambda **_: None

def init(**_):
    if (FOLDER / "down").exists():
        raise RuntimeError("the service is down")
    return unittest.mock.Mock(url="https://example.org/run", log=log)

def log(row):
    with (FOLDER / "rounds").open("a") as file:
        file.write(str(row["round"]))
    while (FOLDER / "hangs").exists():
        time.sleep(1)
"""


@pytest.fixture(autouse=True)
def _no_account_and_no_connection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Every request of the library would go to this proxy."""
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        for name in ("HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"):
            monkeypatch.setenv(name, f"http://127.0.0.1:{proxy.getsockname()[1]}")
        for name in ("NO_PROXY", "no_proxy", "NETRC", "WANDB_API_KEY", "WANDB_DIR"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("HOME", str(tmp_path))
        yield
        assert not select.select([proxy], [], [], 0)[0], "the library has tried to reach a host"


@pytest.fixture
def stand_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "wandb.py").write_text(STAND_IN)
    monkeypatch.syspath_prepend(tmp_path)
    return tmp_path


def news(round: int) -> CurveNews:
    return CurveNews([CurveValue("loss/training", round, 3.0)])


@pytest.mark.slow
async def test_it_gets_the_same_values_as_tensorboard_and_nothing_about_the_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.status.wandb_log._FINISH_S", 600.0)
    events, recorded = recording()
    reader = CurveReader(manifest(), written=RunHistory())
    tensorboard = TensorBoardLog(tmp_path / "tensorboard", manifest(), events=events)
    wandb = WandbLog("team/project", manifest(), folder=tmp_path, events=events, history=RunHistory())
    async with wandb.sending():
        for round in (1, 1, 2, 5):
            values = reader.read(swarm(round, 8.0 - round), approved(round // 2), Curve())
            tensorboard.write(values)
            wandb.write(values)
    assert wandb_curves(tmp_path) == curves(tmp_path / "tensorboard")
    assert wandb_curves(tmp_path)["loss/training"] == [(1, 7.0), (2, 6.0), (5, 3.0)]
    records = wandb_records(tmp_path)
    run = next(record.run for record in records if record.HasField("run"))
    assert (run.entity, run.project, run.display_name) == ("team", "project", manifest().name)
    assert manifest().run_id.startswith(run.run_id), "so that a restart continues the curves"
    assert [record.metric.step_metric for record in records if record.metric.glob_name == "*"] == ["round"]
    assert {item.key for item in run.config.update} - {"_wandb"} == {"model", "inner", "sync"}
    assert run.host == "llm-node"
    assert not {record.WhichOneof("record_type") for record in records} & {"stats", "output", "output_raw"}
    assert sys.executable not in "".join(map(str, records))
    assert f"offline, in {tmp_path}/wandb/offline-run-" in recorded.texts("wandb_started")[0]


@pytest.mark.slow
async def test_a_rollback_begins_a_new_run_with_the_kept_rounds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.status.wandb_log._FINISH_S", 600.0)
    events, recorded = recording()
    reader = CurveReader(manifest(), written=RunHistory())
    wandb = WandbLog("project", manifest(), folder=tmp_path, events=events, history=RunHistory())
    heartbeats = [heartbeat for heartbeat in rolled_back_run() if heartbeat[1].num_rollbacks <= 1]
    async with wandb.sending():
        await eventually(lambda: recorded.texts("wandb_started"))
        for status, curve, _ in heartbeats:
            wandb.write(reader.read(status, None, curve))
            await asyncio.sleep(0)
    _, second = sorted((tmp_path / "wandb").glob("offline-run-*"))
    assert second.name.endswith(f"{manifest().run_id[:16]}-1")
    assert wandb_curves(second)["loss/training"] == heartbeats[-1][2]


@pytest.mark.slow
def test_a_login_is_needed_unless_the_mode_is_offline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    check_wandb("project")
    monkeypatch.setenv("WANDB_MODE", "online")
    error = refused("train", "--model=1m", "--data=stdlib", "--wandb=project", f"--home={tmp_path}")
    assert "-m wandb login" in error
    monkeypatch.setenv("WANDB_API_KEY", "a" * 40)
    check_wandb("project")


@pytest.mark.parametrize("command", [["bootstrap", "run.toml"], ["train", "--model=1m", "--data=stdlib"]])
def test_a_wrong_name_or_a_missing_package_is_refused(command: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "wandb", None)
    command = [*command, "--listen=/ip4/127.0.0.1/tcp/0"]
    assert "needs the package wandb; install" in refused(*command, "--wandb=project")
    for name in ("", "https://wandb.ai/team/project", "--lora"):
        assert "the name of a project" in refused(*command, f"--wandb={name}")


def test_a_damaged_package_is_refused(stand_in: Path) -> None:
    (stand_in / "wandb.py").write_text("raise ImportError('built for another protobuf')")
    with pytest.raises(UserError, match="another protobuf"):
        check_wandb("project")


@pytest.mark.slow
@pytest.mark.expects_warning("wandb_failed")
async def test_each_outage_gives_one_warning_and_loses_nothing(stand_in: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bootstrap.status.wandb_log.RETRY_RARELY_S", 0.0)
    events, recorded = recording()
    log = WandbLog("project", manifest(), folder=stand_in, events=events, history=RunHistory())
    others = set(psutil.Process().children())
    (stand_in / "down").touch()
    (rounds := stand_in / "rounds").touch()
    async with log.sending():
        log.write(news(1))
        await eventually(lambda: recorded.texts("wandb_failed"))
        (stand_in / "down").unlink()
        await eventually(lambda: rounds.read_text() == "1")
        (child,) = set(psutil.Process().children()) - others
        child.kill()
        log.write(news(2))
        await eventually(lambda: rounds.read_text().endswith("2"))
    assert [event.name for event in recorded] == ["wandb_failed", "wandb_started"] * 2
    assert "the service is down" in recorded[0].text


@pytest.mark.slow
async def test_a_library_that_hangs_holds_up_neither_the_node_nor_its_end(
    stand_in: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.status.wandb_log._FINISH_S", 0.0)
    log = WandbLog("project", manifest(), folder=stand_in, events=recording()[0], history=RunHistory())
    others = set(psutil.Process().children())
    (stand_in / "hangs").touch()
    async with log.sending():
        log.write(news(1))
        await eventually((stand_in / "rounds").exists)
        for round in range(100_000):
            log.write(news(round))
    await asyncio.sleep(0)
    assert set(psutil.Process().children()) <= others


@pytest.mark.expects_warning("wandb_failed")
@pytest.mark.slow
async def test_the_node_ends_during_an_outage(stand_in: Path) -> None:
    events, recorded = recording()
    log = WandbLog("project", manifest(), folder=stand_in, events=events, history=RunHistory())
    (stand_in / "down").touch()
    async with log.sending():
        log.write(news(1))
    assert [event.name for event in recorded] == ["wandb_failed"]
