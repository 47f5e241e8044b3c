"""Joining a run: the checks before the start, and the remembered addresses."""

import json
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from node.events import EventLog
from node.join import _remember_run, join
from node.peer.options import PeerOptions
from node.storage.home import Home
from protocol.errors import UserError
from protocol.libp2p.process import DaemonConfig
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.node.runs import Run
from tests.protocol.samples import virtual


def test_the_newest_32_addresses_are_remembered(tmp_path: Path, run: Run) -> None:
    home = Home.at(tmp_path)
    for number in range(40):
        folder = _remember_run(home, run[0], (f"address-{number}",))
    assert json.loads((folder / "via.json").read_text()) == [f"address-{number}" for number in range(39, 7, -1)]


@virtual
async def test_a_peer_with_noise_does_not_join_a_run_on_public_text(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "node.join.Libp2pTransport", lambda identity, **_: MemoryTransport(MemoryNetwork(), identity.peer_id)
    )
    monkeypatch.setattr("node.join.wait_for_quota", AsyncMock())
    monkeypatch.setattr("node.join.enter_run", AsyncMock(return_value=(run[0], None)))
    options = PeerOptions(noise=1.0)
    with pytest.raises(UserError, match="join without --noise"):
        await join(Home.at(tmp_path), DaemonConfig(), options, events=EventLog(), monitor=Mock(), on_start=AsyncMock())
