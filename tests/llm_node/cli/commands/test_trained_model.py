"""`llm-node generate`, and `llm-node chat` in a terminal."""

import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from llm_node.cli.commands.trained_model import chat
from node.learners.full_model_learner import FullModelLearner
from node.storage.home import Home
from protocol.errors import UserError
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


def test_a_chat_in_a_terminal_survives_errors_and_prints_no_control_characters(
    trained: Home, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    ask = Mock(side_effect=[KeyboardInterrupt, UserError("too long"), [("", "a\x1b[2J"), ("", "\tb")]])
    monkeypatch.setattr("llm_node.results.chat.Chat", Mock(return_value=Mock(ask=ask)))
    monkeypatch.setattr("builtins.input", Mock(side_effect=["one", " ", "two", "three", EOFError]))
    monkeypatch.setattr(sys, "stdin", Mock(isatty=lambda: True))
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    chat(home=trained.root)
    assert [call.args[0] for call in ask.call_args_list] == ["one", "two", "three"]
    assert capsys.readouterr().out.endswith("Not sent: too long\na·[2J\tb\n\n")
