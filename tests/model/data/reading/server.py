"""A web server on loopback that gives prepared answers."""

import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


@dataclass
class Page:
    body: bytes = b""
    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)
    authorization: str | None = None
    has_ranges: bool = True
    cut_at: int | None = None
    """The connection ends after this many bytes of the body."""
    then: Page | None = None
    """Replaces this page after one request."""


@contextmanager
def serving(pages: dict[str, Page], tls: ssl.SSLContext | None = None) -> Iterator[str]:
    """Yields the address. The keys of `pages` are paths without a query; "*" stands for all others."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            page = pages.get(self.path.partition("?")[0]) or pages.get("*") or Page(status=404)
            if page.then:
                pages[self.path] = page.then
            if page.authorization not in (None, self.headers.get("Authorization", "")):
                page = Page(status=401)
            if "Range" in self.headers and page.has_ranges:
                first, last = self.headers["Range"].removeprefix("bytes=").split("-")
                end = int(last) + 1 if last else len(page.body)
                headers = page.headers | {"Content-Range": f"bytes {first}-{end - 1}/{len(page.body)}"}
                page = Page(page.body[int(first) : end], 206, headers, cut_at=page.cut_at)
            self.send_response(page.status)
            for name, value in ({"Content-Length": str(len(page.body))} | page.headers).items():
                self.send_header(name, value)
            self.end_headers()
            with suppress(OSError):
                self.wfile.write(b"" if self.command == "HEAD" else page.body[: page.cut_at])

        do_HEAD = do_POST = do_GET

        def log_message(self, *arguments: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
