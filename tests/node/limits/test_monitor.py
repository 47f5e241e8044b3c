"""When the owner's limits ask for a pause."""

import asyncio
import math
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.limits import own_pause
from node.limits.monitor import WIRE_OVERHEAD, LimitsMonitor, RunNeeds
from node.limits.sensors import Sensors
from node.limits.settings import change_limits
from node.storage.home import Home
from protocol.wire.transport import Traffic
from tests.events import recording
from tests.node.limits.fakes import FakeSensors
from tests.protocol.samples import virtual


class Scene:
    """A monitor with these limits on a fake machine."""

    def __init__(self, folder: Path, **limits: object) -> None:
        self.home = Home.at(folder)
        change_limits(self.home.limits, limits)
        self.sensors = FakeSensors()
        events, self.recorded = recording()
        self.monitor = LimitsMonitor(self.home, events, sensors=self.sensors)
        self.traffic = Traffic()
        self.monitor.watch(self.traffic)

    def reason(self, *, after_s: int = 1, load_percent: float = 0.0) -> str | None:
        for _ in range(after_s):
            self.sensors.advance(1, load_percent=load_percent)
            self.monitor.poll()
        return None if self.monitor.pause is None else self.monitor.pause.reason


def test_a_peer_pauses_on_battery_unless_the_owner_allows_it(tmp_path: Path) -> None:
    scene = Scene(tmp_path)
    assert scene.reason() is None
    scene.sensors.on_battery = True
    assert scene.reason() == "battery"
    change_limits(scene.home.limits, {"pause_on_battery": False})
    assert scene.reason() is None


def test_a_peer_relays_unless_it_is_paused_or_has_used_half_of_its_quota(tmp_path: Path) -> None:
    scene = Scene(tmp_path, monthly_gb=1.0)

    def state() -> tuple[str | None, bool]:
        return scene.reason(), scene.monitor.allows_relaying

    scene.traffic.sent_bytes = 400_000_000
    assert state() == (None, True)
    scene.sensors.on_battery = True
    assert state() == ("battery", False)
    scene.sensors.on_battery = False
    scene.traffic.sent_bytes = 500_000_000
    assert state() == (None, False)


def test_a_pause_ends_by_itself_or_by_resume_but_not_by_a_restart(tmp_path: Path) -> None:
    scene = Scene(tmp_path)
    own_pause.pause(scene.home.pause, until_s=scene.sensors.now_s + 10)
    assert (scene.reason(after_s=9), scene.reason(after_s=2)) == ("owner", None)
    own_pause.pause(scene.home.pause)
    assert Scene(tmp_path).reason() == "owner"
    own_pause.resume(scene.home.pause)
    assert scene.reason() is None


def test_a_peer_pauses_when_its_hours_end(tmp_path: Path) -> None:
    scene = Scene(tmp_path, hours="8-12:01")
    assert (scene.reason(after_s=59), scene.reason()) == (None, "schedule")


@pytest.mark.slow
def test_short_peaks_and_short_breaks_of_other_programs_change_nothing(tmp_path: Path) -> None:
    scene = Scene(tmp_path, pause_at_load=40)
    assert scene.reason(after_s=20) is None
    assert scene.reason(after_s=5, load_percent=100) is None
    assert scene.reason(after_s=15, load_percent=50) == "load"
    assert scene.reason(after_s=100) == "load"
    assert scene.reason(after_s=200, load_percent=35) == "load", "just below the limit is not quiet enough"
    assert scene.reason(after_s=135, load_percent=10) is None


def test_our_own_work_is_not_the_load_of_other_programs(monkeypatch: pytest.MonkeyPatch) -> None:
    class Process:
        def cpu_times(self) -> tuple[float, ...]:
            return 10.0, 2.0, 2.0, 1.0, 99.0

        def children(self, *, recursive: bool) -> list[Process]:
            return [Process()]

    times = {"user": 30.0, "nice": 20.0, "system": 10.0, "idle": 35.0, "iowait": 3.0, "steal": 2.0, "guest": 7.0}
    monkeypatch.setattr("psutil.cpu_times", lambda: SimpleNamespace(_asdict=lambda: times))
    monkeypatch.setattr("psutil.Process", Process)
    assert Sensors().cpu_s() == (30.0, 100.0)


@virtual
async def test_the_quota_lasts_over_restarts_and_begins_anew_each_month(tmp_path: Path) -> None:
    for expected in (None, "quota"):
        scene = Scene(tmp_path, monthly_gb=1.0)
        async with scene.monitor.running():
            scene.traffic.sent_bytes = scene.traffic.received_bytes = 2 * 10**8
            scene.traffic.dht_bytes = 10**8
            assert scene.reason() == expected
    scene = Scene(tmp_path)
    assert scene.monitor.month_bytes == round(WIRE_OVERHEAD * 10**9)
    assert scene.reason() == "quota"
    scene.sensors.advance(11 * 86_400)
    assert (scene.reason(), scene.monitor.month_bytes) == (None, 0)


@virtual
async def test_a_killed_peer_forgets_only_seconds_of_its_traffic(tmp_path: Path) -> None:
    scene = Scene(tmp_path)
    async with scene.monitor.running():
        scene.traffic.sent_bytes = 1000
        await asyncio.sleep(16)
        assert Scene(tmp_path).monitor.month_bytes == 1060


@pytest.mark.parametrize(
    ("limits", "needs", "reason"),
    [
        ({"monthly_gb": 1.0}, RunNeeds(round_bytes=1e9), "quota"),
        ({"disk_gb": 1.0}, RunNeeds(disk_bytes=1.1e9), "disk"),
        ({"disk_gb": 1.0}, RunNeeds(disk_bytes=0.9e9), None),
        ({"download_mbit": 8.0}, RunNeeds(bytes_per_s=1e6), "rate"),
        ({}, RunNeeds(disk_bytes=1e15, bytes_per_s=1e15, round_bytes=1e15), None),
    ],
)
def test_a_run_that_needs_more_than_the_limits_allow_is_paused(
    tmp_path: Path, limits: dict[str, float], needs: RunNeeds, reason: str | None
) -> None:
    scene = Scene(tmp_path, **limits)
    scene.monitor.needs = needs
    assert scene.reason() == reason


def test_the_rate_that_a_pause_names_is_enough(tmp_path: Path) -> None:
    scene = Scene(tmp_path, upload_mbit=1.0)
    scene.monitor.needs = RunNeeds(bytes_per_s=1e6)
    scene.reason()
    assert scene.monitor.pause is not None
    assert "--upload-mbit 8.5" in scene.monitor.pause.sentence
    change_limits(scene.home.limits, {"upload_mbit": 8.5})
    assert scene.reason() is None


@virtual
async def test_a_home_that_has_outgrown_the_limit_pauses_its_peer(tmp_path: Path) -> None:
    scene = Scene(tmp_path, disk_gb=1.0)
    async with scene.monitor.running():
        scene.sensors.home_bytes = 2 * 10**9
        await asyncio.sleep(16)
        assert scene.reason() == "disk"
        assert scene.monitor.pause is not None
        assert "remove runs with `llm-node runs --remove ID`" in scene.monitor.pause.sentence


def test_a_mistake_in_the_file_is_reported_once_and_the_limits_stay(tmp_path: Path) -> None:
    scene = Scene(tmp_path, upload_mbit=8.0)
    scene.home.limits.write_text("upload_mbit = fast")
    scene.reason(after_s=3)
    assert scene.traffic.upload.bytes_per_s == pytest.approx(1e6 / WIRE_OVERHEAD)
    scene.home.limits.write_text("upload_mbit = 0")
    scene.reason(after_s=3)
    assert scene.traffic.upload.bytes_per_s == math.inf
    assert scene.recorded.names() == ["limits_unusable", "limits_changed"]


def test_setting_the_clock_back_does_not_prolong_a_pause_for_load(tmp_path: Path) -> None:
    scene = Scene(tmp_path, pause_at_load=40)
    assert scene.reason(after_s=20, load_percent=100) == "load"
    scene.sensors.now_s -= 3600
    assert scene.reason(after_s=140) is None


def test_a_wrong_date_for_a_moment_does_not_reset_the_quota(tmp_path: Path) -> None:
    scene = Scene(tmp_path, monthly_gb=1.0)
    scene.traffic.sent_bytes = 10**9
    assert scene.reason() == "quota"
    scene.sensors.now_s -= 400 * 86_400
    scene.traffic.sent_bytes += 1
    scene.reason()
    scene.sensors.now_s += 400 * 86_400
    assert scene.reason() == "quota"
