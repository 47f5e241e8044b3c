"""What `llm-node doctor` says about being reached on the organiser's machine."""

from pathlib import Path

from bootstrap.reach import unreachable_text
from llm_node.doctor.connection import reported_reach
from node.events import EventLog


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
