"""Only node/storage/layout.py names the files of a home. test_old_homes.py checks real homes against it."""

import re
from pathlib import Path

from llm_node.service.launchd import Launchd
from node.storage.home import Home
from node.storage.layout import HomeFile, OrganiserFile, RunFile
from protocol.identity import RunId
from tests import ROOT
from tests.installing import PACKAGES
from tests.stored.archives import names_in, unknown_files

OWNERS = {"node/storage/layout.py", "node/storage/migrations.py"}
_LITERAL_PATH = re.compile(r'(?:folder|root|home\w*|private)\)? / f?"[^"]*"')
_OUTSIDE_THE_HOME = (
    "bootstrap/creation/initial_adapters.py",
    "bootstrap/creation/base_weights.py",
    "bootstrap/status/tensorboard_log.py",
)


def sources(*packages: str) -> dict[str, str]:
    paths = {str(path.relative_to(ROOT)): path for package in packages for path in (ROOT / package).rglob("*.py")}
    return {name: path.read_text() for name, path in paths.items() if name not in OWNERS}


def test_no_node_makes_up_the_name_of_a_file() -> None:
    texts = {name: text for name, text in sources("node", "bootstrap").items() if name not in _OUTSIDE_THE_HOME}
    assert [f"{name}: {found}" for name, text in texts.items() for found in _LITERAL_PATH.findall(text)] == []


def test_no_other_module_repeats_a_name() -> None:
    names = [name for kinds in (HomeFile, OrganiserFile, RunFile) for name in names_in(kinds) if "." in name]
    found = [
        (path, name) for path, text in sources(*PACKAGES, "llm_node").items() for name in names if f'"{name}"' in text
    ]
    assert found == [("model/data/symbolic_links.py", HomeFile.IDENTITY)], "it may not import the layout"


def test_an_unknown_file_is_found_at_any_depth(tmp_path: Path) -> None:
    run = Home.at(tmp_path).run(RunId("ab"))
    paths = [tmp_path / "new", run / "new.json", Home.at(run / RunFile.PEER).run(RunId("ab")) / "new.json"]
    for path in [*paths, run / f"{RunFile.PINS}.copy"]:
        path.touch()
    assert unknown_files(tmp_path) == paths


def test_the_log_of_the_service_is_known(tmp_path: Path) -> None:
    Path(Launchd(tmp_path).log_command[-1]).touch()
    assert any(tmp_path.iterdir())
    assert unknown_files(tmp_path) == []
