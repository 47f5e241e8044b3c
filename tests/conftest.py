"""Settings for all tests, and a list of the skipped tests with the reasons."""

import contextlib
import multiprocessing.util
import os
from collections import Counter
from collections.abc import Generator, Iterator
from typing import Any
from unittest import mock

import pytest
from hypothesis import HealthCheck, settings

from tests.strict.startup import sitecustomize

pytest_plugins = ["tests.repeatable", "tests.run_fixtures", "tests.strict.plugin", "tests.tiers"]
collect_ignore = ["cuda"]  # `make test-cuda` names this folder, and runs it with another build of torch

# Computing the small matrices of tests takes longer with several threads. This must be set before torch is imported.
# Processes that tests start inherit it.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# Results must not depend on the machine's GPU. A test asks for an emulated GPU (tests/gpu), or has the marker `gpu`.
if not os.environ.get(sitecustomize.REAL_GPU):
    os.environ.update(CUDA_VISIBLE_DEVICES="", HIP_VISIBLE_DEVICES="", TEST_GPU="")
    sitecustomize.after_import("torch", sitecustomize.hide_gpus)

# Use the same examples in each run, and have no time limit per example, which tests would exceed on a busy machine.
settings.register_profile("llm-node", derandomize=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("llm-node")


def pytest_configure(config: pytest.Config) -> None:
    """On Python 3.15, hypothesis warns of its own random generator."""
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")


def pytest_sessionstart() -> None:
    """Choose the folder for the socket of Python's fork server, which only tests use. TMPDIR may be too long for it."""
    with mock.patch("tempfile.tempdir", "/tmp"), contextlib.suppress(OSError):
        multiprocessing.util.get_temp_dir()


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("gpu") and not os.environ.get(sitecustomize.REAL_GPU):
        pytest.skip("only `make test-gpu` lets tests see a real GPU")


@pytest.fixture
def six_threads() -> Iterator[None]:
    """Lets torch use six threads instead of one."""
    import torch

    torch.set_num_threads(6)
    yield
    torch.set_num_threads(1)


@pytest.fixture
def download_waits_s(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The pauses between the attempts of downloads. They take no time, and begin at Unix time 0."""
    waits_s: list[float] = []
    for module in ("model.data.reading.retries", "urllib3.util.retry"):
        monkeypatch.setattr(f"{module}.time", mock.Mock(sleep=waits_s.append, time=lambda: 0.0))
    return waits_s


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, object, object]:
    """Apply the marker `slow_after` to the cases of one test."""
    cases = yield
    if isinstance(cases, list):
        for index, case in enumerate(cases):
            if (marker := case.get_closest_marker("slow_after")) and index >= marker.args[0]:
                case.add_marker(pytest.mark.slow)
    return cases


@pytest.hookimpl(trylast=True)  # after `-m` has selected the tests
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Spread the files that use real processes evenly over the first two thirds of the other files.

    Their tests often wait, so cores would be idle if all workers ran them together. They also take longest, so none is last.
    """
    real = dict.fromkeys(item.path for item in items if item.get_closest_marker("net"))
    others = dict.fromkeys(item.path for item in items if item.path not in real)
    places = {path: 2 / 3 * index / len(real) for index, path in enumerate(real)}
    places |= {path: index / len(others) for index, path in enumerate(others)}
    items.sort(key=lambda item: (places[item.path], item.path not in real))


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Print why tests were skipped. The reasons say how to make them run."""
    reasons = Counter(report.longrepr[2] for report in terminalreporter.stats.get("skipped", []))
    for reason, count in reasons.most_common():
        terminalreporter.write_line(f"{count} skipped: {reason.removeprefix('Skipped: ')}")
