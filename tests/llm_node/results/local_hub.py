"""A local server that answers the requests with which `huggingface_hub` uploads a model."""

import base64
import hashlib
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

TOKEN = "hf_test"


class LocalHub(HTTPServer):
    """It has room for one repository, me/model."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"http://127.0.0.1:{self.server_port}"
        self.is_private: bool | None = None
        """None until the repository exists."""
        self.files: dict[str, bytes] = {}
        self.fails_commits = False
        self._large: dict[str, bytes] = {}

    def answer(self, path: str, body: bytes) -> tuple[int, object]:
        if path == "/api/repos/create":
            return self._create(json.loads(body))
        if path.startswith("/api/models/other/"):
            return 404, {"error": "not found"}
        if path == "/api/models/me/model":
            return 200, {"id": "me/model", "private": self.is_private}
        if "/commit/" in path and self.fails_commits:
            return 400, {"error": "broken off"}
        if "/preupload/" in path:
            modes = {file["path"]: "lfs" if file["size"] > 30_000 else "regular" for file in json.loads(body)["files"]}
            return 200, {"files": [{"path": name, "uploadMode": modes[name], "shouldIgnore": False} for name in modes]}
        if path.endswith("/objects/batch"):
            actions = {"actions": {"upload": {"href": f"{self.address}/large"}}}
            return 200, {"objects": [upload | actions for upload in json.loads(body)["objects"]]}
        if path == "/large":
            self._large[hashlib.sha256(body).hexdigest()] = body
        elif "/tree/" in path:
            return 200, [
                {"type": "file", "path": name, "size": 0, "oid": ""} for name in [".gitattributes", *self.files]
            ]
        elif "/commit/" in path:
            for line in map(json.loads, body.splitlines()):
                self._commit(line["key"], line["value"])
            return 200, {"commitUrl": f"{self.address}/me/model/commit/{'0' * 40}", "commitOid": "0" * 40}
        return 200, {}

    def _create(self, request: dict[str, Any]) -> tuple[int, object]:
        if request["organization"] not in ("me", None):
            return 403, {"error": "no rights"}
        address = {"url": f"{self.address}/me/model"}
        if self.is_private is not None:
            return 409, address
        self.is_private = bool(request.get("private")) or request.get("visibility") == "private"
        return 200, address

    def _commit(self, kind: str, value: dict[str, str]) -> None:
        if kind == "file":
            self.files[value["path"]] = base64.b64decode(value["content"])
        elif kind == "lfsFile":
            self.files[value["path"]] = self._large[value["oid"]]
        elif kind == "deletedFile":
            del self.files[value["path"]]


class _Handler(BaseHTTPRequestHandler):
    server: LocalHub

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        is_allowed = self.path == "/large" or self.headers.get("Authorization") == f"Bearer {TOKEN}"
        status, answer = self.server.answer(self.path, body) if is_allowed else (401, {"error": "unknown token"})
        data = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    do_POST = do_PUT = do_GET

    def log_message(self, *_arguments: object) -> None:
        """Print nothing."""


@contextmanager
def local_hub() -> Iterator[LocalHub]:
    with LocalHub() as hub:
        threading.Thread(target=hub.serve_forever, args=(0.01,)).start()
        try:
            yield hub
        finally:
            hub.shutdown()
