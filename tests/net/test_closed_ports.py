"""`llm-node doctor` and `llm-node status` with an organiser that has no open port."""

import asyncio
import contextlib
import json
import os
import subprocess
import time
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

from node.status.document import serve_status
from node.storage.home import Home
from protocol.discovery.checkup import Checkups
from protocol.identity import Identity
from protocol.libp2p.addresses import PUBLIC_RELAYS
from protocol.libp2p.relay import reserve
from protocol.libp2p.rendezvous import NOTICE
from protocol.run.gate import Gate
from protocol.run.invitation_link import InvitationLink
from protocol.run.invitations import Ticket
from protocol.run.manifest_transfer import publish_manifest
from protocol.run.membership import Membership
from protocol.run.run_facts import RunFacts
from protocol.run.signed_manifest import SignedManifest
from tests import ROOT
from tests.net.doctor import examined
from tests.net.internet import Internet
from tests.net.process import command_line, environment, main_with_pauses
from tests.net.public_network import PublicNetwork, obstacle
from tests.net.swarm import RealSwarm
from tests.node.status.samples import document_of, record
from tests.protocol.nodes import relay_server_in, transport_in
from tests.protocol.samples import ORGANISER, identity, manifest, ticket

pytestmark = [pytest.mark.net, pytest.mark.slow]


def status(*options: str) -> subprocess.CompletedProcess[str]:
    line = command_line("status", "--json", "--timeout=300", *options)
    return subprocess.run(line, cwd=ROOT, capture_output=True, text=True)


@contextlib.asynccontextmanager
async def behind_a_relay(folder: Path) -> AsyncIterator[InvitationLink]:
    """The link of a bootstrap node whose only working address is that at a relay server."""
    organiser = Identity.load_or_create(folder / "organiser" / "key")
    signed = SignedManifest.sign(manifest(organiser), organiser)
    async with (
        relay_server_in(folder / "server", organiser.peer_id) as server,
        transport_in(folder / "organiser", announce=["/ip4/127.0.0.1/tcp/1"]) as node,
    ):
        membership = Membership(RunFacts(signed.manifest), unix_time=time.time)
        Gate(node, membership).present(organiser, None)
        publish_manifest(node, signed)
        Checkups(node, membership)
        serve_status(node, lambda: document_of(record(1, name="Zoë")))
        (relay,) = await server.addresses()
        await reserve(node.daemon, await node.dial(relay))
        paths = ["/ip4/127.0.0.1/tcp/1", f"{relay}/p2p-circuit", PUBLIC_RELAYS]
        run = signed.manifest.run_id
        addresses = [f"{path}/p2p/{node.peer_id}" for path in paths]
        yield InvitationLink(run=run, addresses=addresses, ticket=Ticket.issue(organiser, run=run, kind="trusted"))


async def test_doctor_passes_a_relay_server_with_the_link_although_the_home_has_a_key(tmp_path: Path) -> None:
    Identity.load_or_create(Home.at(tmp_path / "home").identity)
    async with behind_a_relay(tmp_path) as link:
        found = await examined(tmp_path / "home", link.encode())
    assert [found[check].level for check in ("run", "invitation", "reachable")] == ["ok"] * 3
    assert found["reachable"].text.startswith("through a relay of the run")
    assert "download" in found


async def test_status_passes_a_relay_server_only_with_the_link(tmp_path: Path) -> None:
    async with behind_a_relay(tmp_path) as link:
        done = await asyncio.to_thread(status, f"--peer={link.encode()}")
        refused = await asyncio.to_thread(status, f"--peer={link.addresses[1]}", f"--home={tmp_path / 'home'}")
    assert done.stderr == ""
    assert json.loads(done.stdout)["peers"][0]["name"] == "Zoë"
    assert "only with an invitation link" in refused.stderr


LINK = InvitationLink(
    run=manifest(ORGANISER).run_id, addresses=[f"{PUBLIC_RELAYS}/p2p/{ORGANISER.peer_id}"], ticket=ticket()
).encode()
DEAD_NETWORK = f"/ip4/127.0.0.1/tcp/1/p2p/{identity(1).peer_id}"


async def test_doctor_names_third_parties_and_says_so_if_none_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("LIBP2P_BOOTSTRAP_PEERS", DEAD_NETWORK)
    monkeypatch.setattr("protocol.libp2p.rendezvous.HEAD_START_S", 0.0)
    found = await examined(tmp_path, LINK)
    assert found["relays"].text == NOTICE
    assert found["run"].text.startswith("no connection to the organiser: no public IPFS node can be found")
    assert all(remedy in found["run"].remedy for remedy in ("new link", "LIBP2P_BOOTSTRAP_PEERS", "llm-node relay"))


@pytest.mark.parametrize("command", [["doctor", LINK], ["status", f"--peer={LINK}"]], ids=["doctor", "status"])
def test_public_relays_can_be_forbidden(tmp_path: Path, command: list[str]) -> None:
    line = command_line(*command, "--no-public-relays", f"--home={tmp_path}")
    variables = os.environ | {"LIBP2P_BOOTSTRAP_PEERS": DEAD_NETWORK}
    done = subprocess.run(line, cwd=ROOT, env=variables, capture_output=True, text=True)
    output = " ".join((done.stdout + done.stderr).split())
    assert "because --no-public-relays is set" in output
    assert NOTICE not in output


def _with_public_network(bootstrap_peers: str) -> None:
    os.environ["LIBP2P_BOOTSTRAP_PEERS"] = bootstrap_peers
    main_with_pauses()


def test_both_commands_punch_a_hole_or_name_the_router_that_allows_none(tmp_path: Path) -> None:
    if reason := obstacle():
        pytest.skip(reason)
    with Internet(["home", "home", "strict"]) as net, PublicNetwork(net) as public, RealSwarm(tmp_path) as swarm:
        program = net.program(0, partial(_with_public_network, public.bootstrap_peers))
        node = swarm.start("bootstrap", "bootstrap", str(tmp_path / "run.toml"), "--no-port-mapping", program=program)
        reach = node.wait_for("reach", lambda event: event["way"] == "hole")  # the first search for relays may time out
        variables = environment(swarm.temporary) | {"LIBP2P_BOOTSTRAP_PEERS": public.bootstrap_peers}

        def run(host: int, *arguments: str, home: Path = tmp_path / "friend") -> subprocess.CompletedProcess[str]:
            line = [*net.inside(host), *command_line(*arguments, "--json", f"--home={home}")]
            return subprocess.run(line, cwd=ROOT, env=variables, capture_output=True, text=True)

        def doctor(host: int, *arguments: str, home: Path = tmp_path / "friend") -> dict[str, str]:
            found = json.loads(run(host, "doctor", *arguments, home=home).stdout)["findings"]
            return {finding["check"]: finding["text"] for finding in found}

        found = doctor(1, node.link, "--port=4001")  # the organiser's machine would answer at this port
        assert found["relays"] == NOTICE
        assert found["reachable"].startswith("no port is open, but hole punching works"), found
        assert "download" in found
        done = run(1, "status", "--timeout=300", f"--peer={node.link}")
        assert (done.returncode, done.stderr) == (0, f"{NOTICE}\n")
        assert "peers" in json.loads(done.stdout)

        cause = "the router of this machine gives each connection a random port"
        assert cause in doctor(2, node.link)["run"]
        assert cause in run(2, "status", f"--peer={node.link}").stderr

        found = doctor(0, home=node.home)
        assert found["reachable"] == reach["text"]
        assert "relays" not in found
