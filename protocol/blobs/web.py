"""Downloads from web servers that an organiser has chosen: mirrors, and models on the Hugging Face Hub.

Requests are anonymous. They use no token, netrc file, cookie or proxy. The IP address is checked when a socket is created,
so a redirect or a changing host name cannot avoid the check. Downloads count for the owner's rate and quota.

A download may fall CONNECT_S behind a rate of SLOWEST_BYTES_PER_S. Waiting for the owner's rate limit does not count.
"""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, Self

import aiohttp

from protocol.deadlines import CONNECT_S
from protocol.errors import DeadlineError, TransportError, one_line
from protocol.wire.transport import Traffic

SLOWEST_BYTES_PER_S = 500_000
_MAX_REDIRECTS = 5
_CHUNK_BYTES = 1 << 16
_ABSENT_STATUSES = 401, 403, 404, 410
"""S3 answers 403 for a missing file."""


class NotServedError(TransportError):
    """The server does not have the file, or does not give it to anonymous users."""


class WebReply:
    """A successful answer, whose body has not been read yet.

    Attributes:
        is_range: whether the body is the requested range. Simple servers send the whole file instead.
    """

    def __init__(self, response: aiohttp.ClientResponse, count: Callable[[int], Awaitable[None]]) -> None:
        if response.content_length is None:
            raise TransportError("the server sends no Content-Length")
        self.size_bytes = response.content_length
        self.is_range = response.status == 206
        self._response = response
        self._count = count
        self._patience_s = CONNECT_S

    def header(self, name: str) -> str:
        """The first value of a header in the redirects or the answer; empty if there is none."""
        responses = [*self._response.history, self._response]
        return next((response.headers[name] for response in responses if name in response.headers), "")

    async def read(self, num_bytes: int) -> bytes:
        """Read exactly `num_bytes`, which the caller has checked against a limit. Raises TransportError."""
        now_s = asyncio.get_running_loop().time
        data = bytearray()
        while len(data) < num_bytes:
            deadline_s = now_s() + self._patience_s
            with _web_errors():
                async with asyncio.timeout_at(deadline_s):
                    chunk = await self._response.content.read(min(num_bytes - len(data), _CHUNK_BYTES))
            if not chunk:
                raise TransportError("the file is cut off")
            self._patience_s = min(deadline_s - now_s() + len(chunk) / SLOWEST_BYTES_PER_S, CONNECT_S)
            data += chunk
            await self._count(len(chunk))
        return bytes(data)


class WebClient:
    """Keeps its connections until its `async with` block ends.

    Args:
        permits: whether an IP address may be requested.
    """

    def __init__(self, traffic: Traffic, *, permits: Callable[[str], bool]) -> None:
        self._traffic = traffic
        self._permits = permits
        self.throttled_s = 0.0
        """How long the downloads have waited for the owner's rate limit."""

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(socket_factory=self._checked_socket),
            headers={"User-Agent": "llm-node", "Accept-Encoding": "identity"},
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(),
            auto_decompress=False,
            trust_env=False,
            requote_redirect_url=False,  # a signed address is valid only with its exact bytes
        )
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self._session.close()

    @contextlib.asynccontextmanager
    async def request(self, url: str, *, method: str = "GET", span: range | None = None) -> AsyncIterator[WebReply]:
        """Request a file, or a span of its bytes. Raises NotServedError or another TransportError."""
        headers = {"Range": f"bytes={span.start}-{span.stop - 1}"} if span else {}
        with _web_errors():
            async with asyncio.timeout(CONNECT_S):
                response = await self._session.request(method, url, headers=headers, max_redirects=_MAX_REDIRECTS)
        async with response:
            for hop in (*response.history, response):
                self._traffic.received_bytes += sum(len(name) + len(value) for name, value in hop.raw_headers)
            if response.status not in (200, 206):
                kind = NotServedError if response.status in _ABSENT_STATUSES else TransportError
                raise kind(f"HTTP status {response.status}")
            yield WebReply(response, self._count)

    async def _count(self, num_bytes: int) -> None:
        now_s = asyncio.get_running_loop().time
        started_s = now_s()
        self._traffic.received_bytes += num_bytes
        await self._traffic.download.pace(num_bytes)
        self.throttled_s += now_s() - started_s

    def _checked_socket(self, address_info: tuple[Any, ...]) -> socket.socket:
        family, kind, protocol, _, (ip, *_) = address_info
        if not self._permits(ip):
            raise PermissionError(0, "it is a private address")
        return socket.socket(family, kind, protocol)


@contextlib.contextmanager
def _web_errors() -> Iterator[None]:
    try:
        yield
    except TimeoutError:
        raise DeadlineError("the server is too slow") from None
    except Exception as error:  # hostile redirects and headers cause errors of aiohttp, its parsers and the resolver
        raise TransportError(one_line(error)) from None
