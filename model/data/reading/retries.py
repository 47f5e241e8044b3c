"""The pauses before a failed download of data or of a model is tried again."""

import re
import sys
import time
from collections.abc import Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime
from http import HTTPStatus

RETRY_WAITS_S = 1.0, 5.0, 15.0
MAX_REQUESTED_WAIT_S = 600.0
"""The Hugging Face Hub counts requests in windows of five minutes."""


class DownloadRetries:
    """Counts the failures in a row. Make a new one whenever data has arrived."""

    def __init__(self) -> None:
        self._waits_s = iter(RETRY_WAITS_S)

    def wait(self, requested_s: float | None = None) -> bool:
        """Pause, at least for as long as the server has asked. Returns False instead if it is time to give up."""
        wait_s = next(self._waits_s, None)
        if wait_s is None or (requested_s or 0.0) > MAX_REQUESTED_WAIT_S:
            return False
        if requested_s is not None:
            wait_s = max(wait_s, requested_s)
            sys.stderr.write(f"The server asks for a pause; the download continues in {wait_s:.0f} s\n")
        time.sleep(wait_s)
        return True


def requested_wait_s(status: int, headers: Mapping[str, str]) -> float | None:
    """How long a server asks its client to wait; 0 if it names no time, and None if it does not ask for a pause.

    `Retry-After` has seconds or a date (RFC 9110, section 10.2.3). The Hub has the seconds in `RateLimit` instead.
    """
    values = {name.lower(): value.strip() for name, value in headers.items()}
    retry_after = values.get("retry-after", "")
    if status != HTTPStatus.TOO_MANY_REQUESTS and not (status == HTTPStatus.SERVICE_UNAVAILABLE and retry_after):
        return None
    if seconds := re.fullmatch(r"([0-9]+)", retry_after) or re.search(r"\bt=([0-9]+)", values.get("ratelimit", "")):
        return float(seconds[1])
    with suppress(ValueError, OverflowError):
        return max(0.0, parsedate_to_datetime(retry_after).timestamp() - time.time())
    return 0.0
