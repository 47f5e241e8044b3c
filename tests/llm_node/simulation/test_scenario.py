"""Scenario files and tables of links: the examples are valid, and mistakes are reported in one line."""

from pathlib import Path

import pytest

from llm_node.simulation.scenario import load_scenario, read_matrix
from protocol.errors import UserError

EXAMPLES = sorted((Path(__file__).parents[3] / "docs" / "scenarios").glob("*.toml"))
SMALL = "[swarm]\npeers = 4\nrounds = 2\n"
HEADER = "from,to,latency_ms,mbit_per_s\n"


def write(folder: Path, text: str) -> Path:
    path = folder / "file"
    path.write_text(text, encoding="utf-8")
    return path


@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.stem)
def test_the_examples_in_the_documentation_are_valid(path: Path) -> None:
    scenario = load_scenario(path)
    assert scenario.name == path.stem
    if scenario.links.matrix:
        assert read_matrix(path.parent / scenario.links.matrix)


def test_the_simulation_has_at_most_the_rounds_of_the_run(tmp_path: Path) -> None:
    assert load_scenario(write(tmp_path, SMALL + "[sync]\ntotal_rounds = 1\n")).num_rounds == 1
    assert load_scenario(write(tmp_path, SMALL + "[sync]\ntotal_rounds = 9\n")).num_rounds == 2


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("rounds =", "not valid TOML"),
        ("deep = " + "[" * 5000 + "]" * 5000, "nested too deeply"),
        ("[swarm]\npeers = 4\n", "swarm.rounds: missing; add it"),
        (SMALL + "colour = 1\n", "swarm.colour: unknown key"),
        (SMALL + '"a\\nb" = 1\n', "unknown key"),
        (SMALL + "[sync]\ninner_steps = 10\n", "sync.inner_steps: unknown key"),
        ("[swarm]\npeers = 4.5\nrounds = 2\n", "swarm.peers"),
        ("[swarm]\npeers = 99999999\nrounds = 2\n", "less than or equal to 16384; correct it"),
        ("[swarm]\npeers = 4096\nrounds = 2\nparameters = 1000000\n", "than fits in memory; lower one of them"),
        (SMALL + "[training]\nstep_s = 0.001\n[sync]\nround_s = 86400.0\n", "raise training.step_s"),
        (SMALL + "[links]\nlatency_s = inf\n", "links.latency_s"),
        (SMALL + "[model]\npreset = '1b'\n", "set pipeline.stages above 1"),
        (SMALL + "[pipeline]\nstages = 4\n[model]\npreset = 'tiny'\n", "no model preset 'tiny'; choose one of 1m"),
        (SMALL + "[pipeline]\nstages = 4\n[model]\npreset = '50m'\nsequence_tokens = 4096\n", "lower it"),
        (SMALL + "[pipeline]\nstages = 5\n", "needs at least as many peers and layers; there are 4 peers"),
        (
            SMALL + "[[links.classes]]\nshare = 0.5\nup_bytes_per_s = 1.0\ndown_bytes_per_s = 1.0\n",
            "add up to 0.5 instead of 1",
        ),
    ],
)
def test_invalid_scenarios_are_refused_in_one_line(tmp_path: Path, text: str, reason: str) -> None:
    with pytest.raises(UserError) as caught:
        load_scenario(write(tmp_path, text))
    assert reason in str(caught.value)
    assert "\n" not in str(caught.value)


def test_a_missing_file_is_reported_with_a_remedy(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="give the path of a scenario file"):
        load_scenario(tmp_path / "nothing.toml")
    with pytest.raises(UserError, match=r"check links\.matrix"):
        read_matrix(tmp_path / "nothing.csv")


def test_a_byte_order_mark_is_ignored(tmp_path: Path) -> None:
    """Editors and spreadsheet programs on Windows write it at the beginning of files."""
    assert load_scenario(write(tmp_path, "\ufeff" + SMALL)).swarm.peers == 4
    assert read_matrix(write(tmp_path, "\ufeff" + HEADER + "a,b,10,8\n"))


def test_missing_links_are_derived_from_the_links_that_are_given(tmp_path: Path) -> None:
    sites = read_matrix(write(tmp_path, HEADER + "a,b,10,8\nb,c,20,16\na,c,30,4\nc,a,35,2\nb,b,1,80\n"))
    assert sites["b", "a"] == sites["a", "b"] == (0.01, 1e6)
    assert (sites["a", "c"], sites["c", "a"]) == ((0.03, 0.5e6), (0.035, 0.25e6))
    assert sites["b", "b"] == (0.001, 1e7)
    assert sites["a", "a"] == (0.01, 1e6), "a link within a site must be like the best link of the site"
    assert len(sites) == 9


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "first line must be"),
        ("a,b,10,8\n", "first line must be"),
        (HEADER, "contains no network links"),
        (HEADER + "a,b,10\n", "line 2"),
        (HEADER + "a,b,10,8\na,a,x,8\n", "line 3"),
        (HEADER + "a,b,nan,8\n", "line 2"),
        (HEADER + "a,b,1e300,8\n", "line 2"),
        (HEADER + "a,b,1,0\n", "line 2"),
        (HEADER + "a,b,1,8\nc,c,1,8\n", "between 'a' and 'c' is missing"),
    ],
)
def test_invalid_tables_are_refused_in_one_line(tmp_path: Path, text: str, reason: str) -> None:
    with pytest.raises(UserError, match=reason) as caught:
        read_matrix(write(tmp_path, text))
    assert "\n" not in str(caught.value)
