"""`--tensorboard FOLDER`: writes the run's curves as a TensorBoard event file, with the round as the step.

Each start of the node adds a file, and TensorBoard joins the files of a folder. After a rollback, a START event tells
TensorBoard to drop the rounds that were discarded.

tensorboardX encodes the events. Its `SummaryWriter` is not used: if the disk is full, its thread dies and the next calls
block forever.
"""

import os
import socket
import struct
import time
from pathlib import Path
from typing import Any

from tensorboardX.proto.event_pb2 import Event, SessionLog
from tensorboardX.record_writer import masked_crc32c
from tensorboardX.summary import scalar

from bootstrap.status.curves import CurveNews
from node.events import EventLog
from protocol.run.manifest import Manifest

MAX_UNWRITTEN_BYTES = 4 << 20
"""While the disk is full, this much is kept in memory. It is enough for about 10,000 rounds."""


class TensorBoardLog:
    """The curves of one run. They get their own subfolder of `folder`, so that TensorBoard can compare runs."""

    def __init__(self, folder: Path, manifest: Manifest, *, events: EventLog) -> None:
        name = f"events.out.tfevents.{int(time.time())}.{socket.gethostname()}.{os.getpid()}"
        self._path = folder / f"{manifest.name}-{manifest.run_id[:8]}" / name
        self._events = events
        self._unwritten = bytearray()
        self._add(file_version="brain.Event:2")

    def write(self, news: CurveNews) -> None:
        """Append these values to the file. A full disk causes only a warning."""
        if news.restart_round is not None:
            self._add(step=news.restart_round + 1, session_log=SessionLog(status=SessionLog.START))
        if len(self._unwritten) < MAX_UNWRITTEN_BYTES:
            for name, round, value in news.values:
                self._add(step=round, summary=scalar(name, value))
        if not self._unwritten:
            return
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            with self._path.open("ab", buffering=0) as file:
                while self._unwritten:  # a record that was cut off is completed later
                    del self._unwritten[: file.write(self._unwritten)]
        except OSError as error:
            self._events.note_disk(self._path, error)
        else:
            self._events.note_disk(self._path, None)

    def _add(self, **fields: Any) -> None:
        """Append an event as a TFRecord: its length and its bytes, each followed by a checksum."""
        data = Event(wall_time=time.time(), **fields).SerializeToString()
        for part in (struct.pack("<Q", len(data)), data):
            self._unwritten += part + struct.pack("<I", masked_crc32c(part))
