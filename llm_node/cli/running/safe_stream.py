"""Output that keeps working after the terminal has been closed."""

import errno
import os
import signal
from typing import Any, TextIO, cast


def safe_stream(stream: TextIO) -> TextIO:
    """Wrap standard output or standard error for `rich.Console(file=...)`, so that writing never raises OSError.

    After the terminal is closed, or the program that reads the output through a pipe has ended, all text is dropped. In
    the second case this process also gets SIGTERM, so that it leaves the run properly.
    """
    return cast(TextIO, _SafeStream(stream))


class _SafeStream:
    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        try:
            self._stream.write(text)
            self._stream.flush()
        except OSError as error:  # after other errors, such as a full disk, the next write tries again
            if error.errno in (errno.EIO, errno.EPIPE):
                self._drop_all()
            if error.errno == errno.EPIPE:
                os.kill(os.getpid(), signal.SIGTERM)
        return len(text)

    def flush(self) -> None:
        """Do nothing, because `write` has already flushed. If that failed, flushing again would raise the error."""

    def _drop_all(self) -> None:
        """Redirect the stream to /dev/null. Otherwise Python fails at exit, when it writes the text that is still
        buffered."""
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, self._stream.fileno())
        os.close(nowhere)
