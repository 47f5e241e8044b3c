"""Peers that train a full model get extreme manifests, control records, peer records and messages."""

import asyncio
import contextlib
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest
from hypothesis import given, reject
from hypothesis import strategies as st
from pydantic import ValidationError

from averaging.exchange import MIXED_PROTOCOL, PROTOCOL, Ack, Answer, Offer, Propose, payload_hash
from node.swarm.node_clock import TIME_PROTOCOL, TimeReply, TimeRequest
from protocol.blobs.store import BlobStore
from protocol.blobs.transfer import BLOB_PROTOCOL, BlobRequest
from protocol.errors import LlmNodeError, ProtocolError
from protocol.run.amendments import DataChange
from protocol.run.control import Control, pack_control
from protocol.run.data_plan import DataPart, DataPlan, Dataset
from protocol.run.records import FullModelRecord
from protocol.simulated.virtual_time import run_virtual
from protocol.wire.messages import encode_message, read_bulk, read_message, write_bulk, write_message
from protocol.wire.transport import Stream
from tests.bootstrap.stories import key_of, public_ticket
from tests.hostile.extremes import Extremes, changed_settings, examples, extremes
from tests.hostile.volunteers import HostileMember, check_volunteers, online
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER, identity, ticket

pytestmark = [pytest.mark.slow, pytest.mark.expects_warning("broke the", "prefetch_failed")]
LENGTHS = [{"sync__total_rounds": 0}, {"sync__total_rounds": 8}, {"sync__total_rounds": 0, "sync__total_tokens": 2000}]


@contextlib.contextmanager
def new_folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)


def learn_state(source: Extremes, swarm: VirtualSwarm) -> None:
    """Add the values that the peers know now."""
    peers = swarm.peers.values()
    round = max(peer.progress.round for peer in peers)
    source.numbers = [round, round + 1, swarm.network.now_s()]
    snapshots = [ref.root for peer in peers for ref in peer.session.announcement.snapshots]
    source.texts = [*snapshots, *swarm.signed.manifest.blobs, *(key_of(name).peer_id for name in swarm.peers), "0.0.1"]


@examples(15)
@given(data=st.data(), length=st.sampled_from(LENGTHS))
def test_manifests(run: Run, data: st.DataObject, length: dict[str, int]) -> None:
    settings = data.draw(changed_settings(run[0].manifest, ["sync", "data", "inner", "tokenizer", "initial_state"]))
    try:
        hostile = changed(changed(run, inner__steps_grow=True, **length), **settings)
    except ValidationError:
        reject()
    with new_folder() as folder:
        swarm = VirtualSwarm(hostile, folder)
        run_virtual(check_volunteers(swarm, {"a": ticket(), "b": public_ticket(swarm)}, num_heartbeats=5))


@examples(6)
@given(source=extremes(), length=st.sampled_from(LENGTHS))
def test_control_records_and_data_plans(run: Run, source: Extremes, length: dict[str, int]) -> None:
    with new_folder() as folder:
        swarm = VirtualSwarm(changed(run, inner__steps_grow=True, **length), folder)
        invitations = {"a": ticket(), "b": public_ticket(swarm)}
        run_virtual(check_volunteers(swarm, invitations, num_heartbeats=12, attack=partial(amend, swarm, source)))


async def amend(swarm: VirtualSwarm, source: Extremes) -> None:
    """Sign a control record in which one more field is extreme."""
    learn_state(source, swarm)
    control = swarm.peers["a"].node.facts.control
    name = source.random.choice(["data", *sorted(set(Control.model_fields) - {"run", "number", "revoked"})])
    field = Control.model_fields[name]
    value = extreme_data(swarm, source) if name == "data" else source.value(field.annotation, field.metadata)
    signed = pack_control(control.model_copy(update={name: value, "number": control.number + 1}), ORGANISER)
    for peer in swarm.peers.values():
        with contextlib.suppress(ProtocolError):
            peer.node.facts.update(signed)


def extreme_data(swarm: VirtualSwarm, source: Extremes) -> DataChange:
    """The lists of shards are real, so that the peers follow the plan."""
    data = swarm.signed.manifest.data
    parts = [source.instance(DataPart, index=data.index, num_shards=data.num_shards) for _ in range(3)]
    plan = source.instance(DataPlan, datasets=[source.instance(Dataset, parts=[part]) for part in parts])
    (blob,) = {swarm.store(name).put(encode_message(plan)) for name in swarm.peers}
    return source.instance(DataChange, plan=blob)


@pytest.mark.parametrize("is_trusted", [False, True])
@examples(3)
@given(source=extremes(), length=st.sampled_from(LENGTHS))
def test_records_and_messages(run: Run, is_trusted: bool, source: Extremes, length: dict[str, int]) -> None:
    async def play(swarm: VirtualSwarm) -> list[str]:
        invited = ticket("hostile") if is_trusted else public_ticket(swarm, "hostile")
        store = BlobStore(swarm.folder("hostile"))
        members = [HostileMember(swarm, identity(700 + number), invited=invited, store=store) for number in range(2)]
        for member in members:
            member.transport.handle(TIME_PROTOCOL, partial(tell_time, source))
            for protocol in (PROTOCOL, MIXED_PROTOCOL):
                member.transport.handle(protocol, partial(answer_proposal, member, source))

        async def attack() -> None:
            learn_state(source, swarm)
            source.texts = [*source.texts, store.put(b"junk"), members[0].key.peer_id]
            for member in members:
                await publish_record(member, source)
                await send_request(member, source)

        async with swarm.organiser(), online(members):
            invitations = {"a": ticket(), "b": public_ticket(swarm)}
            return await check_volunteers(swarm, invitations, num_heartbeats=16, attack=attack)

    with new_folder() as folder:
        refusals = run_virtual(
            play(VirtualSwarm(changed(run, inner__steps_grow=True, sync__round_s=6.0, **length), folder))
        )
    assert is_trusted or not refusals, "a public member has made a volunteer leave"


async def publish_record(member: HostileMember, source: Extremes) -> None:
    partner = {"state": "training", "num_rollbacks": 0} if source.random.random() < 0.85 else {}
    await member.publish(source.instance(FullModelRecord, **member.required_fields(), **partner))


async def send_request(member: HostileMember, source: Extremes) -> None:
    proposal = source.instance(Propose, run=member.required_fields()["run"])
    requests = [(PROTOCOL, proposal), (MIXED_PROTOCOL, proposal), (BLOB_PROTOCOL, source.instance(BlobRequest))]
    protocol, request = source.random.choice(requests)
    target = source.random.choice([key_of("a"), key_of("b"), ORGANISER]).peer_id
    with contextlib.suppress(LlmNodeError, TimeoutError):
        async with asyncio.timeout(0.5), await member.transport.open(target, protocol) as stream:
            await write_message(stream, request)
            await stream.read_exactly(1)


async def tell_time(source: Extremes, stream: Stream) -> None:
    await read_message(stream, TimeRequest)
    await write_message(stream, source.instance(TimeReply))


async def answer_proposal(member: HostileMember, source: Extremes, stream: Stream) -> None:
    """Complete an exchange, with extreme values wherever the protocol leaves a choice."""
    proposal = await read_message(stream, Propose)
    acceptance = {"accepted": True, "reason": None, "attempt": proposal.expected_attempt}
    answer = source.instance(Answer, **(acceptance if source.random.random() < 0.8 else {}))
    await write_message(stream, answer)
    received = await read_message(stream, Offer)
    size = received.num_bytes
    payload = source.random.choice([source.random.randbytes(size), bytes(size), b"\x7f" * size, b"\xff" * size])
    offer = source.instance(
        Offer,
        run=received.run,
        attempt=answer.attempt,
        sender=member.key.peer_id,
        receiver=stream.peer,
        sender_nonce=answer.nonce,
        receiver_nonce=proposal.nonce,
        num_bytes=size,
        digest=payload_hash(payload).digest(),
    )
    signature = member.key.sign("exchange-offer", offer.statement())
    await write_message(stream, offer.model_copy(update={"signature": signature}))
    await write_bulk(stream, payload)
    await read_bulk(stream, size)
    digest = received.statement_hash()
    await write_message(stream, Ack(offer_hash=digest, signature=member.key.sign("exchange-ack", digest)))
    await read_message(stream, Ack)
