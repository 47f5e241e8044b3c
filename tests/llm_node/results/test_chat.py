"""`llm-node chat`."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

import pytest
from typer.testing import CliRunner

from llm_node.cli.app import app
from llm_node.results.chat import Chat
from llm_node.results.trained_model import Sampling, load_trained
from model.data.chat_template import ChatTemplate
from node.learners.full_model_learner import FullModelLearner
from node.storage.home import Home
from protocol.errors import UserError
from protocol.helpers.child_process import Child
from tests.llm_node.cli.runner import done, refused
from tests.llm_node.results.exports import answer_of, with_template
from tests.node.homes import left_home
from tests.node.runs import Run

pytestmark = pytest.mark.slow


def test_piped_lines_get_one_answer_that_stops_at_the_end_of_the_turn(chat_home: Home) -> None:
    result = CliRunner().invoke(app, ["chat", f"--home={chat_home.root}", "--temperature=0"], input="Zebra\nc\n")
    assert result.stdout == "Fine.\n"


@pytest.mark.parametrize("prompt", ["### User:\n", "### User:\nZebra c\n\n### Assistant:\n"])
def test_the_model_recites_neither_the_user_nor_an_answer_with_weight_0(chat_home: Home, prompt: str) -> None:
    written = done("generate", prompt, f"--home={chat_home.root}", "--temperature=0").removeprefix(prompt)
    assert "Zebra" not in written
    assert "Wrong" not in written


def test_the_prompt_has_the_earlier_turns_that_fit_and_always_the_system_prompt(
    chat_home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    trained = load_trained(chat_home, None)
    prompts = []

    def generate(model: object, tokens: Sequence[int], **sampling: object) -> Iterator[int]:
        prompts.append(trained.tokenizer.decode(tokens, with_special=True))
        return iter([*trained.tokenizer.encode("Fine."), trained.tokenizer.eot_id, 77])

    monkeypatch.setattr("llm_node.results.trained_model.generate", generate)
    with closing(Chat(trained, Sampling(max_tokens=8), system="S")) as chat:
        assert {answer_of(chat, question) for question in "abcdefg"} == {"Fine."}
    first = "### System:\nS\n\n### User:\na\n\n### Assistant:\n"
    assert prompts[:2] == [first, f"{first}Fine.<|endoftext|>\n\n### User:\nb\n\n### Assistant:\n"]
    assert prompts[-1].startswith("### System:\nS\n\n### User:\n")
    assert "\na\n" not in prompts[-1]
    assert "\nf\n" in prompts[-1]


def test_after_ctrl_c_the_template_does_not_return_the_previous_prompt(monkeypatch: pytest.MonkeyPatch) -> None:
    send = Child.send

    def interrupted(child: Child, *values: object) -> None:
        send(child, *values)
        if '"first"' in json.dumps(values):
            raise KeyboardInterrupt

    monkeypatch.setattr(Child, "send", interrupted)
    with closing(ChatTemplate("{{ messages[0].content }}")) as template:
        with pytest.raises(KeyboardInterrupt):
            template.prompt([{"role": "user", "content": "first"}])
        assert template.prompt([{"role": "user", "content": "second"}]) == "second"


def test_a_message_longer_than_the_context_is_refused(chat_home: Home) -> None:
    assert "the model reads only 64; shorten it" in refused("chat", "x" * 100, f"--home={chat_home.root}")


def test_a_model_of_plain_text_cannot_chat(tmp_path: Path, run: Run, learner: FullModelLearner) -> None:
    home = left_home(tmp_path / "home", run, learner)
    assert "use `llm-node generate`" in refused("chat", "Hi", f"--home={home.root}")


@pytest.mark.net
def test_characters_that_the_terminal_lacks_are_replaced(chat_home: Home) -> None:
    command = sys.executable, "-m", "llm_node", "generate", "é", "--max-tokens=1", f"--home={chat_home.root}"
    ended = subprocess.run(command, env=os.environ | {"PYTHONIOENCODING": "ascii"}, capture_output=True)
    assert (ended.returncode, ended.stdout[:1], ended.stderr) == (0, b"?", b"")


@pytest.mark.net
def test_closed_input_and_output_cause_no_traceback(chat_home: Home) -> None:
    command = "sh", "-c", '"$@" <&- >&-', "sh", sys.executable, "-m", "llm_node", "chat", f"--home={chat_home.root}"
    ended = subprocess.run(command, capture_output=True)
    assert (ended.returncode, ended.stderr) == (0, b"")


def test_a_template_that_refuses_a_system_prompt_is_reported(chat_home: Home) -> None:
    template = "{{ raise_exception('no') if messages[0].role == 'system' else messages[0].content }}"
    trained = with_template(load_trained(chat_home, None), template)
    with (
        closing(Chat(trained, Sampling(max_tokens=8), system="S")) as chat,
        pytest.raises(UserError, match="leave out --system"),
    ):
        answer_of(chat, "Hi")
