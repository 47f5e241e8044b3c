"""Runs pytest on tests that would all pass without the plugin."""

import os
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

pytestmark = pytest.mark.net

FAULTS = """
import asyncio, logging, threading, warnings

def log():
    logging.getLogger("node.peer").warning("the %s", "fault")

def task():
    async def fail():
        cycle = asyncio.current_task()
        raise ValueError("the fault")
    async def main():
        await asyncio.wait([asyncio.create_task(fail())])
    asyncio.run(main())

def event():
    from node.events import EventLog
    EventLog().warn("checkpoint_failed", "", reason="the fault")

def thread():
    started = threading.Thread(target=int, args=["the fault"])
    started.start()
    started.join()

def finalizer():
    type("Broken", (), {"__del__": lambda self: int("the fault")})()

def deprecation():
    warnings.warn("the fault", DeprecationWarning)
"""
TESTS = """
import logging, subprocess, sys
import faults, pytest

def python(code):
    return subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stderr

@pytest.fixture(scope="module")
def starts_badly():
    faults.log()

@pytest.fixture(scope="module")
def ends_badly():
    yield
    faults.log()

@pytest.mark.parametrize("fault", ["log", "task", "event"])
def test_bad_here(fault):
    getattr(faults, fault)()

@pytest.mark.parametrize("fault", ["log", "task", "event", "thread", "finalizer", "deprecation"])
def test_bad_child(fault):
    python(f"import faults; faults.{fault}()")

@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_bad_grandchild(method, monkeypatch):
    monkeypatch.setenv("TMPDIR", "/tmp")  # for the socket of Python's fork server
    python(f"import faults, multiprocessing as m; m.get_context('{method}').Process(target=faults.log).start()")

def test_bad_child_of_train(monkeypatch):
    from llm_node.cli.whole_run import child_nodes
    monkeypatch.setattr(child_nodes, "command_line", lambda *_: [sys.executable, "-c", "import faults; faults.log()"])
    with pytest.raises(child_nodes.UserError):
        child_nodes.ChildNode(["join"]).wait_for("summary")

def test_bad_setup(starts_badly):
    pass

@pytest.mark.expects_warning("another fault")
def test_bad_pattern():
    faults.log()

@pytest.mark.expects_warning("node.peer: the f.ult", "DeprecationWarning: the fault")
def test_good_pattern_and_same_output():
    assert python("import faults; faults.log(); faults.deprecation()") == "the fault\\n"

def test_good_logs():
    logging.getLogger("node.quiet").setLevel("INFO")
    logging.getLogger("node.quiet").info("the fault")
    logging.getLogger("other_package").warning("the fault")

def test_bad_teardown(ends_badly):
    pass
"""


@pytest.mark.parametrize("num_workers", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_exactly_the_tests_with_unexpected_warnings_fail(tmp_path: Path, num_workers: int) -> None:
    (tmp_path / "faults.py").write_text(FAULTS)
    (tmp_path / "test_faults.py").write_text(TESTS)
    options = ["-p", "tests.strict.plugin", "-p", "xdist.plugin", f"-n{num_workers}", "--junitxml=results.xml"]
    variables = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", *options]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)

    cases = list(ElementTree.parse(tmp_path / "results.xml").iter("testcase"))
    assert len(cases) == 17, done.stdout + done.stderr
    for case in cases:
        name = case.attrib["name"]
        failure = "".join(case.itertext())
        if name.startswith("test_bad"):
            assert failure.startswith("Unexpected warning"), name
            assert "the fault" in failure, name
        else:
            assert not failure, name
