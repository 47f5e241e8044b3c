"""A local server that answers like the Hugging Face Hub, for the real `huggingface_hub`."""

import hashlib
import json
import math
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Literal

import pytest

NAME = "owner/model"
COMMIT = "c" * 40


class FakeHub(ThreadingHTTPServer):
    """Serves `files` as the model NAME. A mirror does not list them, and a proxy that is down may hang or disconnect."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.files: dict[str, bytes] = {}
        self.state: Literal["up", "mirror", "hangs", "disconnects"] = "up"
        self.is_gated = False
        """If so, only requests with a token get files."""
        self.refusal: tuple[int, dict[str, str]] | None = None
        """The status and the headers of the next `num_refusals` responses."""
        self.num_refusals = math.inf
        self.max_range_bytes: int | None = None
        """A longer range breaks off."""
        self.sent_bytes = 0
        self.paths: list[str] = []
        self.ended = threading.Event()


class _Handler(BaseHTTPRequestHandler):
    server: FakeHub

    def do_GET(self) -> None:
        hub = self.server
        if hub.state == "hangs":
            hub.ended.wait()
        if hub.state in ("hangs", "disconnects"):
            return
        if hub.refusal and hub.num_refusals:
            hub.num_refusals -= 1
            self.send_response(hub.refusal[0])
            for header in hub.refusal[1].items():
                self.send_header(*header)
            self.end_headers()
            return
        path = self.path.partition("?")[0]
        hub.paths.append(path)
        body = hub.files.get(path.rpartition("/")[2]) if path.startswith(f"/{NAME}/resolve/") else None
        if path.startswith(f"/api/models/{NAME}") and hub.state == "up":
            tree = [{"type": "file", "path": name, "size": len(data), "oid": name} for name, data in hub.files.items()]
            info = {"id": NAME, "sha": COMMIT, "siblings": [{"rfilename": name} for name in hub.files]}
            body = json.dumps(tree if "/tree/" in path else info).encode()
        if hub.is_gated and "Authorization" not in self.headers:
            self.send_error(401)
            return
        span = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        if body and span:
            body = body[int(span[1]) : int(span[2]) + 1][: hub.max_range_bytes]
        self.send_response(404 if body is None else 206 if span else 200)
        if body is None and "/resolve/" in path:
            self.send_header("X-Error-Code", "EntryNotFound")
        self.send_header("X-Repo-Commit", COMMIT)
        self.send_header("ETag", hashlib.sha256(body or b"").hexdigest())
        self.send_header("Content-Length", str(len(body or b"")))
        self.end_headers()
        if self.command == "GET":
            hub.sent_bytes += len(body or b"")
            self.wfile.write(body or b"")

    do_HEAD = do_GET

    def log_message(self, *_args: object) -> None:
        pass


@contextmanager
def fake_hub(cache: Path) -> Iterator[FakeHub]:
    """Direct `huggingface_hub` to a new server and an empty cache."""
    from huggingface_hub import constants, hf_api

    with FakeHub() as hub, pytest.MonkeyPatch.context() as patch:
        address = f"http://127.0.0.1:{hub.server_port}"
        patch.setattr(constants, "ENDPOINT", address)
        patch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", address + "/{repo_id}/resolve/{revision}/{filename}")
        patch.setattr(constants, "HF_HUB_CACHE", str(cache))
        patch.setattr(constants, "HF_HUB_OFFLINE", False)
        patch.setattr(hf_api.api, "endpoint", address)
        threading.Thread(target=hub.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield hub
        finally:
            hub.ended.set()
            hub.shutdown()
