"""What `llm-node doctor` says about this machine's connection."""

import contextlib
import math
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from bootstrap.creation.new_run import planned_run
from bootstrap.reach import unreachable_text
from llm_node.doctor import connection
from llm_node.doctor.connection import reported_reach
from node.events import EventLog
from protocol.discovery.checkup import CheckupReply
from protocol.errors import PeerUnreachableError
from protocol.run.private_streams import NotInvitedError
from protocol.simulated.virtual_time import run_virtual


def test_the_latest_report_of_the_bootstrap_node_is_repeated(tmp_path: Path) -> None:
    assert "does not say" in reported_reach(tmp_path).text
    events = EventLog()
    events.write_to(tmp_path / "events.jsonl")
    events.info("reach", "Friends can reach this machine.")
    events.info("other", "reach")
    assert (reported_reach(tmp_path).level, reported_reach(tmp_path).text) == ("ok", "Friends can reach this machine.")

    events.warn("reach", unreachable_text("random_ports", port="4001", uses_public_relays=True, organiser="ID"))
    (tmp_path / "events.jsonl").rename(tmp_path / "events.old")
    found = reported_reach(tmp_path)
    assert found.level == "warning"
    assert found.text.endswith("a random port.")
    assert found.remedy.startswith("(1) Let a friend")


@pytest.mark.parametrize(
    ("answers", "expected"),
    [
        ([NotInvitedError("revoked")], "reachable failure: revoked"),
        ([PeerUnreachableError("gone")], "reachable warning: the test broke off"),
        ([CheckupReply(status="busy", reach="direct")], "upload warning: not tested"),
        ([CheckupReply(status="ok"), 1e9, 1e9], "reachable failure: neither directly"),
        ([CheckupReply(status="ok"), 1.0, 1e9], "upload failure"),
        ([CheckupReply(status="ok"), 1e9, TimeoutError()], "download warning: the test broke off"),
    ],
)
def test_a_checkup_names_the_step_that_has_failed(
    monkeypatch: pytest.MonkeyPatch, answers: list[object], expected: str
) -> None:
    answer = AsyncMock(side_effect=answers)
    monkeypatch.setattr(connection, "open_private", lambda *_: contextlib.nullcontext())
    monkeypatch.setattr(connection, "begin_checkup", answer)
    monkeypatch.setattr(connection, "measure_bytes_per_s", answer)
    transport = Mock()
    transport.traffic.upload.bytes_per_s = transport.traffic.download.bytes_per_s = math.inf
    node = Mock()
    node.membership.facts.manifest = planned_run("1m")
    found = run_virtual(connection.check_connection(transport, node, ports=[], measures_speed=True))
    assert expected in "\n".join(f"{finding.check} {finding.level}: {finding.text}" for finding in found)
