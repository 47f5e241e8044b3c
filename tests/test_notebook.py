"""The notebook for Colab and Kaggle. Its cells are plain Python, so they run without Jupyter. Nothing is downloaded."""

import json
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest.mock import Mock

import pytest

from node.storage.home import Home
from tests import ROOT
from tests.bootstrap.creation.prepared import pairs, write_records
from tests.installing import BUILD_WARNINGS, VARIABLES, copy_of_sources
from tests.node.runs import FOR_CHATS, TINY

EXAMPLES = Path("docs", "examples")
CELLS = {
    cell["id"]: "".join(cell["source"])
    for cell in json.loads((ROOT / EXAMPLES / "fine_tune.ipynb").read_text())["cells"]
    if cell["cell_type"] == "code"
}


def script(**fields: str) -> str:
    """All cells, with these values in the fields of the form."""
    code = "\n".join(CELLS.values())
    for name, value in fields.items():
        code, num_found = re.subn(rf'(?m)^{name} = ".*"(?=  # @param)', f"{name} = {value!r}", code)
        assert num_found == 1
    return code


@pytest.fixture
def _own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


@pytest.mark.usefixtures("_own_folder")
@pytest.mark.parametrize(
    ("source", "message"),
    [("", "SOURCE is empty"), ("llm-node", "is no address, folder or archive"), ("other", "lacks docs/examples")],
)
def test_a_source_without_the_repository_stops_the_notebook_before_it_installs(source: str, message: str) -> None:
    Path("other").mkdir()
    with pytest.raises(ValueError, match=message):
        exec(script(SOURCE=source), {})


@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
@pytest.mark.usefixtures("_own_folder")
def test_a_failing_command_shows_its_output_and_stops_the_notebook(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(RuntimeError, match="git has failed"):
        exec(script(SOURCE=(tmp_path / "missing").as_uri()), {})
    assert "missing" in capsys.readouterr().out


def test_with_drive_the_home_of_all_commands_is_in_the_mounted_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "google.colab", colab := Mock())
    monkeypatch.setenv("LLM_NODE_HOME", "elsewhere")
    exec(CELLS["drive"], {"USE_DRIVE": True})
    assert Home.named(None).root == Path(*colab.drive.mount.call_args.args, "MyDrive", "llm-node")


@pytest.mark.slow
@pytest.mark.net
@pytest.mark.expects_warning(BUILD_WARNINGS)
def test_the_cells_install_an_archive_report_train_and_answer(tmp_path: Path) -> None:
    source = copy_of_sources(tmp_path)
    write_records(source / EXAMPLES / "juniper.jsonl", pairs(60))
    archive = shutil.make_archive(str(tmp_path / "upload"), "tar", tmp_path, source.name)
    settings = TINY | FOR_CHATS
    del settings["sync.total_s"]  # the default length is in epochs, so the machine's speed does not matter
    options = " ".join(f"--set={name}={json.dumps(value)}" for name, value in settings.items())
    variables = {
        "LLM_NODE_HOME": str(tmp_path / "home"),
        "TMPDIR": str(tmp_path),
        "CC": "no-such-compiler",  # saves time; test_wheel.py tests the extensions
        "PIP_NO_INDEX": "1",
        "PIP_NO_BUILD_ISOLATION": "0",  # pip reads this as --no-build-isolation
    }
    command = [sys.executable, "-c", script(SOURCE=archive, MODEL="1m", OPTIONS=options)]
    done = subprocess.run(command, cwd=tmp_path, env=VARIABLES | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"cpu +fp32: [\d,]+ tokens/s", done.stdout)
    before, after = map(float, re.findall(r"Held-out loss: (\S+) before, (\S+) after", done.stdout)[0])
    assert after < before
    assert (tmp_path / "juniper-model" / "model.safetensors").exists()
    assert list(tmp_path.glob("llm-node-*/venv/lib/*/site-packages/llm_node/_program"))
