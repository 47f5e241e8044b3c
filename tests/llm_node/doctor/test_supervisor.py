"""`llm-node doctor` with a torch that fails, crashes or hangs."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from llm_node.doctor import supervisor
from tests.llm_node.cli.runner import refused
from tests.strict.plugin import STARTUP

pytestmark = pytest.mark.net


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "text"),
    [
        ("print('noise'); raise OSError('libgomp is missing')", "torch cannot be loaded (libgomp is missing)"),
        ("import signal; signal.raise_signal(signal.SIGKILL)", "the checks crashed while loading torch (Killed"),
    ],
)
def test_a_broken_torch_is_a_failure_without_a_traceback(tmp_path: Path, source: str, text: str) -> None:
    (tmp_path / "torch.py").write_text(source)
    root = Path(__file__).parents[3]
    done = subprocess.run(
        [sys.executable, "-m", "llm_node", "doctor", "--json", f"--home={tmp_path / 'home'}"],
        env=os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), str(root), STARTUP])},
        capture_output=True,
        text=True,
    )
    assert (done.returncode, done.stderr) == (1, "")
    document = json.loads(done.stdout)
    [finding] = document["findings"]
    assert not document["ok"]
    assert finding["level"] == "failure"
    assert finding["text"].startswith(text)
    assert finding["remedy"]
    assert not (tmp_path / "home").exists()


def test_a_check_that_hangs_is_ended(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "torch.py").write_text("import time; time.sleep(10_000)")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(supervisor, "CHECK_TIMEOUT_S", 0.1)
    [finding] = supervisor.findings(supervisor.CheckRequest(home=str(tmp_path), link="", addresses=[], port=0))
    assert (finding.level, finding.text) == ("failure", "the checks got stuck while loading torch")


@pytest.mark.parametrize(("text", "reason"), [("llmnode1abc", "copy all of it"), ("example.org", "not an address")])
def test_a_damaged_link_is_refused_in_one_line(text: str, reason: str) -> None:
    assert reason in refused("doctor", text)
