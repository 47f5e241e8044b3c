"""Each promise of the threat model has a test. promises.toml says which."""

import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator

import pytest

from averaging.config import DEFAULT_CONFIG
from model.data.tokenizer_limits import MAX_ADDED_BYTES, MAX_GROWTH
from node.swarm.node_clock import MAX_REFINEMENT_S
from protocol.deadlines import MAX_CLOCK_DIFFERENCE_S
from protocol.discovery import checkup
from protocol.run.membership import MIN_AUDITED_SEQUENCES
from tests import ROOT
from tests.tiers import STORIES, promised_tests

MAP = tomllib.loads((ROOT / "tests" / "promises.toml").read_text())
PAGE = (ROOT / "docs/reference/threat-model.md").read_text()


def statements(markdown: str) -> Iterator[str]:
    """The sentences and table rows of all sections with promises, without markup. A bold title is a part of its sentence."""
    for section in markdown.split("\n## ")[1:]:
        title, _, text = section.partition("\n")
        if title == "What is not prevented":
            continue
        text = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", text)
        text = re.sub(r"\|.*\n\|---.*|### .*", "", text)  # the head of a table, or a heading
        for part in re.split(r"\n\n|\n- |\n\| |(?<=\.)\s", text):
            if words := re.sub(r"^\s*[-|] |[*`]", "", part).split():
                yield " ".join(words)


def test_each_statement_of_the_page_is_in_the_map_exactly_once() -> None:
    found = [*statements(PAGE)]
    starts = (*MAP["promises"], *MAP["no_promises"])
    problems = [f"not in promises.toml: {text}" for text in found if not text.startswith(starts)]
    for start in starts:
        if (count := sum(text.startswith(start) for text in found)) != 1:
            problems.append(f"{count} statements begin with: {start}")
    assert not problems, "\n".join(problems)


def test_each_promise_names_tests_that_exist() -> None:
    sources = (path.read_text() for path in (ROOT / "tests").rglob("test_*.py"))
    existing = {name for source in sources for name in re.findall(r"def test_(\w+)\(", source)}
    for promise, names in (MAP["promises"] | MAP["faults"] | MAP["jobs"]).items():
        assert names, promise
        assert not set(names) - existing, promise


@pytest.mark.slow
def test_each_promise_and_each_saved_story_runs_for_each_change() -> None:
    promised = promised_tests()
    files = [ROOT / STORIES.removesuffix("::")]  # collecting all files takes much longer
    for path in (ROOT / "tests").rglob("test_*.py"):
        files += [path] * (not promised.isdisjoint(re.findall(r"def (test_\w+)\(", path.read_text())))
    command = (
        sys.executable,
        "-m",
        "pytest",
        "--collect-only",
        "-m",
        "not (nightly or very_slow or gpu)",
        *map(str, files),
    )
    selected = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert not promised - set(re.findall(r"::(test_\w+)", selected))
    assert not [path for path in ROOT.glob("tests/faults/stories/found/*.json") if f"[{path.stem}]" not in selected]


def test_the_numbers_on_the_page_are_those_of_the_code() -> None:
    """The tests of these limits import the constants, so they would pass with any value."""
    page = " ".join(PAGE.split())
    reputation = DEFAULT_CONFIG.defence.reputation
    phrases = [
        f"yes; {checkup.MAX_CHECKUPS} speed tests in {checkup.WINDOW_S / 60:g} minutes",
        f"at most {checkup.MAX_TEST_BYTES >> 20} MiB each way",
        f"of {DEFAULT_CONFIG.defence.audit.num_sequences} claimed sequences",
        f"for {reputation.first_pass_factor:g} periods at first, and for up to {reputation.max_pass_factor:g} later",
        f"does not count for {reputation.harmful_factor:g} periods",
        f"evidence, up to {2**reputation.max_doublings} times",
        f"fewer than {MIN_AUDITED_SEQUENCES} sequences",
        f"by at most {MAX_REFINEMENT_S:g} seconds",
        f"within {MAX_CLOCK_DIFFERENCE_S:g} seconds of its system clock",
        f"more than {MAX_GROWTH} times as long, or if its added tokens exceed {MAX_ADDED_BYTES >> 20} MiB",
    ]
    assert not [phrase for phrase in phrases if phrase not in page]


def test_only_the_ranks_of_one_owner_use_pickle() -> None:
    loads = re.compile(
        r"(?:import|from) (?:\w*pickle|dill|marshal|shelve)\b|torch\.load\(|allow_pickle|dist\.\w+_object"
    )
    packages = "kernels", "protocol", "averaging", "model", "bootstrap", "node", "llm_node"
    found = [path for name in packages for path in (ROOT / name).rglob("*.py") if loads.search(path.read_text())]
    assert [path for path in found if path.parent != ROOT / "node/learners/cluster"] == [ROOT / "llm_node/api/swarm.py"]
