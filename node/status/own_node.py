"""The part of a peer's page that is only for its owner. page_view.py sends its `OwnNodeStatus`.

    POST /api/v1/node/pause[?hours=2]   pause until the owner resumes, or for some hours
    POST /api/v1/node/resume

A request counts as the owner's if it passes four checks:

1. It comes from a loopback address.
2. Its `Host` is `localhost` or a loopback address. Another site can let its own name resolve to 127.0.0.1 (DNS rebinding).
3. It has no sign of a reverse proxy, whose requests also come from this machine.
4. For POST and WebSockets, its `Origin` is this page. Browsers let any site send a POST anywhere, but they add that site's origin.
"""

import ipaddress
import math
import re
from dataclasses import dataclass
from typing import Protocol

from aiohttp import HttpVersion11, web

from protocol.errors import UserError

NODE_PATH = "/api/v1/node"
_LOCAL_HOST = re.compile(r"(localhost|127(\.[0-9]{1,3}){3}|\[::1\])(:[0-9]{1,5})?", re.IGNORECASE)
_PROXY_HEADERS = ("forwarded", "x-forwarded-", "x-real-ip", "via")


@dataclass(frozen=True, slots=True, kw_only=True)
class OwnNodeStatus:
    """What a peer shows its owner.

    Attributes:
        why_paused: why the limits want a pause, as a clause; empty if they do not.
        can_resume: whether the owner has asked for a pause.
        tokens: trained in this run, including earlier sessions.
        month_bytes: traffic in this calendar month.
        time_use: the time since the command began, and the percentage of each activity.
        limits: each limit in a few words.
        standing: whether the peer is trusted or verified, or why not (averaging/defence/reputations.py).
        standing_text: what that means, and the remedy; empty for a trusted peer.
        why_excluded: why the peer may no longer take part, and the remedy, as its terminal says it; empty if it may.
    """

    peer: str
    name: str
    state: str
    why_paused: str
    can_resume: bool
    tokens: int
    tokens_per_s: float
    exchanges_ok: int
    month_bytes: int
    time_use: str
    limits: list[str]
    standing: str = "trusted"
    standing_text: str = ""
    why_excluded: str = ""


class OwnNode(Protocol):
    """The peer that serves the page. `pause` and `resume` may raise UserError."""

    def status(self) -> OwnNodeStatus: ...

    def pause(self, duration_s: float) -> None:
        """`duration_s` may be infinite."""

    def resume(self) -> None: ...


def is_from_this_machine(request: web.BaseRequest) -> bool:
    """Whether the request has a loopback address, a local `Host`, and no sign of a proxy."""
    try:
        is_loopback = ipaddress.ip_address(request.remote or "").is_loopback
    except ValueError:
        return False
    return is_loopback and not _is_proxied(request) and bool(_LOCAL_HOST.fullmatch(request.headers.get("Host", "")))


def is_from_own_page(request: web.BaseRequest) -> bool:
    """Whether the request is from this machine, and its `Origin` is this page."""
    return is_from_this_machine(request) and request.headers.get("Origin") == f"http://{request.headers.get('Host')}"


def is_from_private_network(request: web.BaseRequest) -> bool:
    """Whether the request has an address that is not public, and no sign of a proxy. A container's host has such an address."""
    try:
        return not ipaddress.ip_address(request.remote or "").is_global and not _is_proxied(request)
    except ValueError:
        return False


def _is_proxied(request: web.BaseRequest) -> bool:
    # nginx may replace `Host` and add no header. It then often uses HTTP/1.0, which no browser does.
    return request.version < HttpVersion11 or any(name.lower().startswith(_PROXY_HEADERS) for name in request.headers)


class OwnNodeRoutes:
    """The handlers of these requests."""

    def __init__(self, node: OwnNode | None) -> None:
        self._node = node

    def add_to(self, router: web.UrlDispatcher) -> None:
        router.add_post(NODE_PATH + "/{action:pause|resume}", self._control)

    async def _control(self, request: web.Request) -> web.StreamResponse:
        if self._node is None or not is_from_own_page(request):
            raise web.HTTPForbidden(text="only a peer's own page can control it; open that page at localhost")
        try:
            if request.match_info["action"] == "pause":
                self._node.pause(_duration_s(request.query.get("hours")))
            else:
                self._node.resume()
        except UserError as error:
            raise web.HTTPInternalServerError(text=str(error)) from None
        return web.json_response(None)


def _duration_s(hours: str | None) -> float:
    if hours is None:
        return math.inf
    if not re.fullmatch("[1-9][0-9]{0,2}", hours):
        raise web.HTTPBadRequest(text="hours must be a whole number from 1 to 999")
    return 3600.0 * int(hours)
