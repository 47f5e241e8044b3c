"""The pauses before a failed download of data or of a model is tried again."""

import sys
import time
from collections.abc import Mapping
from contextlib import suppress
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

    The Hub has the time in `RateLimit` instead of `Retry-After`.
    """
    if status not in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE):
        return None
    from huggingface_hub.utils import parse_ratelimit_headers  # type: ignore[attr-defined]
    from urllib3 import HTTPHeaderDict, Retry
    from urllib3.exceptions import InvalidHeader

    with suppress(InvalidHeader, ValueError, OverflowError):
        return Retry().parse_retry_after(HTTPHeaderDict(headers).get("Retry-After", ""))
    if status == HTTPStatus.SERVICE_UNAVAILABLE:
        return None
    return limit.reset_in_seconds if (limit := parse_ratelimit_headers(headers)) else 0.0
