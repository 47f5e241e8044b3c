"""Joining a run: the remembered addresses."""

import json
from pathlib import Path

from node.join import _remember_run
from node.runtime.home import Home
from tests.node.runs import Run


def test_the_newest_32_addresses_are_remembered(tmp_path: Path, run: Run) -> None:
    home = Home.at(tmp_path)
    for number in range(40):
        folder = _remember_run(home, run[0], (f"address-{number}",))
    assert json.loads((folder / "via.json").read_text()) == [f"address-{number}" for number in range(39, 7, -1)]
