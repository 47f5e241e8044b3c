"""`make coverage` measures a child process however it ends."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import ROOT

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

PARENT = """
import subprocess, sys
def test_child():
    with subprocess.Popen([sys.executable, "-uc", {code!r}], cwd="/", stdout=subprocess.PIPE) as child:
        if number := child.stdout.readline():
            child.send_signal(int(number))
    assert child.returncode == {exit_code}
"""


@pytest.mark.parametrize(
    ("child", "exit_code"),
    [
        ("import model.training.lr_schedule; os._exit(3)", 3),
        ("import model.training.lr_schedule; os.execv('/bin/true', ['true'])", 0),
        ("import model.training.lr_schedule; print(9)\nwhile True: time.sleep(0.1)", -9),
        ("import model.training.lr_schedule; print(15)\nwhile True: time.sleep(0.1)", -15),
        ("if os.fork() == 0: os.environ.clear(); import model.training.lr_schedule; os._exit(0)", 0),
    ],
    ids=["_exit", "exec", "SIGKILL", "SIGTERM", "fork"],
)
def test_a_child_saves_its_measurements_and_keeps_its_exit_code(tmp_path: Path, child: str, exit_code: int) -> None:
    import coverage

    (settings := tmp_path / "pytest.ini").touch()
    parent = tmp_path / "test_parent.py"
    parent.write_text(PARENT.format(code=f"import os, time\n{child}", exit_code=exit_code))
    variables = {name: value for name, value in os.environ.items() if not name.startswith("COVERAGE_")}
    variables |= {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "coverage", "run", f"--data-file={tmp_path}/data", "-m", "pytest"]
    subprocess.run(
        [*command, "-p", "tests.strict.plugin", "-c", str(settings), str(parent)], cwd=ROOT, env=variables, check=True
    )
    arcs = []
    for path in tmp_path.glob("data.*"):
        data = coverage.CoverageData(str(path))
        data.read()
        arcs += data.arcs(str(ROOT.resolve() / "model/training/lr_schedule.py")) or []
        data.close()
    assert arcs
