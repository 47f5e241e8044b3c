"""The part of the page that depends on who is looking.

    GET /api/v1/view       the next step, and the owner's part of a peer's page (own_node.py)
    GET /api/v1/farewell   a WebSocket that sends the last status and view when the node stops

A page polls only every few seconds, and a hidden tab not at all. Without the farewell it would miss the end of the run,
because nodes exit then. Only pages on this machine get the socket, so that strangers cannot keep connections open.
"""

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import asdict
from typing import Any

from aiohttp import web

from node.status.document import StatusDocument
from node.status.next_step import Viewer, next_step, run_phase
from node.status.own_node import OwnNode, is_from_own_page, is_from_this_machine
from node.status.sentences import Part, parts_of, text_of
from protocol.deadlines import CLOSE_S


class PageView:
    """The handlers of these requests.

    Args:
        node: the peer that serves the page; None on a bootstrap node.
        pasteable: see `PageAddress`.
    """

    def __init__(
        self, get_document: Callable[[], StatusDocument], *, node: OwnNode | None, pasteable: Callable[[str], str]
    ) -> None:
        self._get_document = get_document
        self._node = node
        self._pasteable = pasteable
        self._sockets: set[web.WebSocketResponse] = set()

    def add_to(self, router: web.UrlDispatcher) -> None:
        router.add_get("/api/v1/view", self._show)
        router.add_get("/api/v1/farewell", self._keep_socket)

    async def say_farewell(self) -> None:
        """Call this before the server stops."""
        if not self._sockets:
            return
        document = self._get_document()
        message = {"status": document.model_dump(mode="json"), "view": self._view(document, is_local=True)}
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                for socket in list(self._sockets):
                    with contextlib.suppress(ConnectionError):
                        await socket.send_json(message)
                        await socket.close()

    async def _show(self, request: web.Request) -> web.StreamResponse:
        return web.json_response(self._view(self._get_document(), is_local=is_from_this_machine(request)))

    async def _keep_socket(self, request: web.Request) -> web.StreamResponse:
        if not is_from_own_page(request):
            raise web.HTTPForbidden(text="only a page on this machine can wait for the node to stop")
        socket = web.WebSocketResponse(timeout=1.0, max_msg_size=1024)
        await socket.prepare(request)
        self._sockets.add(socket)
        try:
            await socket.receive()  # the page sends nothing, so this waits until either side closes
        finally:
            self._sockets.discard(socket)
        return socket

    def _view(self, document: StatusDocument, *, is_local: bool) -> dict[str, Any]:
        own = self._node.status() if is_local and self._node is not None else None
        viewer: Viewer = "visitor" if not is_local else "organiser" if self._node is None else "volunteer"
        step = next_step(document, viewer, peer="" if own is None else own.peer)
        view = {"viewer": viewer, "phase": run_phase(document), "next_step": self._json(step.parts), "node": None}
        if own is None:
            return view
        # The node has written these sentences itself.
        sentences = {name: self._json(_split(getattr(own, name))) for name in ("why_paused", "standing_text")}
        sentences["change_limits"] = self._json(parts_of("Change them with `llm-node limits`."))
        if own.why_excluded:  # such a peer knows nothing about the run's present state
            view["next_step"] = self._json(_split(f"{own.why_excluded[0].upper()}{own.why_excluded[1:].rstrip('.')}."))
        return view | {"node": asdict(own) | sentences}

    def _json(self, parts: list[Part]) -> list[dict[str, str]]:
        """Only viewers on this machine get commands, so these may contain its paths."""
        return [
            {"kind": part.kind, "text": self._pasteable(text_of([part]))[1:-1] if part.kind == "command" else part.text}
            for part in parts
        ]


def _split(sentence: str) -> list[Part]:
    return parts_of(sentence.replace("{", "{{").replace("}", "}}"))
