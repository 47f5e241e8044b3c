"""Training continues when the bootstrap node or a peer is killed, when peers leave and come back, and after attacks.

All tests use real processes over libp2p. They wait for events and never for a fixed time.
tests/protocol/libp2p/test_dht.py has the attacks on the DHT.
"""

import asyncio
import contextlib
import math
from pathlib import Path
from unittest.mock import patch

import psutil
import pytest

from averaging.exchange import PROTOCOL, Offer, Propose
from model.formats.checkpoint import LoadedCheckpoint
from node.checkpoints.joining import Joining, Start
from node.status.document import MAX_DOCUMENT_BYTES, STATUS_PROTOCOL, parse_document
from protocol.discovery.directory import validate_entry
from protocol.errors import StreamClosedError, TransportError
from protocol.identity import Identity, PeerId, RunId
from protocol.libp2p.process import DaemonConfig
from protocol.libp2p.transport import Libp2pTransport
from protocol.run.gate import Gate
from protocol.run.invitation_link import InvitationLink
from protocol.run.private_streams import open_private
from protocol.wire.messages import read_frame, write_frame, write_message
from protocol.wire.transport import Stream
from tests.net.process import Event, NodeProcess, has_averaged, main_with_pauses
from tests.net.swarm import RUN_SETTINGS, RealSwarm, peer_in, status_until
from tests.protocol.samples import bomb
from tests.waiting import eventually_blocking

pytestmark = pytest.mark.net

FRESH_LOSS = math.log(RUN_SETTINGS["model.vocab_size"])
"""Held-out loss of an untrained model, in nats per token."""


def last_round(node: NodeProcess) -> int:
    """The round of the node's latest step."""
    return int(next(event["round"] for event in reversed(node.events) if event["event"] == "step"))


def main_with_recent_checkpoint() -> None:
    """`llm-node` whose checkpoint counts as recent, however many rounds a busy machine needs to start it again."""
    resume = Joining._resume

    async def resume_as_recent(self: Joining, saved: LoadedCheckpoint, **_: bool) -> Start:
        return await resume(self, saved, is_recent=True)

    with patch.object(Joining, "_resume", resume_as_recent):
        main_with_pauses()


@pytest.mark.slow
def test_peers_train_and_average(swarm: RealSwarm) -> None:
    swarm.bootstrap()
    trainers = swarm.trainers(3)
    for node in trainers:
        node.wait_for("exchange", count=3)
        node.wait_for("heldout_loss", lambda event: event["loss"] < FRESH_LOSS - 0.3)
        assert node.errors == ""

    def pairs() -> list[Event]:
        return [
            event for node in trainers for event in node.events if event["event"] == "exchange" and has_averaged(event)
        ]

    eventually_blocking(lambda: len(pairs()) >= 2)
    assert {event["partner"] for event in pairs()} <= {node.peer_id for node in swarm.live_trainers}


@pytest.mark.slow
def test_after_a_peer_was_killed_the_others_keep_averaging_and_it_can_continue(swarm: RealSwarm) -> None:
    *survivors, victim = swarm.trainers(3)[:3]
    daemons = victim.children()
    assert [process.name() for process in daemons] == ["p2pd"]
    round_before, mark = last_round(victim), victim.mark()
    victim.wait_for("checkpoint_saved", since=mark, count=3)  # the third is certainly of a later state than `mark`
    marks = [(node, node.mark()) for node in survivors]

    victim.kill()
    psutil.wait_procs(daemons)

    for node, mark in marks:
        node.wait_for("exchange", since=mark, count=3)
        node.wait_for_averaging(since=mark)

    back = swarm.join(victim.name, *swarm.through(survivors[0]), program=main_with_recent_checkpoint)
    resumed = back.wait_for("resumed")
    assert resumed["round"] >= round_before
    assert resumed["tokens"] > 0
    back.wait_for("exchange")


@pytest.mark.slow
def test_a_new_peer_can_join_after_the_bootstrap_node_was_killed(swarm: RealSwarm) -> None:
    swarm.bootstrap()
    trainers = swarm.only(2)
    swarm.kill_bootstrap()
    for node in trainers:
        node.wait_for("heldout_loss", lambda event: event["loss"] < FRESH_LOSS - 0.8)
    marks = [(node, node.mark()) for node in trainers]
    for node, mark in marks:
        node.wait_for_averaging(2, since=mark)
        node.wait_for(("snapshot_published", "snapshot_kept"), since=mark)

    late = swarm.join("late", *swarm.through(trainers[0]))
    adopted = late.wait_for("snapshot_adopted")
    assert adopted["loss"] < FRESH_LOSS - 0.5
    assert late.wait_for("heldout_loss")["loss"] < FRESH_LOSS - 0.5
    late.wait_for("exchange", count=2)


@pytest.mark.slow
def test_a_peer_stopped_with_ctrl_c_announces_it_and_can_continue_without_an_address(swarm: RealSwarm) -> None:
    swarm.bootstrap()
    first, leaver = swarm.only(2)
    swarm.kill_bootstrap()
    leaver.wait_for_averaging()
    leaver_id = leaver.peer_id
    status_until(first, lambda d: (peer_in(d, leaver_id) or {}).get("state") == "training")
    round_before = last_round(leaver)

    leaver.interrupt()
    assert leaver.process.returncode == 0, leaver.errors
    assert leaver.errors == ""
    summary = leaver.wait_for("summary")
    assert summary["tokens"] > 0
    assert summary["exchanges_ok"] > 0
    assert not summary["finished"]
    gone = status_until(first, lambda d: (peer_in(d, leaver_id) or {}).get("state") == "leaving")
    assert gone["swarm"]["training"] >= 1

    back = swarm.join(leaver.name, program=main_with_recent_checkpoint)
    resumed = back.wait_for("resumed")
    assert resumed["round"] >= round_before
    assert resumed["tokens"] >= summary["tokens"]
    back.wait_for_averaging()
    assert back.peer_id == leaver_id


# ---- attacks

MAX_GROWTH_BYTES = 1 << 30
"""Much more than the memory of a trainer changes by itself, and much less than the 4 GiB that the messages claim."""


def frame(payload: bytes) -> bytes:
    return len(payload).to_bytes(4) + payload


BOMBS = [
    b"\xff\xff\xff\xff",  # a frame of 4 GiB
    ((1 << 16) + 1).to_bytes(4),  # a frame just longer than allowed
    frame(b"\x81\xa7payload\xc6" + b"\xff" * 4 + bytes(20)),  # a map with 4 GiB of binary data
    frame(b"\xdf" + b"\xff" * 4 + bytes(30)),  # a map with 2^32 - 1 entries
    frame(bomb(300)),
]


async def ends(stream: Stream) -> bool:
    """Whether the other peer closes the stream after a short answer at most."""
    try:
        await stream.read_exactly(1024)
    except TransportError:
        return True
    return False


@pytest.mark.slow
@pytest.mark.expects_warning("broke the protocol /llm-node/exchange")
async def test_a_trainer_survives_malformed_messages_of_an_invited_peer(swarm: RealSwarm, tmp_path: Path) -> None:
    bootstrap = await asyncio.to_thread(swarm.bootstrap)
    victim, partner = await asyncio.to_thread(swarm.only, 2)
    run = RunId(bootstrap.wait_for("serving")["run"])
    identity = Identity.load_or_create(tmp_path / "key")
    attacker = Libp2pTransport(
        identity=identity,
        config=DaemonConfig(listen=["/ip4/127.0.0.1/tcp/0"]),
        validator=validate_entry,
    )
    Gate(attacker).present(identity, InvitationLink.decode(bootstrap.link).ticket.certify(attacker.peer_id))
    async with attacker:
        peer = await attacker.connect(victim.address)
        before_bytes = victim.rss_bytes
        for data in BOMBS:
            async with await attacker.open(peer, PROTOCOL) as stream:
                await stream.write(data)
                assert await ends(stream)
        # A correct proposal, then an offer of 8 EiB before the proposal was accepted.
        round = (await asyncio.to_thread(victim.wait_for, "step", since=victim.mark()))["round"]
        async with await attacker.open(peer, PROTOCOL) as stream:
            await write_message(
                stream, Propose(run=run, attempt=round + 2, expected_attempt=round + 2, speed_gap=0, nonce=bytes(16))
            )
            with contextlib.suppress(StreamClosedError):  # the proposal may have been rejected already
                await write_message(stream, huge_offer(run, round + 2, attacker.peer_id, peer))
            assert await ends(stream)
        async with await attacker.open(peer, PROTOCOL) as stream:
            await write_frame(stream, b"")
            assert await ends(stream)
        async with open_private(attacker, peer, STATUS_PROTOCOL) as stream:
            status = parse_document(await read_frame(stream, max_bytes=MAX_DOCUMENT_BYTES))
        assert status.run.name == "my-run"
        assert victim.is_alive, victim.errors
        assert victim.rss_bytes - before_bytes < MAX_GROWTH_BYTES
    for node in (victim, partner):
        await asyncio.to_thread(node.wait_for_averaging, since=node.mark())


def huge_offer(run: RunId, round: int, sender: PeerId, receiver: PeerId) -> Offer:
    return Offer(
        run=run,
        attempt=round,
        sender=sender,
        receiver=receiver,
        sender_nonce=bytes(16),
        receiver_nonce=bytes(16),
        tokens=2**62,
        num_bytes=2**63 - 1,
        digest=bytes(32),
        signature=bytes(64),
    )
