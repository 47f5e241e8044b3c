"""Runs the checks of `llm-node doctor` in the test's process."""

import tempfile
from pathlib import Path

import pytest

from llm_node.doctor import examination
from llm_node.doctor.finding import Finding
from llm_node.doctor.supervisor import CheckRequest
from protocol.libp2p import dht
from protocol.run.invitation_link import InvitationLink


async def examined(home: Path, link: str = "", *, address: str = "", port: int = 0) -> dict[str, Finding]:
    addresses = list(InvitationLink.decode(link).addresses) if link else [address] * bool(address)
    with tempfile.TemporaryDirectory() as scratch, pytest.MonkeyPatch.context() as patch:
        patch.setattr(examination, "check_devices", lambda usable: [])  # it takes seconds
        patch.setattr(tempfile, "tempdir", scratch)
        patch.setattr(dht, "PING_S", 300.0)  # the node is asked for its time only once, and may be busy
        assignment = CheckRequest(home=str(home), scratch=scratch, link=link, addresses=addresses, port=port)
        found = {finding.check: finding async for finding in examination.examine(assignment)}
    assert all(finding.remedy for finding in found.values() if finding.level != "ok")
    return found
