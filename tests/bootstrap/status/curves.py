"""Inputs for the curves of a run, and a reader for the files of TensorBoard."""

import struct
from collections.abc import Iterator
from pathlib import Path

from tensorboardX.proto.event_pb2 import Event, SessionLog
from tensorboardX.record_writer import masked_crc32c

from node.status.document import Curve, SwarmStatus
from node.status.timeline import Timeline
from protocol.run.control import Approved
from protocol.run.records import SnapshotRef
from tests.node.status.samples import document_of, record, replaced, rolled_back


def swarm(round: int, loss: float = 3.0) -> SwarmStatus:
    losses = {"train_loss": loss, "heldout_loss": loss + 0.5, "heldout_round": round}
    return document_of(record(1, round=round, run_started_at_s=None, gradient_norm=1.5, **losses)).swarm


def rolled_back_run() -> Iterator[tuple[SwarmStatus, Curve, list[tuple[int, float]]]]:
    """A run that is rolled back, returns to a discarded checkpoint, and begins again. Yields the status of each heartbeat,
    and the training losses of the model that goes on."""
    timeline = Timeline(None)
    first = [(round, 3.0) for round in range(5)]
    branches = [(0, None, [], 3.0), (2, 3.0, first[:2], 2.0), (4, 5.0, first[:4], 1.0), (0, None, [], 4.0)]
    for number, (start, approved_at_s, kept, loss) in enumerate(branches):
        now_s = 10.0 * number
        timeline.note_rollbacks(rolled_back(start, approved_at_s=approved_at_s, num_rollbacks=number), now_s=now_s)
        timeline.add_point(idle := replaced(document_of().swarm, round=start), now_s=now_s)
        yield idle, timeline.curve(), kept
        for round in range(start, start + 5):
            timeline.add_point(swarm(round, loss), now_s=now_s + round - start + 1)
            kept = [*kept, (round, loss)]
            yield swarm(round, loss), timeline.curve(), kept


def approved(round: int) -> Approved:
    return Approved(parts=[SnapshotRef(round=round, root="ab" * 32)], loss=2.5)


def curves(folder: Path) -> dict[str, list[tuple[int, float]]]:
    """The points that TensorBoard shows for each tag."""
    points: list[tuple[str, int, float]] = []
    for path in sorted(folder.glob("*/events.out.tfevents.*")):
        data = path.read_bytes()
        while data:
            size, of_size = struct.unpack_from("<QI", data)
            body, of_body = struct.unpack_from(f"<{size}sI", data, 12)
            assert (of_size, of_body) == (masked_crc32c(data[:8]), masked_crc32c(body))
            data = data[size + 16 :]
            event = Event.FromString(body)
            if event.session_log.status == SessionLog.START:
                points = [point for point in points if point[1] < event.step]
            points += [(value.tag, event.step, value.simple_value) for value in event.summary.value]
    return {tag: [point[1:] for point in points if point[0] == tag] for tag, _, _ in points}
