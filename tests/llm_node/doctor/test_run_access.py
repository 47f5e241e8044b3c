"""What `llm-node doctor` says if a run cannot be joined. tests/net/test_doctor.py uses real nodes."""

from unittest.mock import AsyncMock, Mock

import pytest

from llm_node.doctor import run_access
from protocol.errors import NoWayError, PeerUnreachableError
from protocol.run.membership import OTHER_RUN, Membership
from protocol.run.private_streams import NotInvitedError
from protocol.run.run_facts import RunFacts
from protocol.run.signed_manifest import UnreadableRunError
from protocol.simulated.virtual_time import run_virtual
from tests.protocol.samples import ORGANISER, RUN, identity, manifest

ADDRESS = f"/ip4/1.2.3.4/tcp/4001/p2p/{ORGANISER.peer_id}"


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (UnreadableRunError("too new", run=RUN), "too new"),
        (UnreadableRunError("too new", run="other"), "now in another run"),
        (NotInvitedError(OTHER_RUN), "now in another run"),
        (PeerUnreachableError("no answer"), "a firewall on either side"),
        (NoWayError("refused"), "repeat this with your invitation link"),
    ],
)
def test_a_run_that_cannot_be_reached_gets_a_cause_and_a_remedy(
    monkeypatch: pytest.MonkeyPatch, error: Exception, expected: str
) -> None:
    monkeypatch.setattr(run_access, "fetch_manifest", AsyncMock(side_effect=error))
    monkeypatch.setattr(run_access, "proxy_problem", lambda _: "")
    relayed = f"/ip4/1.2.3.4/tcp/4002/p2p/{identity(2).peer_id}/p2p-circuit/p2p/{ORGANISER.peer_id}"
    request = Mock(folder=None, link=None, run=RUN, addresses=[ADDRESS, relayed], given=[])
    finding, node = run_virtual(run_access.check_run(AsyncMock(), request, member=identity(1).peer_id))
    assert (finding.check, finding.level, node) == ("run", "failure", None)
    assert expected in f"{finding.text}; {finding.remedy}"


def test_a_peer_without_an_invitation_fails_the_check() -> None:
    node = run_access.RunNode(ORGANISER.peer_id, Membership(RunFacts(manifest()), unix_time=lambda: 0.0))
    finding, certificate = run_access.check_invitation(node, Mock(certificates=lambda _: []), identity(1))
    assert (finding.level, certificate) == ("failure", None)
    assert "ask the organiser for an invitation link" in finding.remedy


def test_an_unknown_clock_difference_is_a_warning() -> None:
    assert run_access.check_clock(None).level == "warning"


def test_if_only_a_peer_answers_the_cause_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    peer = run_access.RunNode(identity(2).peer_id, Membership(RunFacts(manifest()), unix_time=lambda: 0.0))
    monkeypatch.setattr(run_access, "_ask", AsyncMock(side_effect=[NoWayError("refused; wait"), peer]))
    request = Mock(folder=None, addresses=[ADDRESS, f"/ip4/192.0.2.1/tcp/1/p2p/{peer.peer}"], given=[])
    finding, node = run_virtual(run_access.check_run(Mock(), request, member=identity(1).peer_id))
    assert (finding.level, node) == ("warning", peer)
    assert finding.text.endswith("(no connection to the organiser: refused)")
