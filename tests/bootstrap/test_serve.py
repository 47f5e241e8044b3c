"""The start of a bootstrap node."""

import asyncio
import itertools
import json
from pathlib import Path
from unittest.mock import AsyncMock, Mock, create_autospec

import pytest

from bootstrap.checkpoints.private_text import private_tokens
from bootstrap.restarting.run_opening import read_manifest
from bootstrap.serve import ServeOptions, serve_run
from bootstrap.status.join_instructions import JoinInstructionsKeeper
from bootstrap.status.swarm_watch import SwarmWatch
from bootstrap.status.wandb_log import WandbLog
from node.status.document import EndingStatus, notice
from node.status.notices import NO_AUDITS
from node.storage.home import Home
from node.storage.layout import private_text_file
from protocol.errors import UserError
from protocol.identity import Identity
from protocol.libp2p.process import DaemonConfig
from protocol.run.invitation_link import InvitationLink
from protocol.run.signed_manifest import SignedManifest
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.bootstrap.homes import home_and_manifest
from tests.events import recording
from tests.node.runs import Run
from tests.node.status.samples import document_of
from tests.protocol.manifests import CUSTOM, SIGNED
from tests.protocol.nodes import transport_in
from tests.protocol.samples import ORGANISER, virtual
from tests.waiting import eventually

CASES = [
    (["10.0.0.5"], "10.0.0.5"),
    (["8.8.8.8"], "8.8.8.8"),
    (["127.0.0.1"], "127.0.0.1"),
    (["10.0.0.5", "10.0.0.5", "8.8.8.8"], "8.8.8.8"),  # the router has opened a port
]


@pytest.mark.parametrize(("hosts", "linked"), CASES)
@virtual
async def test_the_link_is_printed_after_the_router_has_had_time_to_open_a_port(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch, hosts: list[str], linked: str
) -> None:
    transport = MemoryTransport(MemoryNetwork(), ORGANISER.peer_id)
    events, recorded = recording()
    each_time = itertools.chain(hosts, itertools.repeat(hosts[-1]))
    addresses = ([f"/ip4/{host}/tcp/1/p2p/{ORGANISER.peer_id}"] for host in each_time)
    monkeypatch.setattr(transport, "addresses", AsyncMock(side_effect=addresses))
    monkeypatch.setattr("bootstrap.serve.Libp2pTransport", lambda **_: transport)
    node = *home_and_manifest(tmp_path, run), DaemonConfig()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(serve_run(*node, ServeOptions(), events=events), timeout=30)
    (address,) = InvitationLink.decode(recorded.fields("serving")[0]["link"]).addresses
    assert address.startswith(f"/ip4/{linked}/")


@pytest.mark.net
async def test_a_node_with_a_new_address_finds_the_peers_of_its_last_session(tmp_path: Path, run: Run) -> None:
    home, path = home_and_manifest(tmp_path, run)
    async with transport_in(tmp_path / "peer") as peer:

        async def is_found() -> bool:
            return peer.dht.num_neighbours > 0

        (home.run(read_manifest(path).run_id) / "peers.json").write_text(json.dumps(["!", *await peer.addresses()]))
        config = DaemonConfig(listen=["/ip4/127.0.0.1/tcp/0"])
        serving = asyncio.ensure_future(serve_run(home, path, config, ServeOptions(), events=Mock()))
        await eventually(is_found)
        assert not serving.done()
        serving.cancel()
        await asyncio.wait([serving])


@pytest.fixture
def offline(monkeypatch: pytest.MonkeyPatch) -> DaemonConfig:
    """Puts the node on a simulated network. Its configuration names one peer."""
    address = f"/ip4/8.8.8.8/tcp/1/p2p/{ORGANISER.peer_id}"
    monkeypatch.setattr(
        "bootstrap.serve.Libp2pTransport", lambda identity, **_: MemoryTransport(MemoryNetwork(), identity.peer_id)
    )
    monkeypatch.setattr("bootstrap.link_addresses._for_links", lambda _: [address])
    return DaemonConfig(initial_peers=[address], port_mapping=False)


@pytest.mark.expects_warning("waiting_for_peers")
@virtual
async def test_a_new_home_publishes_its_file_neither_against_nor_without_the_named_peers(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch, offline: DaemonConfig
) -> None:
    monkeypatch.setattr("bootstrap.serve.manifest_of_peers", AsyncMock(side_effect=[SIGNED, UserError("no answer")]))
    home, path = home_and_manifest(tmp_path, run)
    events, recorded = recording()
    with pytest.raises(UserError, match="differs from the peers' run"):
        await serve_run(home, path, offline, ServeOptions(), events=events)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(serve_run(home, path, offline, ServeOptions(), events=events), timeout=5)
    assert recorded.named("waiting_for_peers")


@virtual
async def test_a_node_that_starts_from_a_signed_manifest_sends_its_curves(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch, offline: DaemonConfig
) -> None:
    monkeypatch.setattr("bootstrap.status.curve_logs.WandbLog", wandb := create_autospec(WandbLog))
    home, path = home_and_manifest(tmp_path, run)
    signed = SignedManifest.sign(read_manifest(path), Identity.load(home.identity))
    options = ServeOptions(wandb="project", is_new_run=True)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(serve_run(home, signed, offline, options, events=Mock()), timeout=5)
    wandb.return_value.write.assert_called()


async def test_a_custom_run_shows_no_join_instructions_before_it_has_an_open_invitation() -> None:
    node = Mock(join_instructions=None)
    node.facts.control.open_ticket = None
    await JoinInstructionsKeeper(node, Mock(manifest=CUSTOM)).poll()
    assert node.join_instructions is None


@pytest.mark.expects_warning("checked on public text")
def test_empty_private_text_is_replaced_by_the_public_text(tmp_path: Path, run: Run) -> None:
    home = Home.at(tmp_path)
    manifest = run[0].manifest
    home.private_folder(manifest).mkdir(parents=True)
    private_text_file(home.private_folder(manifest), manifest.data.heldout).touch()
    assert len(private_tokens(home, manifest, run[1])) == manifest.data.heldout_tokens


@virtual
async def test_the_organiser_is_warned_once_that_no_node_audits() -> None:
    events, recorded = recording()
    status = document_of().model_copy(update={"notices": [NO_AUDITS]})
    watch = SwarmWatch(Mock(events=events, status=lambda: status, heartbeat_s=1.0, directory=Mock(all_records={})))
    await watch.poll()
    await watch.poll()
    assert recorded.texts("notice") == [NO_AUDITS.text]


@virtual
async def test_the_organiser_is_warned_once_of_a_run_that_stays_too_short() -> None:
    events, recorded = recording()
    status = document_of().model_copy(update={"notices": [notice("too_short", "Any wording.")]})
    watch = SwarmWatch(Mock(events=events, status=lambda: status, heartbeat_s=1.0, directory=Mock(all_records={})))
    await watch.poll()
    assert not recorded.texts("run_too_short")
    for _ in range(20):
        await watch.poll()
    assert recorded.texts("run_too_short") == ["Any wording."]


@virtual
async def test_the_log_names_each_phase_of_the_ending_once() -> None:
    events, recorded = recording()
    node = Mock(events=events, heartbeat_s=1.0, directory=Mock(all_records={}))
    watch = SwarmWatch(node)
    status = document_of()
    for phase in ("averaging", "averaging", "approving", "approved"):
        ending = EndingStatus(phase=phase, num_holders=0, num_peers=2, text=phase)
        node.status.return_value = status.model_copy(
            update={"swarm": status.swarm.model_copy(update={"ending": ending})}
        )
        await watch.poll()
    assert [text.split()[0] for text in recorded.texts("progress")] == ["averaging", "approving", "approved"]
