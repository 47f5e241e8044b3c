"""Records how long the tests take, and chooses the slow tests that CI runs for each change.

durations.json has the seconds of the slow tests. This plugin marks a slow test `nightly` if it does not
fit into BUDGET_S. The saved fault stories and tests without a recorded duration are never marked. Nor are the tests of
promises.toml, except for their costly further cases. Cheap tests come first, and each further case of one test counts
as more costly.

`make durations` updates durations.json from the last run of the slow tests. docs/contributors/testing.md describes the tiers.
"""

import json
import re
import sys
import tomllib
from collections import Counter
from collections.abc import Collection, Mapping
from pathlib import Path

import pytest

from tests import ROOT

DURATIONS = ROOT / "tests" / "durations.json"
BUDGET_S = 4 * 12 * 60
"""The sum of the recorded durations that CI runs for each change: 12 minutes, with four processes on two cores."""
MAX_PROMISED_CASE_S = 60.0
"""A case of a promised test that takes longer must fit into the budget, unless it is the cheapest one."""
MIN_RECORDED_S = 2.0
"""Quicker tests are not recorded, so they always run. Together, they take about two more minutes."""
STORIES = "tests/faults/test_stories.py::"

Durations = Mapping[str, float]
"""Seconds by the id of a test, including its fixtures."""


class Recording:
    """A plugin that writes the durations of a run into a JSON file, and the ids of its skipped tests."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._seconds: dict[str, float] = {}
        self._skipped: list[str] = []

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.skipped:
            self._skipped.append(report.nodeid)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.skipped:
            self._skipped.append(report.nodeid)
        if "slow" in report.keywords and "very_slow" not in report.keywords:
            self._seconds[report.nodeid] = self._seconds.get(report.nodeid, 0.0) + report.duration

    def pytest_sessionfinish(self) -> None:
        seconds = {test: value for test, value in self._seconds.items() if test not in self._skipped}
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.write_text(json.dumps({"seconds": seconds, "skipped": self._skipped}, indent=0))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record", type=Path, help="write the durations of slow tests and the skipped tests to this file")
    parser.addoption("--skipped-in", type=Path, help="mark the tests `slow` that were skipped in this recorded run")


def pytest_configure(config: pytest.Config) -> None:
    if (path := config.getoption("record")) and not hasattr(config, "workerinput"):  # xdist's workers report to us
        config.pluginmanager.register(Recording(path))


@pytest.hookimpl(tryfirst=True)  # before `-m` selects the tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    path = config.getoption("skipped_in")
    skipped = set(json.loads(path.read_text())["skipped"]) if path else set()
    nightly = nightly_tests(json.loads(DURATIONS.read_text()), promised=promised_tests(), budget_s=BUDGET_S)
    for item in items:
        if item.nodeid in nightly and item.get_closest_marker("slow"):
            item.add_marker(pytest.mark.nightly)
        if not skipped.isdisjoint(node.nodeid for node in item.listchain()):
            item.add_marker(pytest.mark.slow)


def promised_tests() -> set[str]:
    """The names of the test functions in promises.toml."""
    tables = tomllib.loads((ROOT / "tests" / "promises.toml").read_text())
    del tables["no_promises"]
    return {f"test_{name}" for table in tables.values() for names in table.values() for name in names}


def nightly_tests(durations: Durations, *, promised: Collection[str], budget_s: float) -> set[str]:
    """The ids of the tests that do not fit into the budget."""
    num_cases = Counter[str]()
    costs = {}
    for test in sorted(durations, key=lambda test: (durations[test], test)):
        num_cases[_without_case(test)] += 1
        is_costly_case = num_cases[_without_case(test)] > 1 and durations[test] > MAX_PROMISED_CASE_S
        if not test.startswith(STORIES) and (_function(test) not in promised or is_costly_case):
            costs[test] = durations[test] * num_cases[_without_case(test)]
    used_s = sum(seconds for test, seconds in durations.items() if test not in costs)
    nightly = set()
    for test in sorted(costs, key=costs.__getitem__):
        used_s += durations[test]
        if used_s > budget_s:
            nightly.add(test)
    return nightly


def updated(stored: Durations, measured: Durations) -> dict[str, float]:
    """The stored durations with new ones, converted to the speed of the machine that the stored ones are from.

    Otherwise a run on a fast machine would put too many tests into the budget.
    """
    common = stored.keys() & measured.keys()
    factor = sum(stored[test] for test in common) / sum(measured[test] for test in common) if common else 1.0
    merged = {**stored, **{test: round(factor * seconds, 1) for test, seconds in measured.items()}}
    return {test: seconds for test, seconds in sorted(merged.items()) if seconds >= MIN_RECORDED_S}


def _without_case(test: str) -> str:
    return test.partition("[")[0]


def _function(test: str) -> str:
    return _without_case(test).rpartition("::")[2]


def _exists(test: str) -> bool:
    file = ROOT / test.partition("::")[0]
    return file.exists() and re.search(rf"def {_function(test)}\(", file.read_text()) is not None


def main() -> None:
    """Update durations.json from the recorded run that the command line names."""
    if not (recorded := Path(sys.argv[1])).exists():
        sys.exit(f"{recorded} does not exist; run `make test-slow` first")
    durations = updated(json.loads(DURATIONS.read_text()), json.loads(recorded.read_text())["seconds"])
    durations = {test: seconds for test, seconds in durations.items() if _exists(test)}
    DURATIONS.write_text(json.dumps(durations, indent=0) + "\n")
    nightly = nightly_tests(durations, promised=promised_tests(), budget_s=BUDGET_S)
    print(f"{len(durations)} tests have a recorded duration, and {len(nightly)} of them run only nightly")


if __name__ == "__main__":
    main()
