"""`llm-node doctor` against a real bootstrap node, healthy and with faults."""

import json
import socket
import subprocess
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from protocol.identity import RunId
from protocol.libp2p import dht, process
from protocol.run.invitation_link import InvitationLink
from tests import ROOT
from tests.net.doctor import examined
from tests.net.namespaces import Namespaces, obstacle
from tests.net.process import command_line, environment, main_with_pauses
from tests.net.swarm import RUN_SETTINGS, RealSwarm
from tests.node.runs import with_settings
from tests.protocol.nodes import free_port
from tests.protocol.samples import identity
from tests.waiting import eventually

pytestmark = [pytest.mark.net, pytest.mark.slow]

Patch = pytest.MonkeyPatch
NETWORK = ("run", "clock", "invitation", "reachable", "upload", "download")


def content(home: Path) -> dict[Path, int]:
    return {path: path.stat().st_mtime_ns for path in (home, *home.rglob("*"))}


def test_a_healthy_machine_passes_and_gets_no_home(swarm: RealSwarm, tmp_path: Path) -> None:
    done = swarm.command("doctor", swarm.bootstrap().link, f"--home={tmp_path / 'home'}")
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    lines = done.stdout.splitlines()
    assert {"packages", "p2pd", "cpu", "memory", "disk", *NETWORK} <= {
        line.split()[1] for line in lines if line.startswith("ok ")
    }
    assert max(map(len, [line for line in lines if str(tmp_path) not in line])) <= 80
    assert not (tmp_path / "home").exists()
    assert not list(swarm.temporary.glob("llm-node-doctor-*"))


async def test_a_home_is_checked_without_a_link_beside_its_peer_and_is_not_changed(swarm: RealSwarm) -> None:
    port = free_port()
    listen = f"--listen=/ip4/0.0.0.0/tcp/{port}"
    peer = swarm.start("own", "join", f"--peer={swarm.bootstrap().link}", listen, "--threads=1", "--no-compile")
    peer.wait_for("step")
    found = await examined(peer.home, port=port)
    assert "its node is running" in found["home"].text
    assert [found[check].level for check in NETWORK] == ["ok"] * len(NETWORK)
    peer.wait_for("step", since=peer.mark())

    link = replace(InvitationLink.decode(swarm.bootstrap().link), addresses=[peer.address])
    found = await examined(swarm.folder / "new", link.encode())
    assert [found[check].level for check in NETWORK if check in found] == ["warning", "ok", "ok"]

    peer.interrupt()
    before = content(peer.home)
    assert (await examined(peer.home))["download"].level == "ok"
    assert content(peer.home) == before


async def test_a_broken_p2pd_is_a_failure_and_the_other_checks_go_on(tmp_path: Path, monkeypatch: Patch) -> None:
    monkeypatch.setattr(process, "P2PD_PATH", tmp_path / "missing")
    found = await examined(tmp_path, address=f"/ip4/127.0.0.1/tcp/1/p2p/{identity(1).peer_id}")
    assert found["p2pd"].level == "failure"
    assert "disk" in found


async def test_a_run_that_does_not_answer_is_a_failure(tmp_path: Path) -> None:
    found = await examined(tmp_path, address=f"/ip4/127.0.0.1/tcp/{free_port()}/p2p/{identity(1).peer_id}")
    assert found["run"].level == "failure"
    assert found["run"].text.startswith("no node answers at /ip4/127.0.0.1/")


async def test_the_link_of_another_run_is_a_failure(swarm: RealSwarm, tmp_path: Path) -> None:
    link = replace(InvitationLink.decode(swarm.bootstrap().link), run=RunId("ab" * 32))
    assert "another run" in (await examined(tmp_path, link.encode()))["run"].text


async def test_a_missing_invitation_is_a_failure(swarm: RealSwarm, tmp_path: Path) -> None:
    found = await examined(tmp_path, address=swarm.bootstrap().address)
    assert (found["invitation"].level, found["invitation"].text) == ("failure", "this run needs an invitation")
    assert "reachable" not in found


async def test_a_revoked_invitation_is_a_failure(swarm: RealSwarm, tmp_path: Path) -> None:
    home = f"--home={swarm.bootstrap().home}"
    shown = swarm.command("invite", "--for=mallory", home).stdout
    link = next(word.strip("`") for word in shown.split() if word.startswith("llmnode1"))
    assert swarm.command("revoke", "mallory", home).returncode == 0

    async def is_revoked() -> bool:
        finding = (await examined(tmp_path, link))["invitation"]
        assert finding.level == "ok" or "revoked" in finding.text
        return finding.level != "ok"

    await eventually(is_revoked)  # with the node's next heartbeat


@pytest.mark.parametrize(("ahead_s", "level", "text"), [(600, "failure", "10 min ahead"), (-50, "warning", "s behind")])
async def test_a_wrong_clock_is_found(
    swarm: RealSwarm, tmp_path: Path, monkeypatch: Patch, ahead_s: int, level: str, text: str
) -> None:
    monkeypatch.setattr(dht, "unix_time", lambda: time.time() + ahead_s)
    clock = (await examined(tmp_path, swarm.bootstrap().link))["clock"]
    assert clock.level == level
    assert text in clock.text


async def test_a_closed_port_leaves_the_relay_and_the_owners_rate_holds(swarm: RealSwarm, tmp_path: Path) -> None:
    (tmp_path / "limits.toml").write_text("upload_mbit = 1.0")
    with socket.socket() as closed:
        closed.bind(("0.0.0.0", 0))
        found = await examined(tmp_path, swarm.bootstrap().link, port=closed.getsockname()[1])
    assert found["reachable"].level == "warning"
    assert "relay" in found["reachable"].text
    assert found["upload"].text.startswith(("reaches your limit of 1.0 Mbit/s", "0."))
    assert not (tmp_path / "traffic.json").exists()


async def test_no_speed_is_measured_when_the_quota_is_used_up(swarm: RealSwarm, tmp_path: Path) -> None:
    (tmp_path / "limits.toml").write_text("monthly_gb = 0.000001")
    found = await examined(tmp_path, swarm.bootstrap().link)
    assert (found["limits"].level, found["reachable"].level) == ("failure", "ok")
    assert "upload" not in found


@pytest.mark.very_slow
def test_a_slow_line_behind_a_firewall(tmp_path: Path) -> None:
    if reason := obstacle():
        pytest.skip(reason)
    settings = with_settings(RUN_SETTINGS, model__hidden_size=256, model__intermediate_size=1024, sync__round_s=1.0)
    with Namespaces((100_000_000, 2_000_000)) as line, RealSwarm(tmp_path, settings) as swarm:
        line.allow_only(1, port=4001)
        program = line.program(0, main_with_pauses)
        listen = f"--listen=/ip4/{line.hosts[0]}/tcp/4001"
        node = swarm.start("bootstrap", "bootstrap", str(tmp_path / "run.toml"), listen, program=program)
        command = [*line.inside(1), *command_line("doctor", node.link, "--json", f"--home={tmp_path / 'home'}")]
        done = subprocess.run(command, cwd=ROOT, env=environment(swarm.temporary), capture_output=True)
    found: dict[str, Any] = {finding["check"]: finding for finding in json.loads(done.stdout)["findings"]}
    assert done.returncode == 1
    assert [found[check]["level"] for check in NETWORK] == ["ok", "ok", "ok", "warning", "failure", "failure"]
    assert all(float(found[check]["text"].split()[0]) < 2.5 for check in ("upload", "download"))
