"""Pipeline machines survive extreme records, tasks, copies of stages and control records.

Invented messages would be refused at the first check. So real machines train and hand over their stages, and some
fields of what they send are replaced. All members of a pipeline are trusted, so they may stall it, but not crash it.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from random import Random
from typing import Any
from unittest import mock

import pytest
from hypothesis import given

from averaging.exchange import Answer, Propose
from node.pipeline.passes.codec import ActivationFormat, PayloadFormat
from node.pipeline.passes.links import Probe
from node.pipeline.passes.messages import EvaluationRequest, Notice, Reply, Task
from node.pipeline.planning.live_paths import PlannedPaths
from node.pipeline.stage_backup import StateReply
from node.status.document import encode_document, parse_document
from node.status.status_node import StatusNode
from node.swarm.announcement import Announcement
from protocol.errors import ProtocolError, UserError
from protocol.run.records import MAX_ROUND, PeerRecord, StageRecord
from protocol.simulated.virtual_time import run_virtual
from protocol.wire.messages import Message, decode_message, encode_message
from tests.bootstrap.stories import story, swarm_of
from tests.hostile.extremes import Extremes, examples, extremes
from tests.node.runs import Run, tiny_run
from tests.node.virtual_swarm import Room, VirtualSwarm
from tests.protocol.samples import ORGANISER

FALSIFIED = Task, Reply, Notice, EvaluationRequest, Probe, PlannedPaths, StateReply, Propose, Answer
KEPT_FIELDS = {"run", "peer", "role", "stage", "certificate", "sequence", "min_version", "revoked", "mirrors"}
"""With other values, the sender would only be ignored, or the receiver would leave or call a web server."""


@pytest.fixture(scope="module")
def two_layers(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return tiny_run(tmp_path_factory.mktemp("run"), model__num_layers=2)


def falsify[M: Message](message: M, source: Extremes) -> M:
    """A copy with an extreme value in one field, or in one of a nested message."""
    fields = type(message).model_fields
    names = sorted(fields.keys() - KEPT_FIELDS)
    nested = [name for name in names if isinstance(getattr(message, name), Message)]
    if nested and source.random.random() < 0.5:
        name = source.random.choice(nested)
        return message.model_copy(update={name: falsify(getattr(message, name), source)})
    name = source.random.choice(names)
    return message.model_copy(update={name: source.value(fields[name].annotation, fields[name].metadata)})


@contextlib.contextmanager
def false_records(change: Callable[[PeerRecord], PeerRecord]) -> Iterator[None]:
    """Change the records of the machine "liar" and of its stage peers."""
    make = Announcement.record

    def record(announcement: Announcement, *arguments: Any) -> PeerRecord:
        own = make(announcement, *arguments)
        assert decode_message(encode_message(own), type(own))
        return change(own) if own.name == "liar" else own

    with mock.patch.object(Announcement, "record", record):
        yield


@contextlib.contextmanager
def false_messages(source: Extremes) -> Iterator[None]:
    """Change some messages and payloads of all machines."""
    dice = source.random
    fractions = {kind: dice.choice([0.0, 0.0, 0.03, 0.2]) for kind in [*FALSIFIED, memoryview]}

    def encode(message: Message) -> bytes:
        return encode_message(falsify(message, source) if dice.random() < fractions.get(type(message), 0) else message)

    def with_false_end(encode_payload: Callable[..., memoryview]) -> Callable[..., memoryview]:
        def changed(*arguments: Any) -> memoryview:
            data = bytearray(encode_payload(*arguments))
            if dice.random() < fractions[memoryview]:
                size = dice.choice([len(data), len(data) // 7])  # the tokens are at the end
                data[-size:] = dice.choice([bytes(size), b"\xff" * size, b"\x80" * size, dice.randbytes(size)])
            return memoryview(data)

        return changed

    with (
        mock.patch("protocol.wire.messages.encode_message", encode),
        mock.patch.object(PayloadFormat, "encode", with_false_end(PayloadFormat.encode)),
        mock.patch.object(ActivationFormat, "encode", with_false_end(ActivationFormat.encode)),
    ):
        yield


async def hand_over_stages(swarm: VirtualSwarm, source: Extremes) -> None:
    """Three machines train, one leaves, and then it returns. They may also leave with a UserError."""
    dice = source.random
    swarm.rooms = {name: Room(num_stages=dice.choice([1, 1, 2])) for name in ("a", "b", "liar")}
    control_fraction = dice.choice([0.0, 0.0, 0.3])

    async def live(name: str) -> None:
        with contextlib.suppress(UserError):  # also in a group; the command prints the first one
            await swarm.live(name, step_s=0.5)

    async def watch(num_heartbeats: int) -> None:
        for _ in range(num_heartbeats):
            await asyncio.sleep(3.0)
            node = swarm.peers["b"].node
            progress = swarm.peers["b"].shown.progress
            roots = [ref.root for record in node.directory.trainers.values() for ref in record.snapshots]
            source.numbers = [progress.round, progress.iteration + 1, swarm.network.now_s()]
            source.texts = [*node.directory.all_records, *roots, *swarm.signed.manifest.blobs]
            assert isinstance(node, StatusNode)
            parse_document(encode_document(node.status()))
            if dice.random() < control_fraction:
                with contextlib.suppress(ProtocolError), (file := swarm.controls().file).locked() as control:
                    file.sign(falsify(control, source), ORGANISER)

    async with swarm.organiser(), story() as tasks:
        machines = {name: tasks.create_task(live(name)) for name in swarm.rooms}
        await watch(12)
        swarm.stop(leaver := dice.choice(["a", "liar"]))
        await watch(8)
        await machines[leaver]
        tasks.create_task(live(leaver))
        await watch(8)
        swarm.stop()


def play(run: Run, folders: pytest.TempPathFactory, source: Extremes) -> None:
    lengths: list[dict[str, Any]] = [{}, {"total_rounds": 10}, {"sync__total_tokens": 3000}]
    swarm = swarm_of(
        run,
        folders.mktemp("swarm"),
        pipeline__stages=2,
        pipeline__microbatches=2,
        tokenizer__chat_template=source.random.choice(["", "{{ messages }}"]),
        **source.random.choice(lengths),
    )
    seed = source.random.random()
    lie_s = source.random.choice([3.0, 15.0, 60.0])

    def change(record: PeerRecord) -> PeerRecord:
        """Each lie is repeated for `lie_s`, because machines act on many values only after a while."""
        lies = replace(source, random=Random(f"{seed}/{record.role}/{swarm.network.now_s() // lie_s}"))
        for _ in range(lies.random.choice([0, 2, 6, 12])):
            record = falsify(record, lies)
        return record

    with false_records(change), false_messages(source):
        run_virtual(hand_over_stages(swarm, source))


@pytest.mark.slow
@pytest.mark.expects_warning("broke the protocol", "gets no samples")  # a false control record can approve any blob
@examples(2)
@given(source=extremes())
def test_machines_survive_extreme_values(
    two_layers: Run, tmp_path_factory: pytest.TempPathFactory, source: Extremes
) -> None:
    play(two_layers, tmp_path_factory, source)


@pytest.mark.slow
def test_a_pipeline_trains_beyond_the_highest_iteration_of_a_record(
    two_layers: Run, tmp_path_factory: pytest.TempPathFactory
) -> None:
    swarm = swarm_of(two_layers, tmp_path_factory.mktemp("swarm"), pipeline__stages=2, pipeline__microbatches=1)
    swarm.assign_stages(a=0, liar=1)

    def at_limit(record: PeerRecord) -> PeerRecord:
        return record.model_copy(update={"iteration": MAX_ROUND}) if isinstance(record, StageRecord) else record

    async def train() -> None:
        async with story() as tasks:
            swarm.start(tasks, "liar", "a", step_s=0.2)
            await swarm.until("a", "iteration", number=MAX_ROUND + 5, returned=1)
            swarm.stop()

    with false_records(at_limit):
        run_virtual(train())
