"""The status page and its HTTP interfaces. They need no other server, and can safely be public.

    GET /                 the page
    GET /static/*         its scripts, style and chart library
    GET /api/v1/status    the status document as JSON
    GET /api/v1/curve.csv the losses over time and tokens
    GET /metrics          the same numbers for Prometheus (node/status/metrics.py)
    /api/v1/node          the owner's limits and pause, only for the local machine (node/status/own_node.py)

No other request can change anything. Headers are limited to 8 KiB and must arrive within 5 s. Peers choose the names in the
document, and influence the samples. So the page writes them with `textContent` only, and a Content-Security-Policy also
forbids inline scripts.
"""

import errno
import logging
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.typedefs import Handler

from node.status.document import encode_document
from node.status.metrics import encode_metrics
from node.status.own_node import NODE_PATH, OwnNode, OwnNodeRoutes
from node.status.timeline import encode_csv
from protocol.errors import UserError

MAX_HEADER_BYTES = 8192
HEADER_TIMEOUT_S = 5.0
"""A connection is closed if no complete request headers arrive within this time."""

CONTENT_SECURITY_POLICY = "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
_HEADERS = {
    "Content-Security-Policy": CONTENT_SECURITY_POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-cache",
}
_FOLDER = Path(__file__).with_name("static")
_FILES = {
    str(path.relative_to(_FOLDER))
    for path in _FOLDER.rglob("*")
    if path.suffix in (".html", ".js", ".css", ".svg", ".txt")
}
_REQUEST_LOG = logging.getLogger(f"{__name__}.requests")
"""The logger for errors in aiohttp, without those that are caused by malformed requests."""
_REQUEST_LOG.addFilter(lambda record: not (record.exc_info and isinstance(record.exc_info[1], HttpProcessingError)))

GetDocument = Callable[[], dict[str, Any]]


@asynccontextmanager
async def serve_web(
    host: str, port: int, get_document: GetDocument, *, node: OwnNode | None = None
) -> AsyncIterator[str]:
    """Serve the page while the context is open.

    Args:
        port: TCP port, 0 for any free one.
        get_document: returns the current status document, which must not be changed afterwards; called for each request.
        node: the peer that serves the page; None on a bootstrap node.

    Yields:
        The URL of the page.

    Raises:
        UserError: the server cannot listen on this address and port.
    """
    runner = web.AppRunner(
        _Site(get_document).application(node),
        access_log=None,
        logger=_REQUEST_LOG,
        # aiohttp starts this timeout when a connection opens and after each response, and stops it when all headers of
        # a request have arrived. So it also limits the time for sending headers.
        keepalive_timeout=HEADER_TIMEOUT_S,
        max_line_size=MAX_HEADER_BYTES,
        max_field_size=MAX_HEADER_BYTES,
        max_headers=64,
        handler_cancellation=True,
        shutdown_timeout=1.0,
    )
    await runner.setup()
    try:
        try:
            await web.TCPSite(runner, host, port).start()
        except (OSError, OverflowError) as error:
            raise _listen_error(host, port, error) from None
        yield _url(host, int(runner.addresses[0][1]))
    finally:
        await runner.cleanup()


def _url(host: str, port: int) -> str:
    if host in ("", "0.0.0.0", "::"):
        host = socket.gethostname()  # browsers cannot connect to a wildcard address
    return f"http://[{host}]:{port}/" if ":" in host else f"http://{host}:{port}/"


def _listen_error(host: str, port: int, error: OSError | OverflowError) -> UserError:
    where = f"{host}:{port}"
    number = error.errno if isinstance(error, OSError) else None
    if number == errno.EADDRINUSE:
        return UserError(f"HTTP address {where} is already in use; stop the other program or choose another port")
    if number == errno.EACCES:
        return UserError(f"HTTP address {where} needs administrator rights; choose a port above 1023")
    return UserError(f"cannot listen on HTTP address {where} ({error}); use an address of this machine")


class _Site:
    """The handlers of all requests."""

    def __init__(self, get_document: GetDocument) -> None:
        self._get_document = get_document
        self._document: dict[str, Any] | None = None
        self._json = b""

    def application(self, node: OwnNode | None) -> web.Application:
        app = web.Application(middlewares=[_refuse_unwanted])
        app.on_response_prepare.append(_add_headers)
        app.router.add_get("/", self._file)
        app.router.add_get("/static/{name:.+}", self._file)
        app.router.add_get("/api/v1/status", self._status)
        app.router.add_get("/metrics", self._metrics)
        app.router.add_get("/api/v1/curve.csv", self._csv)
        OwnNodeRoutes(node).add_to(app.router)
        return app

    async def _file(self, request: web.Request) -> web.StreamResponse:
        name = request.match_info.get("name", "index.html")
        if name not in _FILES:
            raise web.HTTPNotFound(text="not found")
        return web.FileResponse(_FOLDER / name)

    async def _status(self, _request: web.Request) -> web.StreamResponse:
        document = self._get_document()
        if document is not self._document:  # each document is encoded once
            self._document = document
            self._json = encode_document(document)
        response = web.Response(body=self._json, content_type="application/json", charset="utf-8")
        response.enable_compression()  # with 300 peers, the document has 120 kB
        return response

    async def _csv(self, _request: web.Request) -> web.StreamResponse:
        return web.Response(text=encode_csv(self._get_document()), content_type="text/csv")

    async def _metrics(self, _request: web.Request) -> web.StreamResponse:
        text = encode_metrics(self._get_document())
        return web.Response(body=text, headers={"Content-Type": "text/plain; version=0.0.4; charset=utf-8"})


@web.middleware
async def _refuse_unwanted(request: web.Request, handler: Handler) -> web.StreamResponse:
    if request.method not in ("GET", "HEAD") and not request.path.startswith(f"{NODE_PATH}/"):
        raise web.HTTPMethodNotAllowed(request.method, ("GET", "HEAD"))
    # aiohttp limits the size of each header, but not their total size.
    if sum(len(name) + len(value) + 4 for name, value in request.raw_headers) > MAX_HEADER_BYTES:
        raise web.HTTPRequestHeaderFieldsTooLarge(text="request headers exceed 8 KiB")
    return await handler(request)


async def _add_headers(_request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(_HEADERS)
