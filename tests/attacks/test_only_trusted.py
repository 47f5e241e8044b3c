"""Strangers get no place from which they could read local data, or lie as a pipeline stage."""

from pathlib import Path
from typing import Any

import pytest

from bootstrap.controls import Controls
from node.storage.home import Home
from protocol.errors import ProtocolError, UserError
from protocol.run.membership import Membership
from protocol.run.run_facts import RunFacts
from tests.protocol.samples import ORGANISER, identity, manifest, ticket

LOCAL: dict[str, Any] = {"data": {"kind": "local", "heldout": "22" * 32, "heldout_tokens": 4096, "train_tokens": 0}}
STAGES: dict[str, Any] = {"kind": "stages", "pipeline": {"stages": 2, "skip_ratio": 0.0}}


def test_local_data_cannot_be_used_with_stages() -> None:
    with pytest.raises(ValueError, match="could read the text from the activations"):
        manifest(**LOCAL, **STAGES)


@pytest.mark.parametrize(("settings", "reason"), [(LOCAL, "local data"), (STAGES, "one stage cannot be checked")])
def test_public_invitations_are_refused_with_the_reason(tmp_path: Path, settings: dict[str, Any], reason: str) -> None:
    run, peer = manifest(ORGANISER, **settings), identity(1).peer_id
    with pytest.raises(ValueError, match=reason):
        manifest(is_open=True, **settings)
    with pytest.raises(UserError, match=reason):
        Controls(Home.at(tmp_path), run, ORGANISER).invite(kind="public")
    membership = Membership(RunFacts(run), unix_time=lambda: 0.0)
    with pytest.raises(ProtocolError, match=reason):  # even if the organiser's key has signed one
        membership.admit(peer, ticket("forum", kind="public", run=run.run_id).certify(peer))
    assert membership.admit(peer, ticket().certify(peer)).is_trusted
