"""A stranger who knows a node's address learns nothing about a private run."""

import asyncio
import contextlib
from pathlib import Path

import pytest

from node.status.document import STATUS_PROTOCOL
from node.swarm.control_gossip import CONTROL_PROTOCOL
from protocol.errors import LlmNodeError
from protocol.identity import Identity, PeerId
from protocol.run.gate import CERTIFICATE_PROTOCOL, Gate, sign_credentials
from protocol.run.invitations import Ticket
from protocol.run.manifest_transfer import MANIFEST_PROTOCOL
from protocol.run.private_streams import CredentialsAnswer
from protocol.simulated.network import MemoryTransport
from protocol.wire.messages import decode_message, write_frame
from tests.bootstrap.stories import STEP_S, approved_round, key_of, public_ticket, story, swarm_of
from tests.node.runs import Run
from tests.protocol.samples import ORGANISER, ticket, virtual
from tests.waiting import eventually

STRANGER = key_of("stranger")
MIRROR = "https://example.org/secret-folder"


async def answer(caller: MemoryTransport, node: PeerId, protocol: str, credentials: bytes) -> bytes:
    """All bytes that a node sends to a caller that writes its credentials and an empty frame."""
    received = b""
    with contextlib.suppress(LlmNodeError, TimeoutError):
        async with asyncio.timeout(10.0), await caller.open(node, protocol) as stream:
            with contextlib.suppress(LlmNodeError):
                await write_frame(stream, credentials)
                await write_frame(stream, b"")
            while True:
                received += await stream.read_exactly(1)
    return received


@pytest.mark.slow
@virtual
async def test_every_protocol_of_every_node_tells_a_stranger_at_most_why_it_is_refused(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.status.status_node.STATUS_AGE_S", -1.0)
    swarm = swarm_of(run, tmp_path)
    manifest = swarm.signed.manifest
    async with swarm.organiser(), story() as tasks, MemoryTransport(swarm.network, STRANGER.peer_id) as caller:
        await swarm.until("organiser", "serving")
        controls = swarm.controls()
        revoked = controls.invite(kind="trusted", name="mallory")
        controls.revoke("mallory")
        controls.file.sign(controls.file.read().model_copy(update={"mirrors": [MIRROR]}), ORGANISER)
        swarm.start(tasks, "a", step_s=STEP_S)
        await eventually(lambda: approved_round(swarm) >= 1)
        await asyncio.sleep(15.0)  # for the samples
        swarm.controls().revoke(key_of("excluded").peer_id)
        await asyncio.sleep(10.0)
        nodes = [swarm.network.transports[peer] for peer in (ORGANISER.peer_id, key_of("a").peer_id)]
        Gate(caller).present(STRANGER, None)

        def shown(node: PeerId, invited: Ticket, member: Identity = STRANGER, by: Identity = STRANGER) -> bytes:
            return sign_credentials(member, invited.certify(member.peer_id), caller=by.peer_id, called=node)

        for node in nodes:
            called = node.peer_id
            attempts = [
                b"",
                b"nonsense",
                sign_credentials(STRANGER, None, caller=STRANGER.peer_id, called=called),
                shown(called, Ticket.issue(STRANGER, run=manifest.run_id, kind="trusted")),
                shown(called, ticket("forum", kind="public", run="cd" * 32)),
                shown(called, Ticket.issue(ORGANISER, run=manifest.run_id, kind="trusted", expires_at_s=1)),
                shown(called, revoked),
                shown(called, ticket(), key_of("excluded")),
                shown(called, ticket(), key_of("a"), by=key_of("a")),  # copied from a member
            ]
            protocols = [protocol for protocol in node.incoming.handlers if protocol != CERTIFICATE_PROTOCOL]
            assert {MANIFEST_PROTOCOL, CONTROL_PROTOCOL, STATUS_PROTOCOL} < set(protocols)
            for credentials in attempts:
                answers = await asyncio.gather(
                    *(answer(caller, called, protocol_id, credentials) for protocol_id in protocols)
                )
                for protocol, received in zip(protocols, answers, strict=True):
                    if received:  # then it is one frame, which has only the refusal
                        admission = decode_message(received[4:], CredentialsAnswer)
                        assert admission.refusal, protocol
                        assert admission.revocations is None or credentials in attempts[6:8]
            certificate = await answer(caller, called, CERTIFICATE_PROTOCOL, b"")
            assert manifest.name.encode() not in certificate

        # The same calls do get all this with a public invitation.
        member = shown(ORGANISER.peer_id, public_ticket(swarm))
        for protocol, secret in {
            MANIFEST_PROTOCOL: manifest.name,
            CONTROL_PROTOCOL: MIRROR,
            STATUS_PROTOCOL: '"prompt"',
        }.items():
            assert secret.encode() in await answer(caller, ORGANISER.peer_id, protocol, member)
        swarm.stop()
