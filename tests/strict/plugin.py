"""Fails a test during which a warning was recorded (startup/sitecustomize.py), unless the test names it:

    @pytest.mark.expects_warning("was damaged", "disk_error: No space left")

Each pattern is a regular expression that is searched in "source: text". The source is a logger, an event or the class of
a Python warning. The marker does not require the warning; use `caplog` for that. A warning of a shared fixture counts for
the test that runs at that time, so name it in the file's `pytestmark`.
"""

import gc
import json
import os
import re
import sys
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import BinaryIO

import pytest

from node.events import EventLog
from tests.strict.startup import sitecustomize

STARTUP = str(Path(sitecustomize.__file__).parent)
"""A test that replaces PYTHONPATH must keep this folder in it."""

_ALWAYS_ALLOWED = (
    # Other programs may use most of the memory.
    "there is little free memory, so this peer uses",
    # On a busy machine, a script's step can take longer than the short rounds of tests.
    "the script has not called Swarm.step",
    # A test's signal can stop a node just while it starts p2pd, which then ends with the node.
    "^ResourceWarning: unclosed resource <UVProcessTransport",
    # A signal can also interrupt an import while Python reads the module's file.
    "^ResourceWarning: unclosed file .*<frozen importlib",
    # The Python API repeats its peer's messages, such as being alone. Failures are recorded in the peer's own process.
    "^llm_node: (?!the last checkpoint)",
    # Other packages call deprecated functions. We cannot change that, and Python does not show it to users.
    r"(?s)^\w*DeprecationWarning: .*/site-packages/(?!llm_node/)",
)
_MAX_SCANNED_OBJECTS = 50_000
"""More objects than this outlive a test that has imported a large package."""
_RECORDS = pytest.StashKey[BinaryIO]()


def pytest_configure(config: pytest.Config) -> None:
    """Give this process and those below it one file for warnings. Each worker of xdist has its own."""
    config.addinivalue_line("markers", "expects_warning(*patterns): these warnings do not fail the test")
    folder = tempfile.TemporaryDirectory(prefix="warnings-")
    config.add_cleanup(folder.cleanup)
    path = Path(folder.name) / "warnings.jsonl"
    config.stash[_RECORDS] = path.open("w+b")
    config.add_cleanup(config.stash[_RECORDS].close)
    os.environ[sitecustomize.VARIABLE] = str(path)
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [STARTUP, os.environ.get("PYTHONPATH")]))
    if not hasattr(sys.modules.get("sitecustomize"), "watch_logging"):  # a worker has loaded it at its start
        sitecustomize.watch_logging()
        sitecustomize.watch_events(EventLog)
        if "coverage" in sys.modules:
            from tests.strict.startup import coverage_at_exit

            coverage_at_exit.install()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Imports create many objects that live until the end. Keep the garbage collector from scanning them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(50_000)  # for imports inside tests; garbage is also collected after each test
        gc.enable()


def pytest_unconfigure() -> None:
    """Triton reports its objects as leaks if the exit cannot collect them."""
    gc.unfreeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    """Collect garbage, because asyncio reports a failed task only when it is freed."""
    yield
    if isinstance(item, pytest.Function):
        item.funcargs.clear()  # a fixture's value may hold the task
    gc.collect()
    if nextitem is None or nextitem.path != item.path or len(gc.get_objects()) > _MAX_SCANNED_OBJECTS:
        gc.freeze()  # keeps these collections quick


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Check for warnings after the test, and again after the teardown of its fixtures."""
    report = yield
    if report.when != "setup" and (unexpected := _unexpected(item)):
        if report.failed:
            report.sections.append(("Unexpected warnings", unexpected))
        else:
            report.outcome = "failed"
            report.longrepr = f"{unexpected}\nFix the cause, or mark the test with `expects_warning(pattern)`."
    return report


def _unexpected(item: pytest.Item) -> str:
    """The new warnings that the test does not expect, each once."""
    patterns = [*_ALWAYS_ALLOWED, *(pattern for mark in item.iter_markers("expects_warning") for pattern in mark.args)]
    records = item.config.stash[_RECORDS]
    lines = records.readlines()
    if lines and not lines[-1].endswith(b"\n"):  # a process is still writing it
        records.seek(-len(lines.pop()), os.SEEK_CUR)
    whole = [line for line in lines if line.endswith(b'\\n"]\n')]  # a test of a full disk can cut a line short
    return "\n".join(
        f"Unexpected warning from {text}\n{origin}"
        for text, origin in dict(map(json.loads, whole)).items()
        if not any(re.search(pattern, text) for pattern in patterns)
    )
