"""What the real machine reports."""

from pathlib import Path

import pytest

from node.limits.sensors import Sensors


def test_hard_links_to_one_file_count_once(tmp_path: Path) -> None:
    (tmp_path / "blob").write_bytes(bytes(100))
    (tmp_path / "other").write_bytes(bytes(10))
    (tmp_path / "link").hardlink_to(tmp_path / "blob")
    assert Sensors().folder_bytes(tmp_path) == 110


MOUSE = "type=Battery scope=Device status=Discharging capacity=55 online=1"
DISCHARGING = "type=Battery status=Discharging capacity=70"


@pytest.mark.parametrize(
    ("supplies", "is_on_battery"),
    [
        ({}, False),
        ({"hidpp_battery_0": MOUSE}, False),
        ({"hidpp_battery_0": MOUSE, "CMB0": DISCHARGING}, True),
        ({"BAT0": DISCHARGING, "AC": "type=Mains online=0"}, True),
        ({"BAT0": "type=Battery status=Unknown", "ADP1": "type=Mains online=0"}, True),
        ({"BAT0": "type=Battery status=Full", "BAT1": DISCHARGING}, True),
        ({"BAT0": DISCHARGING, "ucsi-source-psy-1": "type=USB online=1"}, False),
        ({"BAT0": "type=Battery status=Charging", "AC": "type=Mains online=0"}, False),
        ({"BAT0": "type=Battery present=0", "AC": "type=Mains online=0"}, False),
        ({"BAT0": "type=Battery"}, False),
    ],
)
def test_only_a_battery_that_powers_the_machine_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, supplies: dict[str, str], is_on_battery: bool
) -> None:
    for supply, attributes in supplies.items():
        (tmp_path / supply).mkdir()
        for name, value in (attribute.split("=") for attribute in attributes.split()):
            (tmp_path / supply / name).write_text(f"{value}\n")
    monkeypatch.setattr("psutil.LINUX", True)
    monkeypatch.setattr("node.limits.sensors.POWER_SUPPLIES", tmp_path)
    assert Sensors().is_on_battery() == is_on_battery
