"""CI runs the slow tests that fit into its budget, all promises, and what the stranger has skipped."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests import ROOT
from tests.tiers import BUDGET_S, DURATIONS, STORIES, nightly_tests, promised_tests, updated


def test_the_most_costly_tests_are_left_for_the_night() -> None:
    durations = {"f.py::test_a": 9.0, "f.py::test_b": 3.0, "f.py::test_c": 5.0}
    assert nightly_tests(durations, promised=(), budget_s=17.0) == set()
    assert nightly_tests(durations, promised=(), budget_s=16.0) == {"f.py::test_a"}


def test_another_test_comes_before_another_case() -> None:
    durations = {"f.py::test_a[x::1]": 3.0, "f.py::test_a[x::2]": 4.0, "f.py::test_b": 5.0}
    assert nightly_tests(durations, promised=(), budget_s=8.0) == {"f.py::test_a[x::2]"}


def test_promises_and_stories_stay_whatever_they_cost_and_use_the_budget_first() -> None:
    durations = {"f.py::TestKind::test_promise[1]": 50.0, f"{STORIES}test_story": 50.0, "f.py::test_cheap": 2.0}
    for budget_s in (1.0, 101.0):
        assert nightly_tests(durations, promised={"test_promise"}, budget_s=budget_s) == {"f.py::test_cheap"}


def test_a_promise_keeps_its_cheapest_case_and_all_quick_ones() -> None:
    slow = {"f.py::test_a[1]": 100.0, "f.py::test_a[2]": 200.0}
    quick = {"f.py::test_b[1]": 10.0, "f.py::test_b[2]": 20.0}
    assert nightly_tests(slow | quick, promised={"test_a", "test_b"}, budget_s=1.0) == {"f.py::test_a[2]"}


def test_the_promises_and_stories_leave_room_for_other_tests() -> None:
    durations = json.loads(DURATIONS.read_text())
    optional = nightly_tests(durations, promised=promised_tests(), budget_s=0.0)
    assert any(test.startswith(STORIES) for test in durations)
    assert sum(durations[test] for test in durations.keys() - optional) < 0.8 * BUDGET_S, "make them cheaper"


def test_durations_from_a_faster_machine_are_converted() -> None:
    stored = {"same": 10.0, "not_run": 7.0}
    assert updated(stored, {"same": 5.0, "new": 4.0, "quick": 0.5}) == stored | {"new": 8.0}


SKIPPING_FILES = {
    "test_some.py": """
import os, pytest
def test_always(): pass
@pytest.mark.skipif("HAS_ALL" not in os.environ, reason="")
def test_skipped(): pass
@pytest.mark.slow
def test_slow(): pass
""",
    "test_whole.py": """
import os, pytest
if "HAS_ALL" not in os.environ:
    pytest.skip(allow_module_level=True)
def test_in_skipped_file(): pass
""",
}


@pytest.mark.slow
def test_the_slow_run_repeats_the_tests_that_the_stranger_has_skipped(tmp_path: Path) -> None:
    def run_tests(*options: str, **variables: str) -> set[str]:
        command = sys.executable, "-m", "pytest", "-p", "tests.tiers", "-n", "2", "--record=run.json", *options
        subprocess.run(command, cwd=tmp_path, env={"PYTHONPATH": str(ROOT)} | variables, check=True)
        return {test.partition("::")[2] for test in json.loads((tmp_path / "run.json").read_text())["seconds"]}

    for name, text in SKIPPING_FILES.items():
        (tmp_path / name).write_text(text)
    run_tests("-m", "not slow")
    repeated = run_tests("-m", "slow", "--skipped-in=run.json", HAS_ALL="1")
    assert repeated == {"test_slow", "test_skipped", "test_in_skipped_file"}
