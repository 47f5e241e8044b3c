"""The status page and its HTTP interfaces. They need no other server.

    GET /                 the page
    GET /static/*         its scripts, style and chart library
    GET /api/v1/status    the status document as JSON
    GET /api/v1/curve.csv the losses over time and tokens
    GET /metrics          the same numbers for Prometheus
    GET /api/v1/view      what depends on the viewer (node/status/page_view.py)
    /api/v1/node/*        the owner's pause, only for the local machine (node/status/own_node.py)

No other request can change anything. Headers are limited to 8 KiB and must arrive within 5 s. Peers choose the names in the
document, and influence the samples. So the page writes them with `textContent` only, and a Content-Security-Policy also
forbids inline scripts.

The page has no password. It answers only under its own host names (page_address.py). A volunteer should not publish a run by
mistake, so a peer's page of a run that is not open answers only private networks, and shows samples only to its own machine.
"""

import csv
import errno
import io
import logging
import socket
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.typedefs import Handler
from prometheus_client import Metric, generate_latest
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from node.status.document import Curve, StatusDocument, encode_document
from node.status.own_node import NODE_PATH, OwnNode, OwnNodeRoutes, is_from_private_network, is_from_this_machine
from node.status.page_address import is_own_host
from node.status.page_view import PageView
from protocol.deadlines import QUICK_REPLY_S
from protocol.errors import UserError

MAX_HEADER_BYTES = 8192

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
_CSV_COLUMNS = ("round", "tokens", "tokens_per_s", "training", "train_loss", "heldout_loss", "heldout_round")
_SWARM_GAUGES = {
    "peers": "Trainers with a recent record",
    "training": "Trainers that are training",
    "paused": "Trainers that stand by, or that their owners' limits have paused",
    "epochs": "How often the trusted and verified peers have used the data",
    "run_left_s": "Seconds until the run has its final model",
    "train_loss": "Median training loss{loss_unit}",
    "round": "Round that half of the trainers have reached",
    "tokens_per_s": "{Unit} trained per second by all live peers",
    "heldout_loss": "Mean held-out loss{loss_unit} at the newest measured round",
    "tokens": "{Unit} trained in this run",
    "claimed_tokens": "{Unit} that all contributors claim, including unverified ones",
    "done_fraction": "Fraction of the run that is done",
    "exchanges_ok": "Averages in this run; both partners count each",
    "exchanges_failed": "Exchanges without an average in this run",
    "sent_bytes": "Payload bytes sent in this run",
    "received_bytes": "Payload bytes received in this run",
}
_STAGE_GAUGES = {
    "peers": "Machines that hold a pipeline stage",
    "microbatches_per_s": "Forward passes per second that the peers of the stage can do together",
}
_PEER_GAUGES = {
    "round": "Round the peer is in",
    "tokens_per_s": "{Unit} trained per second",
    "train_loss": "Training loss{loss_unit}",
    "heldout_loss": "Held-out loss{loss_unit}",
    "age_s": "Seconds since the peer's newest record arrived",
}

GetDocument = Callable[[], StatusDocument]


@asynccontextmanager
async def serve_web(
    host: str,
    port: int,
    get_document: GetDocument,
    *,
    names: tuple[str, ...] = (),
    node: OwnNode | None = None,
    is_private: Callable[[], bool] = lambda: False,
    pasteable: Callable[[str], str] = str,
) -> AsyncIterator[str]:
    """Serve the page while the context is open.

    Args:
        port: TCP port, 0 for any free one.
        get_document: returns the current status document; called for each request.
        names, pasteable: see `PageAddress`.
        node: the peer that serves the page; None on a bootstrap node.
        is_private: returns whether this node may not publish the run.

    Yields:
        The URL of the page.

    Raises:
        UserError: the server cannot listen on this address and port.
    """
    view = PageView(get_document, node=node, pasteable=pasteable)
    runner = web.AppRunner(
        _Site(get_document, names=(_host_in_url(host), *names), is_private=is_private).application(node, view),
        access_log=None,
        logger=_REQUEST_LOG,
        # aiohttp starts this timeout when a connection opens and after each response, and stops it when all headers of
        # a request have arrived. So it also limits the time for sending headers.
        # This also closes a connection whose request headers are not complete in time.
        keepalive_timeout=QUICK_REPLY_S,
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
        yield _url(_host_in_url(host), int(runner.addresses[0][1]))
    finally:
        try:
            await view.say_farewell()
        finally:
            await runner.cleanup()


def _host_in_url(host: str) -> str:
    return socket.gethostname() if host in ("", "0.0.0.0", "::") else host  # browsers cannot connect to a wildcard


def _url(host: str, port: int) -> str:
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

    def __init__(self, get_document: GetDocument, *, names: tuple[str, ...], is_private: Callable[[], bool]) -> None:
        self._get_document = get_document
        self._names = names
        self._is_private = is_private
        self._document: StatusDocument | None = None
        self._json = b""

    def application(self, node: OwnNode | None, view: PageView) -> web.Application:
        app = web.Application(middlewares=[_refuse_unwanted, self._refuse_strangers])
        app.on_response_prepare.append(_add_headers)
        app.router.add_get("/", self._file)
        app.router.add_get("/static/{name:.+}", self._file)
        app.router.add_get("/api/v1/status", self._status)
        app.router.add_get("/metrics", self._metrics)
        app.router.add_get("/api/v1/curve.csv", self._csv)
        OwnNodeRoutes(node).add_to(app.router)
        view.add_to(app.router)
        return app

    @web.middleware
    async def _refuse_strangers(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if not is_own_host(request.headers.get("Host", "localhost"), self._names):  # browsers always send the header
            raise web.HTTPForbidden(
                text="this page does not answer under this host name; use localhost or an IP address, or start the node "
                "with --http HOST:PORT,NAME to allow the name"
            )
        if self._is_private() and not is_from_private_network(request):
            raise web.HTTPForbidden(
                text="this run is not open, so a peer shows it only to private networks, and not through a proxy; its "
                "organiser can publish the page of the bootstrap node"
            )
        return await handler(request)

    async def _file(self, request: web.Request) -> web.StreamResponse:
        name = request.match_info.get("name", "index.html")
        if name not in _FILES:
            raise web.HTTPNotFound(text="not found")
        return web.FileResponse(_FOLDER / name)

    async def _status(self, request: web.Request) -> web.StreamResponse:
        document = self._get_document()
        if self._is_private() and not is_from_this_machine(request):
            document = document.model_copy(update={"samples": []})
        if document is not self._document:  # each document is encoded once
            self._document = document
            self._json = encode_document(document)
        response = web.Response(body=self._json, content_type="application/json", charset="utf-8")
        response.enable_compression()  # with 300 peers, the document has 120 kB
        return response

    async def _csv(self, _request: web.Request) -> web.StreamResponse:
        return web.Response(text=encode_csv(self._get_document().curve), content_type="text/csv")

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


def encode_csv(curve: Curve) -> str:
    """The curve of the model that goes on, as CSV. It has no names, because a spreadsheet could run them as formulas."""
    text = io.StringIO()
    writer = csv.writer(text)
    writer.writerow(["time", *_CSV_COLUMNS])
    for point in curve.kept_points:
        time = datetime.fromtimestamp(point.at_s, UTC).isoformat(timespec="seconds")
        writer.writerow([time, *(getattr(point, name) for name in _CSV_COLUMNS)])
    return text.getvalue()


def encode_metrics(document: StatusDocument) -> bytes:
    """The numbers of a status document in Prometheus's text format.

    The labels are peer ids and not names, because a peer could otherwise create any number of time series by changing its name.
    The names of the metrics are the same in every run. What `tokens` counts is in the label `unit` of `llm_node_run_info`.
    """
    return generate_latest(_DocumentCollector(document))


class _DocumentCollector(Collector):
    """Translates a status document into metrics."""

    def __init__(self, document: StatusDocument) -> None:
        self._document = document

    def collect(self) -> Iterator[Metric]:
        document = self._document
        run = document.run
        swarm = document.swarm
        peers = [peer for peer in document.peers if peer.state != "revoked"]
        info = GaugeMetricFamily("llm_node_run_info", "The run", labels=["run", "name", "partners", "unit"])
        info.add_metric([run.id, run.name, run.partners, run.unit], 1)
        yield info
        words = {
            "Unit": run.unit.capitalize(),
            "loss_unit": "" if run.is_custom else f" in nats per {'pair' if run.has_dpo else 'token'}",
        }
        for field, text in _SWARM_GAUGES.items():
            if (value := getattr(swarm, field)) is not None:
                yield GaugeMetricFamily(f"llm_node_swarm_{field}", text.format_map(words), value=value)
        for field, text in _STAGE_GAUGES.items():
            family = GaugeMetricFamily(f"llm_node_stage_{field}", text, labels=["stage"])
            for stage in document.stages:
                family.add_metric([str(stage.stage)], getattr(stage, field))
            yield family
        for field, text in _PEER_GAUGES.items():
            family = GaugeMetricFamily(f"llm_node_peer_{field}", text.format_map(words), labels=["peer", "role"])
            for peer in peers:
                if (value := getattr(peer, field)) is not None:
                    family.add_metric([peer.peer, peer.role], value)
            yield family
        states = GaugeMetricFamily(
            "llm_node_peer_state",
            "What a peer does, and why it adds less than others",
            labels=["peer", "state", "reason"],
        )
        for peer in peers:
            states.add_metric([peer.peer, peer.state, peer.reason or ""], 1)
        yield states
