"""Limits the timeouts that the user has set for the Hugging Face Hub.

Behind a slow mirror, they may be set to decades. httpcore2 2.19 then cannot connect, because `epoll` waits at most 24 days.
"""

import os

_MAX_TIMEOUT_S = 1_000_000


def limit_hub_timeouts() -> None:
    """Call this before huggingface_hub is imported, which reads the variables once."""
    for name in ("HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"):
        if (seconds := os.environ.get(name, "")).isdecimal() and int(seconds) > _MAX_TIMEOUT_S:
            os.environ[name] = str(_MAX_TIMEOUT_S)
