"""Joining a run: the addresses that are tried, and the manifests that are accepted."""

import json
from pathlib import Path

import pytest

from node.machine.home import Home
from node.peer.join import _device_for, _find_manifest, _known_addresses, _relays, _remember_run, usable_device
from node.peer.options import PeerOptions
from node.peer.peer import newer_run
from protocol.errors import UserError
from protocol.manifest_transfer import MANIFEST_PROTOCOL, publish_manifest
from protocol.signed_manifest import SignedManifest
from protocol.transport import Stream
from protocol.wire import write_frame
from tests.node.runs import ORGANISER, Run
from tests.node.virtual_swarm import neighbourhood
from tests.protocol.samples import identity, virtual

FIRST, CACHED, ANOTHER = (f"/ip4/192.0.2.{number}/tcp/4001/p2p/{ORGANISER.peer_id}" for number in (1, 2, 3))


def remember(home: Home, run: Run, via: tuple[str, ...], *cached: str) -> Path:
    """Leave the files of an earlier session, which joined through `via` and met the peers at `cached`."""
    folder = _remember_run(home, run[0], via)
    (folder / "peers.json").write_text(json.dumps(cached))
    return folder


def test_without_an_address_the_peers_of_the_latest_run_are_tried(tmp_path: Path, run: Run) -> None:
    home = Home.at(tmp_path)
    assert _known_addresses(home, ()) == ()
    remember(home, run, (FIRST,), CACHED, ANOTHER)
    assert _known_addresses(home, ()) == (CACHED, ANOTHER, FIRST)


def test_cached_peers_are_tried_only_if_the_run_was_joined_through_the_same_address(tmp_path: Path, run: Run) -> None:
    home = Home.at(tmp_path)
    remember(home, run, (FIRST,), CACHED)
    assert _known_addresses(home, (FIRST,)) == (FIRST, CACHED)
    assert _known_addresses(home, (ANOTHER,)) == (ANOTHER,)


def test_only_the_organisers_node_is_used_as_a_relay(tmp_path: Path, run: Run) -> None:
    home, volunteer = Home.at(tmp_path), FIRST.replace(ORGANISER.peer_id, identity(2).peer_id)
    assert _relays(home, (volunteer,), (volunteer,)) == (volunteer,)  # it may be the organiser's
    behind_a_router = f"{FIRST}/p2p-circuit/p2p/{identity(2).peer_id}"
    assert _relays(home, (behind_a_router,), ()) == (FIRST,)
    folder = remember(home, run, (volunteer,), CACHED)
    assert _relays(home, (volunteer,), (volunteer, CACHED, behind_a_router)) == (CACHED, FIRST)
    (folder / "manifest.bin").write_bytes(b"damaged")
    assert _relays(home, (volunteer,), (volunteer, CACHED)) == (volunteer,)


def test_the_newest_32_addresses_are_remembered(tmp_path: Path, run: Run) -> None:
    home = Home.at(tmp_path)
    for number in range(40):
        folder = _remember_run(home, run[0], (f"address-{number}",))
    assert json.loads((folder / "via.json").read_text()) == [f"address-{number}" for number in range(39, 7, -1)]


@pytest.mark.parametrize("garbage", ["", "{", "7", '{"a": 1}', "[1, null, {}]", "\0"])
def test_damaged_cache_files_are_ignored(tmp_path: Path, run: Run, garbage: str) -> None:
    home = Home.at(tmp_path)
    folder = remember(home, run, (FIRST,))
    for name in ("peers.json", "via.json"):
        (folder / name).write_text(garbage)
    assert _known_addresses(home, ()) == ()
    assert _known_addresses(home, (FIRST,)) == (FIRST,)


def test_malformed_addresses_in_a_cache_are_skipped(tmp_path: Path, run: Run) -> None:
    home = Home.at(tmp_path)
    remember(home, run, (FIRST,), "!", CACHED, CACHED.replace("/tcp/", "/udp/"))
    assert _known_addresses(home, ()) == (CACHED, FIRST)


# ---- the manifest


@virtual
async def test_the_manifest_comes_from_the_first_peer_that_answers(tmp_path: Path, run: Run) -> None:
    async with neighbourhood(tmp_path, 3) as nodes:
        addresses = tuple([(await node.transport.addresses())[0] for node in nodes[1:]])
        nodes[0].transport.network.crash(nodes[1].peer)
        publish_manifest(nodes[2].transport, run[0])
        home = Home.at(tmp_path / "home")
        remember(home, run, addresses[:1], addresses[1])
        assert await _find_manifest(nodes[0].transport, home, addresses[:1], addresses) == run[0]


@virtual
async def test_if_no_peer_answers_only_a_known_run_can_continue(tmp_path: Path, run: Run) -> None:
    async with neighbourhood(tmp_path, 2) as nodes:
        (address,) = await nodes[1].transport.addresses()
        nodes[0].transport.network.crash(nodes[1].peer)
        home = Home.at(tmp_path / "home")
        given = (address, address.replace("/memory/", "/memory/9"))
        with pytest.raises(UserError, match="no peer answers") as caught:
            await _find_manifest(nodes[0].transport, home, given, given)
        assert all(f"{each} ({nodes[1].peer} is not reachable)" in str(caught.value) for each in given)
        with pytest.raises(UserError, match="--peer ADDRESS"):
            await _find_manifest(nodes[0].transport, home, (), ())
        _remember_run(home, run[0], (address,))
        assert await _find_manifest(nodes[0].transport, home, (), (address,)) == run[0]
        assert await _find_manifest(nodes[0].transport, home, (address,), (address,)) == run[0]


@pytest.mark.parametrize("lie", ["another run", "garbage"])
@virtual
async def test_a_wrong_manifest_is_ignored_unless_the_user_gave_the_address(tmp_path: Path, run: Run, lie: str) -> None:
    """Any peer can get its address into the cache, also a malicious one."""
    other = SignedManifest.sign(run[0].manifest.model_copy(update={"name": "other"}), ORGANISER)

    async def send_garbage(stream: Stream) -> None:
        await write_frame(stream, b"no manifest")

    async with neighbourhood(tmp_path, 3) as nodes:
        addresses = tuple([(await node.transport.addresses())[0] for node in nodes[1:]])
        if lie == "garbage":
            nodes[1].transport.handle(MANIFEST_PROTOCOL, send_garbage)
        else:
            publish_manifest(nodes[1].transport, other)
        publish_manifest(nodes[2].transport, run[0])
        home = Home.at(tmp_path / "home")
        remember(home, run, ("/ip4/10.0.0.9/tcp/9",), *addresses)
        assert await _find_manifest(nodes[0].transport, home, (), addresses) == run[0]
        if lie == "another run":
            assert await _find_manifest(nodes[0].transport, home, (), addresses[:1]) == run[0]
            assert await _find_manifest(nodes[0].transport, home, addresses[:1], addresses) == other
        else:
            with pytest.raises(UserError, match="unacceptable manifest") as caught:
                await _find_manifest(nodes[0].transport, home, addresses[:1], addresses)
            assert "\n" not in str(caught.value)


@virtual
async def test_peers_follow_the_organiser_to_a_new_run_unless_it_uses_their_own_text(tmp_path: Path, run: Run) -> None:
    async with neighbourhood(tmp_path, 2) as nodes:
        organiser, old = nodes[1].identity, run[0].manifest.model_copy(update={"organiser": nodes[1].peer})
        private = old.model_copy(
            update={"name": "own", "data": old.data.model_copy(update={"kind": "local", "index": None})}
        )
        for manifest, is_newer in ((old, False), (old.model_copy(update={"name": "new"}), True), (private, False)):
            publish_manifest(nodes[1].transport, signed := SignedManifest.sign(manifest, organiser))
            assert await newer_run(nodes[0].transport, old) == (signed if is_newer else None)
        nodes[0].transport.network.crash(nodes[1].peer)
        assert await newer_run(nodes[0].transport, old) is None


# ---- the device


@pytest.mark.parametrize(("free_bytes", "device"), [(1 << 40, "cuda"), (1 << 10, "cpu")])
def test_a_card_that_is_too_small_is_not_used(
    run: Run, monkeypatch: pytest.MonkeyPatch, free_bytes: int, device: str
) -> None:
    monkeypatch.setattr("node.training.memory_estimate.free_on", lambda device, main_memory_bytes: free_bytes)
    monkeypatch.setattr("node.peer.join.usable_device", lambda wanted: "cuda")
    assert _device_for(run[0].manifest, PeerOptions(device="auto", precision="bf16")) == device


@pytest.mark.parametrize("device", ["", "tpu", "cuda:77", "cpu:"])
def test_a_device_that_torch_cannot_use_is_refused(monkeypatch: pytest.MonkeyPatch, device: str) -> None:
    assert usable_device("cpu") == "cpu"
    monkeypatch.setattr("node.peer.join.best_device", lambda: device)
    assert usable_device("auto") == "cpu", "a card that torch does not support"
    with pytest.raises(UserError, match="cannot train on --device") as caught:
        usable_device(device)
    assert "\n" not in str(caught.value)
