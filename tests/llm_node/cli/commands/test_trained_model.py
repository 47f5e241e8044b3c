"""`llm-node generate`."""

from pathlib import Path

import pytest

from node.learners.full_model_learner import FullModelLearner
from node.runtime.home import Home
from tests.llm_node.cli.runner import done
from tests.node.homes import left_home
from tests.node.runs import Run


@pytest.fixture
def trained(home: Path, run: Run, learner: FullModelLearner) -> Home:
    return left_home(home, run, learner)


def test_generate_continues_the_prompt_and_repeats_it_with_the_same_seed(trained: Home) -> None:
    first = done("generate", "def main(", f"--home={trained.root}", "--max-tokens=10", "--seed=3")
    assert first.startswith("def main(")
    assert first.endswith("\n")
    assert done("generate", "def main(", f"--home={trained.root}", "--max-tokens=10", "--seed=3") == first
    assert done("generate", "J\udcfcrgen", f"--home={trained.root}", "--max-tokens=1").startswith("J?rgen")
