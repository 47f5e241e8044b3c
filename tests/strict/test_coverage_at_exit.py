"""`make coverage` measures a child process however it ends."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import ROOT

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

PARENT = """
import os, subprocess, sys
with subprocess.Popen([sys.executable, "-uc", sys.argv[1]], cwd="/", stdout=subprocess.PIPE) as child:
    if number := child.stdout.readline():
        child.send_signal(int(number))
print(child.returncode)
"""


@pytest.mark.parametrize(
    ("child", "exit_code"),
    [
        ("import node.units; os._exit(3)", 3),
        ("import node.units; os.execv('/bin/true', ['true'])", 0),
        ("import node.units; print(9)\nwhile True: time.sleep(0.1)", -9),
        ("import node.units; print(15)\nwhile True: time.sleep(0.1)", -15),
        ("if os.fork() == 0: os.environ.clear(); import node.units; os._exit(0)", 0),
    ],
    ids=["_exit", "exec", "SIGKILL", "SIGTERM", "fork"],
)
def test_a_child_saves_its_measurements_and_keeps_its_exit_code(tmp_path: Path, child: str, exit_code: int) -> None:
    import coverage

    (parent := tmp_path / "parent.py").write_text(PARENT)
    variables = {name: value for name, value in os.environ.items() if not name.startswith("COVERAGE_")}
    code = f"import os, sys, time; sys.path.insert(0, {str(ROOT)!r})\n{child}"
    command = [sys.executable, "-m", "coverage", "run", f"--data-file={tmp_path}/data", str(parent), code]
    assert int(subprocess.check_output(command, cwd=ROOT, env=variables)) == exit_code
    arcs = []
    for path in tmp_path.glob("data.*"):
        data = coverage.CoverageData(str(path))
        data.read()
        arcs += data.arcs(str(ROOT.resolve() / "node/units.py")) or []
        data.close()
    assert arcs
