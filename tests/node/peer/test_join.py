"""Joining a run: the relay, the remembered addresses, and the device."""

import json
from pathlib import Path

import pytest

from node.machine.home import Home
from node.peer.find_run import Wanted
from node.peer.join import _device_for, _relays, _remember_run, usable_device
from node.peer.options import PeerOptions
from protocol.errors import UserError
from tests.node.homes import remember
from tests.node.runs import Run
from tests.protocol.samples import ORGANISER, identity

FIRST, CACHED = (f"/ip4/192.0.2.{number}/tcp/4001/p2p/{ORGANISER.peer_id}" for number in (1, 2))


def test_only_the_organisers_node_is_used_as_a_relay(tmp_path: Path, run: Run) -> None:
    home, volunteer = Home.at(tmp_path), FIRST.replace(ORGANISER.peer_id, identity(2).peer_id)

    def relays(given: str) -> tuple[str, ...]:
        return _relays(Wanted(home, (given,), None, PeerOptions()))

    assert relays(volunteer) == (volunteer,)  # it may be the organiser's
    behind_a_router = f"{FIRST}/p2p-circuit/p2p/{identity(2).peer_id}"
    assert relays(behind_a_router) == (FIRST,)
    folder = remember(home, run[0], (volunteer,), CACHED, behind_a_router)
    assert relays(volunteer) == (CACHED, FIRST)
    (folder / "manifest.bin").write_bytes(b"damaged")
    assert relays(volunteer) == (volunteer,)


def test_the_newest_32_addresses_are_remembered(tmp_path: Path, run: Run) -> None:
    home = Home.at(tmp_path)
    for number in range(40):
        folder = _remember_run(home, run[0], (f"address-{number}",))
    assert json.loads((folder / "via.json").read_text()) == [f"address-{number}" for number in range(39, 7, -1)]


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
