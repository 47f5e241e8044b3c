"""The event log, which passes a node's events to listeners and appends them to a file."""

import contextlib
from collections.abc import Callable
from pathlib import Path

from node.events.disk import DiskFailed, DiskRecovered
from node.events.event import NodeEvent
from protocol.helpers.state_files import report_damage, set_aside

Listener = Callable[[NodeEvent], None]

MAX_LOG_BYTES = 16 << 20


class EventLog:
    """Passes events to listeners and, after `write_to`, appends them to a file."""

    def __init__(self) -> None:
        self._path: Path | None = None
        self._listeners: list[Listener] = []
        self._unwritable: set[Path] = set()

    def listen(self, listener: Listener) -> None:
        """Call `listener` for every event from now on."""
        self._listeners.append(listener)

    def write_to(self, path: Path) -> None:
        """From now on, append events to the file `path`. At 16 MiB it is renamed and replaces the file with the suffix
        `.old`."""
        self._path = path
        with contextlib.suppress(OSError):
            if path.is_file() and (not (content := path.read_bytes()).endswith(b"\n") or b"\0" in content):
                set_aside(path)
                report_damage(path, "a new log begins")

    def emit(self, event: NodeEvent) -> None:
        """Report an event. A full disk raises no error, because training can continue without a log."""
        for listener in self._listeners:
            listener(event)
        if self._path is None:
            return
        try:
            if self._path.exists() and self._path.stat().st_size > MAX_LOG_BYTES:
                self._path.replace(self._path.with_suffix(".old"))
            with self._path.open("a") as file:
                file.write(event.json_line())
        except OSError as error:
            self.note_disk(self._path, error)
        else:
            self.note_disk(self._path, None)

    def note_disk(self, path: Path, problem: OSError | str | None) -> None:
        """Emit one `DiskFailed` when a file can no longer be written, and one `DiskRecovered` when it can again.

        Args:
            problem: why the last attempt to write the file failed; None if it succeeded.
        """
        if problem is None and path in self._unwritable:
            self._unwritable.discard(path)  # another thread may have been first
            self.emit(DiskRecovered(path=str(path)))
        elif problem is not None and path not in self._unwritable:
            self._unwritable.add(path)
            reason = problem if isinstance(problem, str) else problem.strerror or type(problem).__name__
            self.emit(DiskFailed(path=str(path), reason=reason))
