"""A command that fails in the background becomes a `SwarmError` in the script."""

import contextlib
import io
from functools import partial
from pathlib import Path

import pytest
from rich.console import Console

from llm_node import Host, Swarm, SwarmError, create_run
from llm_node.api.host import HostedRun
from llm_node.cli.running.terminal import print_for_host
from node.events import EventLog
from node.storage.home import Home
from tests.llm_node.api.scripts import net


def fail_with(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    command = ["sh", "-c", 'echo "$0" >&2; exit 3', text]
    for module in ("command", "runs"):
        monkeypatch.setattr(f"llm_node.api.{module}.command_line", lambda *_: command)


@pytest.mark.parametrize(
    ("text", "message"),
    [("noise\nllm-node: no room", "^no room$"), ("Traceback\nKeyError", "exit code 3\nTraceback\nKeyError$")],
)
def test_the_script_gets_the_error_of_the_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, message: str
) -> None:
    fail_with(monkeypatch, text)
    with pytest.raises(SwarmError, match=message):
        create_run(net(), tmp_path / "run.toml", name="run", home=tmp_path)
    with pytest.raises(SwarmError, match=message), Swarm("link", net(), home=tmp_path):
        pass


def test_a_host_says_which_run_it_serves_and_reports_a_failed_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fail_with(monkeypatch, "llm-node: the port is taken")
    monkeypatch.setattr(
        "llm_node.api.host.run_init", lambda *_: '{"lines": ["Continuing"], "manifest": "", "peer_home": ""}'
    )
    monkeypatch.setattr("llm_node.api.host._POLL_S", 0.001)
    run = HostedRun(Host(), net(), has_loss=False, home=tmp_path)
    with contextlib.closing(run), pytest.raises(SwarmError, match="the port is taken"):
        run.wait_until_published()
    assert capsys.readouterr().out == "Continuing\n"


def test_a_host_prints_whom_its_run_admits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    output = io.StringIO()
    events = EventLog()
    events.listen(partial(print_for_host, Console(file=output), Home(tmp_path), []))
    events.info("admission", "This run also admits bob")
    lines = f"published LINK OWN_LINK\n{output.getvalue()}"
    monkeypatch.setattr(
        "llm_node.api.command.command_line", lambda *_: ["sh", "-c", 'printf %s "$0"; exec sleep 60', lines]
    )
    monkeypatch.setattr("llm_node.api.host.run_init", lambda *_: '{"lines": [], "manifest": "", "peer_home": ""}')
    with contextlib.closing(HostedRun(Host(), net(), has_loss=False, home=tmp_path)) as run:
        run.wait_until_published()
    assert capsys.readouterr().out.endswith("LINK\nThis run also admits bob\n")


def test_a_host_refuses_a_home_that_is_a_file(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(SwarmError, match="choose another home"):
        HostedRun(Host(), net(), has_loss=False, home=tmp_path / "file")
