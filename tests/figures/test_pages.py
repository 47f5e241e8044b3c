"""Published figures are those that a benchmark has stored, and are marked when they are outdated."""

from pathlib import Path

import jinja2
import pytest

from tests.benchmarks.harness import arguments_for
from tests.benchmarks.results import FINGERPRINT, PUBLISHED, Results
from tests.figures.pages import differences, publish

LOSS = 3.9


def results_of(benchmark: str, *options: str) -> Results:
    parser = arguments_for("")
    parser.add_argument("--scale", type=float, default=1.0)
    return Results(benchmark, parser, parser.parse_args(options))


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A checkout whose figures are up to date."""
    monkeypatch.setattr("tests.benchmarks.results.ROOT", tmp_path)
    monkeypatch.setenv("OPENBLAS_NUM_THREADS", "1")  # so that `arguments_for` does not set it for other tests
    (tmp_path / PUBLISHED).mkdir(parents=True)
    (tmp_path / FINGERPRINT).write_text(str(LOSS))
    (templates := tmp_path / "docs" / "templates").mkdir()
    readme = "{{ library.ours.loss | fixed(2) }} {{ sync.ours.seconds }} {{ outdated }}\n"
    (templates / "README.md.jinja").write_text(readme)
    (templates / "benchmarks.md.jinja").write_text('{{ source("library") }}\n')
    results_of("library").store("ours", {"loss": 0.416})
    results_of("sync").store("ours", {"seconds": 1.1})
    publish(tmp_path, loss=LOSS)
    assert not differences(tmp_path, loss=LOSS)
    return tmp_path


def test_a_number_that_was_edited_by_hand_fails_the_check(root: Path) -> None:
    readme = root / "README.md"
    readme.write_text(readme.read_text().replace("0.42", "0.41"))
    (problem,) = differences(root, loss=LOSS)
    assert "README.md.jinja" in problem
    assert problem.endswith("-0.41 1.1 []\n+0.42 1.1 []")


def test_a_new_result_must_be_published_but_a_trial_is_not(root: Path) -> None:
    results_of("library", "--scale=0.1").store("ours", {"loss": 2.0})
    assert not differences(root, loss=LOSS)
    results_of("library").store("ours", {"loss": 0.3})
    assert differences(root, loss=LOSS)
    publish(root, loss=LOSS)
    assert (root / "README.md").read_text().startswith("0.30 ")


def test_a_missing_figure_is_an_error(root: Path) -> None:
    results_of("library").store("ours", {"renamed": 0.3})
    with pytest.raises(jinja2.UndefinedError, match="loss"):
        publish(root, loss=LOSS)


def test_results_that_depend_on_learning_are_outdated_until_they_are_measured_again(root: Path) -> None:
    assert not differences(root, loss=LOSS + 0.002), "another CPU rounds differently"
    (problem,) = differences(root, loss=3.8)
    assert problem.startswith("Learning has changed")
    publish(root, loss=3.8)
    assert not differences(root, loss=3.8)
    assert "['library']" in (root / "README.md").read_text()
    assert (root / "docs" / "benchmarks.md").read_text().startswith("**Outdated")

    results_of("library", "--resume").measure({"ours": lambda: {"loss": 0.3}})
    publish(root, loss=3.8)
    assert (root / "README.md").read_text().startswith("0.30 1.1 []")
    assert (root / "docs" / "benchmarks.md").read_text().startswith("`python -m tests.benchmarks.library`")


@pytest.mark.usefixtures("root")
def test_only_a_resumed_benchmark_skips_stored_rows() -> None:
    assert results_of("library").missing(["ours", "rival"]) == ["ours", "rival"]
    assert results_of("library", "--resume").missing(["ours", "rival"]) == ["rival"]


@pytest.mark.slow
def test_a_plot_is_drawn_again_when_its_results_change(root: Path) -> None:
    clock = results_of("clock")
    for task in ("scratch", "adapters"):
        for row in ("shorter", "one", "two"):
            clock.store(f"{task}_{row}", {"seconds": 60.0, "loss": 2.0})
    publish(root, loss=LOSS)
    assert not differences(root, loss=LOSS)
    clock.store("scratch_two", {"seconds": 30.0, "loss": 2.0})
    assert differences(root, loss=LOSS) == ["The plot of `clock` shows other results; run `make figures`"]
