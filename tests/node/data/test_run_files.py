"""A peer prefers mirrors, and a bad mirror costs it only a bounded time."""

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from unittest import mock

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from bootstrap.data.mirroring import mirror_problem
from node.data.run_files import fetch_run_file
from protocol.blobs.mirrors import write_for_mirror
from protocol.blobs.store import LEAF_BYTES
from protocol.run.signed_manifest import SignedManifest
from tests.events import recording
from tests.node.virtual_swarm import Node, neighbourhood, session_of
from tests.protocol.samples import flip_bit, manifest

pytestmark = pytest.mark.net
DATA = random.Random(0).randbytes(3 * LEAF_BYTES)


class MirroredRun:
    """A peer, and an organiser whose blob is also on a mirror."""

    def __init__(self, peer: Node, organiser: Node, folder: Path) -> None:
        self.peer = peer
        self.organiser = organiser
        self.folder = folder
        self.blob = organiser.store.put(DATA)
        write_for_mirror(self.blob, store=organiser.store, folder=folder)
        events, self.recorded = recording()
        signed = SignedManifest.sign(manifest(organiser.identity), organiser.identity)
        self.node = session_of(signed, peer, events).node
        peer.transport.permits_web = lambda ip: ip == "127.0.0.1"
        self.requests: list[web.BaseRequest] = []
        self.answer: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]] = self.send_file
        self.server = RawTestServer(self._handle)

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        self.requests.append(request)
        return await self.answer(request)

    async def send_file(self, request: web.BaseRequest) -> web.StreamResponse:
        return web.FileResponse(self.folder / request.url.name, headers={"Set-Cookie": "seen=1"})

    async def fetch(self, *first_mirrors: str) -> int:
        """Fetch the blob, check it and remove it; returns the number of leaves that the organiser has sent."""
        facts = self.node.facts
        mirrors = [*first_mirrors, f"http://localhost:{self.server.port}/run"]
        facts.control = facts.control.model_copy(update={"mirrors": mirrors})
        self.organiser.transport.traffic.sent_bytes = 0
        await fetch_run_file(self.blob, node=self.node, max_bytes=len(DATA))
        assert self.peer.store.read(self.blob) == DATA
        self.peer.store.remove(self.blob)
        return self.organiser.transport.traffic.sent_bytes // LEAF_BYTES


@pytest.fixture
async def run(tmp_path: Path) -> AsyncIterator[MirroredRun]:
    async with neighbourhood(tmp_path, 2) as (peer, organiser):
        made = MirroredRun(peer, organiser, tmp_path)
        async with made.server:
            yield made


async def test_the_first_mirror_that_works_sends_the_file_within_the_owners_limits(run: MirroredRun) -> None:
    traffic = run.peer.transport.traffic
    with mock.patch.object(traffic.download, "pace") as pace:
        assert await run.fetch("http://127.0.0.1:1", "http://[:::]", "http://127.0.0.1:99999") == 0
    assert len(DATA) < sum(call.args[0] for call in pace.await_args_list) <= traffic.received_bytes


async def test_no_proxy_password_or_cookie_is_used(run: MirroredRun, monkeypatch: pytest.MonkeyPatch) -> None:
    (run.folder / "netrc").write_text("default login ann password secret\n")
    variables = {"NETRC": f"{run.folder}/netrc", "HF_TOKEN": "x", "http_proxy": "http://127.0.0.1:1", "no_proxy": ""}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert await run.fetch() == 0
    assert {name for request in run.requests for name in request.headers} == {
        "Host",
        "User-Agent",
        "Accept",
        "Accept-Encoding",
    }


async def test_peers_complete_a_damaged_file_and_the_mirror_is_paused(run: MirroredRun) -> None:
    (run.folder / run.blob).write_bytes(DATA[:-8] + bytes(8))
    assert [await run.fetch(), await run.fetch()] == [1, 3]
    assert len(run.requests) == 2


async def test_a_file_that_is_uploaded_later_is_used_at_once(run: MirroredRun, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.blobs.mirrors.PING_S", 1000.0)
    (run.folder / run.blob).unlink()
    assert await run.fetch() == 3
    (run.folder / run.blob).write_bytes(DATA)
    assert await run.fetch() == 0


@pytest.mark.parametrize("has_ranges", [True, False])
async def test_an_interrupted_download_is_continued(run: MirroredRun, has_ranges: bool) -> None:
    async def send_all(request: web.BaseRequest) -> web.StreamResponse:
        return web.Response(body=(run.folder / request.url.name).read_bytes())

    run.answer = run.send_file if has_ranges else send_all
    run.peer.store.partial_path(run.blob).write_bytes(DATA[: 2 * LEAF_BYTES])
    assert await run.fetch() == 0
    assert run.peer.transport.traffic.received_bytes // LEAF_BYTES == (1 if has_ranges else 3)


@pytest.mark.parametrize("file", ["hashes", "blob"])
@pytest.mark.parametrize("chunk_bytes", [0, 1, 1 << 18])
async def test_a_silent_slow_or_endless_mirror_is_given_up(
    run: MirroredRun, file: str, chunk_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def send_for_ever(request: web.BaseRequest) -> web.StreamResponse:
        if file == "blob" and request.path.endswith(".hashes"):
            return await run.send_file(request)
        response = web.StreamResponse(headers={"Content-Length": str(10**15)})
        while request.transport and not request.transport.is_closing():
            if chunk_bytes:
                await response.prepare(request)
                await response.write(b"x" * chunk_bytes)
            await asyncio.sleep(0.01)
        return response

    monkeypatch.setattr("protocol.blobs.web.CONNECT_S", 0.1)
    run.answer = send_for_ever
    assert await run.fetch() == 3
    assert run.peer.transport.traffic.received_bytes // LEAF_BYTES <= 4


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "2130706433", "0x7f.1", "0.0.0.0", "[::ffff:7f00:1]"])
async def test_the_address_is_checked_again_after_a_redirect(run: MirroredRun, host: str) -> None:
    async def redirect(request: web.BaseRequest) -> web.StreamResponse:
        response = web.Response(status=302, headers={"Location": f"http://{host}:{run.server.port}/admin"})
        response.force_close()
        return response

    run.peer.transport.permits_web = lambda ip: not run.requests
    run.answer = redirect
    assert await run.fetch() == 3
    assert len(run.requests) == 1


async def test_a_mirror_that_sends_a_correct_file_late_is_paused(run: MirroredRun) -> None:
    loop = asyncio.get_running_loop()
    real_time = loop.time
    delays_s: list[float] = []

    async def send_late(request: web.BaseRequest) -> web.StreamResponse:
        delays_s.append(8.0)
        return await run.send_file(request)

    with mock.patch.object(loop, "time", side_effect=lambda: real_time() + sum(delays_s)):
        with mock.patch.object(run.peer.transport.traffic.download, "pace", side_effect=lambda _: delays_s.append(1.0)):
            assert await run.fetch() == 0  # the owner's rate limit is not the mirror's fault
        run.answer = send_late
        assert [await run.fetch(), await run.fetch()] == [0, 3]


async def test_the_organiser_is_told_what_is_wrong_with_a_mirror(run: MirroredRun) -> None:
    async def chunked(request: web.BaseRequest) -> web.StreamResponse:
        return web.StreamResponse()

    url = f"http://127.0.0.1:{run.server.port}/run"
    mirrored = mock.Mock(blobs=[run.blob])
    assert await mirror_problem(url, mirrored) == ""
    flip_bit(run.folder / f"{run.blob}.hashes")
    assert "wrong file" in await mirror_problem(url, mirrored)
    run.answer = chunked
    assert "no Content-Length" in await mirror_problem(url, mirrored)
