"""The output of `llm-node bootstrap`, and the end of `llm-node join`."""

import os
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from llm_node.cli.options import IS_RESTART
from llm_node.cli.running.terminal import BootstrapView, run_join
from node.events import EventLog
from node.peer.options import PeerOptions
from protocol.identity import RunId
from protocol.run.invitation_link import InvitationLink
from tests.llm_node.cli.consoles import plain, terminal, written
from tests.node.peer.samples import summary
from tests.protocol.samples import RUN, identity, ticket


@pytest.mark.expects_warning("disk_error")
def test_the_bootstrap_node_prints_the_command_for_joining_the_swarm_and_warnings() -> None:
    console = plain()
    events = EventLog()
    events.listen(view := BootstrapView(console))
    address = f"/ip4/192.0.2.1/tcp/4001/p2p/{identity(5).peer_id}"
    link = InvitationLink(run=RunId(RUN), addresses=[address], ticket=ticket()).encode()
    with view:
        events.info("web_page", "Status page: http://127.0.0.1:8080/")
        events.detail(
            "serving",
            run=RUN,
            name="tiny",
            addresses=[address],
            link=link,
            is_open=False,
            allows_public=True,
            join_template="llm-node join --peer {link}",
        )
        events.detail("progress", "2 of 3 peers training · round 7")
        events.detail("swarm", "2 of 3 peers training · round 8")
        events.warn("alone", "No other node has answered")
        events.note_disk(Path("/x"), "full")
    lines = written(console).splitlines()
    assert lines[0] == "Status page: http://127.0.0.1:8080/"
    assert f"  llm-node join --peer {link}" in lines, "the command must not be wrapped, so that it can be copied"
    assert f"  {address}" in lines
    assert lines[-2].endswith("2 of 3 peers training · round 7")
    assert "warning: Cannot write /x" in lines[-1]


def test_in_a_terminal_the_bootstrap_node_redraws_the_state_of_the_swarm_in_one_line() -> None:
    console = terminal()
    events = EventLog()
    events.listen(view := BootstrapView(console))
    with view:
        for round in range(5):
            events.detail("swarm", f"round {round}")
    assert written(console).count("\n") == 1
    assert "round 4" in written(console)


def test_an_open_run_does_not_claim_to_be_private() -> None:
    console = plain()
    events = EventLog()
    events.listen(BootstrapView(console))
    events.detail("serving", run=RUN, name="tiny", addresses=[], link="link", is_open=True, join_template="{link}")
    assert "Anyone can join" in written(console)
    assert "Only members" not in written(console)


def test_a_peer_whose_run_is_replaced_prints_its_summary_and_repeats_its_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    ended = summary(is_replaced=True, privacy="Epsilon is 3.", time_s={})
    monkeypatch.setattr("llm_node.cli.running.terminal.run_peer", Mock(return_value=ended))
    monkeypatch.setattr(os, "execv", execv := Mock())
    monkeypatch.setattr(sys, "orig_argv", ["python", "-m", "llm_node", "join", "--follow"])
    monkeypatch.setenv(IS_RESTART, "")
    run_join(Mock(), Mock(), PeerOptions(), link=None, as_json=False)
    assert "Epsilon is 3." in capsys.readouterr().out
    execv.assert_called_once_with(sys.executable, [sys.executable, "-m", "llm_node", "join", "--follow"])
    assert os.environ[IS_RESTART]
