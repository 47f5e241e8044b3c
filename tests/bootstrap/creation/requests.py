"""Requests for tiny runs."""

from pathlib import Path
from typing import Any

from bootstrap.creation.run_request import RunRequest
from tests.node.runs import TINY
from tests.protocol.samples import ORGANISER


def request(folder: Path, *, settings: dict[str, Any] | None = None, **changes: Any) -> RunRequest:
    fields: dict[str, Any] = {
        "name": "tiny",
        "organiser": ORGANISER.peer_id,
        "model": "1m",
        "data": [str(folder)],
        "heldout_tokens": 512,
    }
    return RunRequest(**{**fields, "overrides": TINY | (settings or {}), **changes})
