"""Inputs for the curves of a run, and a reader for the files of TensorBoard."""

import struct
from pathlib import Path

from tensorboardX.proto.event_pb2 import Event, SessionLog
from tensorboardX.record_writer import masked_crc32c

from node.status.document import SwarmStatus
from protocol.run.control import Approved
from protocol.run.records import SnapshotRef
from tests.node.status.samples import document_of, record


def swarm(round: int, loss: float = 3.0) -> SwarmStatus:
    losses = {"train_loss": loss, "heldout_loss": loss + 0.5, "heldout_round": round}
    return document_of(record(1, round=round, run_started_at_s=None, gradient_norm=1.5, **losses)).swarm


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
