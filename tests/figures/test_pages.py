"""Published figures are those that a benchmark has stored, with their commit and date."""

import json
import math
import shutil
import subprocess
from pathlib import Path

import jinja2
import pytest

from tests import ROOT
from tests.benchmarks.harness import arguments_for
from tests.benchmarks.results import PUBLISHED, Results, write_rows
from tests.figures.pages import CURVES, LOSS_TOLERANCE, PAGES, LossCurve, differences, publish, stored_curves


def swarm_curve(*, loss: float = 3.0, lr_sum: float = 1.0) -> dict[str, LossCurve]:
    return {"local-momentum": {"losses": [4.0, loss, 2.0], "lr_sum": lr_sum}}


def results_of(benchmark: str, *options: str) -> Results:
    parser = arguments_for("")
    parser.add_argument("--scale", type=float, default=1.0)
    return Results(benchmark, parser, parser.parse_args(options))


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A checkout whose figures are up to date."""
    monkeypatch.setattr("tests.benchmarks.results.ROOT", tmp_path)
    monkeypatch.setenv("OPENBLAS_NUM_THREADS", "1")  # so that `arguments_for` does not set it for other tests
    monkeypatch.setattr("tests.figures.pages.README_ROWS", {"library": ["ours"], "sync": []})
    (tmp_path / PUBLISHED).mkdir(parents=True)
    (tmp_path / CURVES).write_text(json.dumps(swarm_curve()))
    for folder in ("guides", "reference", "images"):
        (tmp_path / "docs" / folder).mkdir()
    (templates := tmp_path / "docs" / "templates").mkdir()
    readme = "{{ library.ours.loss | fixed(2) }} {{ sync.ours.seconds }}\n"
    (templates / "README.md.jinja").write_text(readme)
    (templates / "benchmarks.md.jinja").write_text('{{ source("library") }}\n')
    for page in PAGES:
        (templates / f"{Path(page).name}.jinja").touch()
    results_of("library").store("ours", {"loss": 0.416})
    results_of("sync").store("ours", {"seconds": 1.1})
    publish(tmp_path, curves=swarm_curve())
    assert not differences(tmp_path, curves=swarm_curve())
    return tmp_path


def test_a_number_that_was_edited_by_hand_fails_the_check(root: Path) -> None:
    readme = root / "README.md"
    readme.write_text(readme.read_text().replace("0.42", "0.41"))
    (problem,) = differences(root, curves=swarm_curve())
    assert "README.md.jinja" in problem
    assert problem.endswith("-0.41 1.1\n+0.42 1.1")


def test_a_new_result_must_be_published_but_a_trial_is_not(root: Path) -> None:
    results_of("library", "--scale=0.1").store("ours", {"loss": 2.0})
    assert not differences(root, curves=swarm_curve())
    results_of("library").store("ours", {"loss": 0.3})
    assert differences(root, curves=swarm_curve())
    publish(root, curves=swarm_curve())
    assert (root / "README.md").read_text().startswith("0.30 ")


def test_a_changed_help_text_fails_the_check(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (root / "docs" / "templates" / "commands.md.jinja").write_text("{{ reference.commands() }}")
    publish(root, curves=swarm_curve())
    monkeypatch.setattr("llm_node.cli.commands.limits.resume.__doc__", "Train again.")
    (problem,) = differences(root, curves=swarm_curve())
    assert "+Train again." in problem


def test_a_missing_figure_is_an_error(root: Path) -> None:
    results_of("library").store("ours", {"renamed": 0.3})
    with pytest.raises(jinja2.UndefinedError, match="loss"):
        publish(root, curves=swarm_curve())


def test_the_readme_cannot_quote_a_row_that_a_release_does_not_repeat(root: Path) -> None:
    results_of("library").store("rival", {"loss": 0.5})
    (root / "docs" / "templates" / "README.md.jinja").write_text("{{ library.rival.loss }}")
    with pytest.raises(jinja2.UndefinedError, match="rival"):
        publish(root, curves=swarm_curve())


@pytest.mark.parametrize("changed", [swarm_curve(loss=3.1), swarm_curve(lr_sum=1.03)], ids=["loss", "rates"])
def test_a_changed_curve_fails_the_check_until_it_is_stored(root: Path, changed: dict[str, LossCurve]) -> None:
    (problem,) = differences(root, curves=changed)
    assert problem.startswith("Learning has changed")
    publish(root, curves=changed)
    assert not differences(root, curves=changed)


def test_only_a_change_within_the_tolerance_is_ignored(root: Path) -> None:
    publish(root, curves=swarm_curve(loss=3.0 + 0.9 * LOSS_TOLERANCE))
    assert stored_curves(root) == swarm_curve()
    assert not differences(root, curves=swarm_curve(loss=3.0 + 0.9 * LOSS_TOLERANCE))
    assert differences(root, curves=swarm_curve(loss=3.0 + 1.1 * LOSS_TOLERANCE))
    assert differences(root, curves=swarm_curve(loss=math.nan))


def test_the_page_names_the_dates_of_its_rows_and_links_to_their_commits(root: Path) -> None:
    stored = root / PUBLISHED / "library.json"
    source = json.loads(stored.read_text())["ours"]["source"]
    assert source.keys() == {"command", "commit", "machine", "date"}
    stored.write_text(stored.read_text().replace(source["date"], "2020-01-02"))
    template = root / "docs" / "templates" / "benchmarks.md.jinja"
    template.write_text('{{ first_date }} {{ last_date > first_date }} {{ source("library") }}\n')
    publish(root, curves=swarm_curve())
    page = (root / "docs/reference/benchmarks.md").read_text()
    assert page.startswith("2020-01-02 True [`library`](../results/library.json)\n")


@pytest.mark.skipif(not shutil.which("git"), reason="needs git")
def test_a_resumed_benchmark_skips_only_the_rows_of_this_code(root: Path) -> None:
    def commit(name: str) -> None:
        (root / name).touch()
        git = "git", "-c", "user.name=Tester", "-c", "user.email=tester@example.org", "-c", "commit.gpgsign=false"
        for arguments in (["init"], ["add", "."], ["commit", "--message", name]):
            subprocess.run([*git, *arguments], cwd=root, check=True, capture_output=True)

    commit("first.py")
    results_of("library").store("ours", {"loss": 0.416})
    commit("notes.md")
    assert results_of("library").missing(["ours", "rival"]) == ["ours", "rival"]
    assert results_of("library", "--resume").missing(["ours", "rival"]) == ["rival"]
    commit("second.py")
    assert results_of("library", "--resume").missing(["ours", "rival"]) == ["ours", "rival"]


@pytest.mark.slow
def test_a_plot_is_drawn_again_when_its_results_change(root: Path) -> None:
    methods = json.loads((ROOT / PUBLISHED / "methods.json").read_text())
    write_rows(root / PUBLISHED / "methods.json", methods)
    publish(root, curves=swarm_curve())
    assert not differences(root, curves=swarm_curve())
    methods["noloco"]["mb_per_peer"] += 10
    write_rows(root / PUBLISHED / "methods.json", methods)
    assert differences(root, curves=swarm_curve()) == ["The plot of `methods` shows other results; run `make figures`"]
