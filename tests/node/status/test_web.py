"""The web server of the status page, over real sockets: its answers, and requests that it refuses."""

import asyncio
import errno
import json
import re
import shutil
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from importlib.resources import files
from pathlib import Path
from typing import Any
from unittest.mock import patch

import aiohttp
import pytest
import pytest_asyncio
from prometheus_client.parser import text_string_to_metric_families

from node.status import static
from node.status.document import SampleSet, StatusDocument, parse_document
from node.status.page_address import PageAddress
from node.status.web import CONTENT_SECURITY_POLICY, MAX_HEADER_BYTES, encode_metrics, serve_web
from protocol.errors import UserError
from tests.node.status.samples import (
    busy_store,
    custom_document,
    document_of,
    peer_id,
    record,
    replaced,
    sample_set,
    staged_document,
    status_of,
)
from tests.waiting import eventually

pytestmark = pytest.mark.net

DOCUMENT = document_of(record(1, name="<img src=x onerror=alert(1)>", heldout_loss=3.0, heldout_round=7), record(2))
DASHBOARD = json.loads((Path(__file__).parents[3] / "docs" / "grafana-dashboard.json").read_text())


@pytest_asyncio.fixture
async def url() -> AsyncIterator[str]:
    async with serve_web("127.0.0.1", 0, lambda: DOCUMENT) as address:
        yield address


@pytest_asyncio.fixture
async def impatient_url(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    """The address of a server that closes a connection after 0.1 s without a complete request header."""
    monkeypatch.setattr("node.status.web.QUICK_REPLY_S", 0.1)
    async with serve_web("127.0.0.1", 0, lambda: DOCUMENT) as address:
        yield address


async def _raw(url: str, data: bytes) -> bytes:
    host, port = url.removeprefix("http://").rstrip("/").split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(data)
    try:
        return await reader.read()
    finally:
        writer.close()


async def test_the_status_document_is_served_as_json(url: str) -> None:
    async with aiohttp.ClientSession() as session, session.get(f"{url}api/v1/status") as response:
        assert response.status == 200
        assert response.content_type == "application/json"
        assert "Access-Control-Allow-Origin" not in response.headers
        assert parse_document(await response.read()) == DOCUMENT


@pytest.mark.parametrize("path", ["", "static/app.js", "static/nothing.js", "api/v1/status", "metrics", "nowhere"])
async def test_every_answer_has_the_security_headers(url: str, path: str) -> None:
    async with aiohttp.ClientSession() as session, session.get(url + path) as response:
        assert response.status == (404 if "no" in path else 200)
        assert response.headers["Content-Security-Policy"] == CONTENT_SECURITY_POLICY
        assert response.headers["X-Content-Type-Options"] == "nosniff"


async def test_every_static_file_is_served_and_can_be_cached(url: str) -> None:
    async with aiohttp.ClientSession() as session:
        folder = Path(static.__file__).parent
        for file in folder.rglob("*.*"):
            if file.name.startswith("__"):
                continue
            path = url if file.name == "index.html" else f"{url}static/{file.relative_to(folder)}"
            async with session.get(path) as response:
                assert response.status == 200, file.name
                assert await response.read() == file.read_bytes()
                tag = response.headers["ETag"]
            async with session.get(path, headers={"If-None-Match": tag}) as response:
                assert response.status == 304


def test_the_page_has_no_inline_script_or_style_and_loads_nothing_from_elsewhere() -> None:
    page = files("node.status.static").joinpath("index.html").read_text()
    assert "style=" not in page
    assert "<style" not in page
    assert not re.search(r"\son\w+\s*=", page)
    assert "http://" not in page
    assert "https://" not in page
    scripts = [file for file in files("node.status.static").iterdir() if file.name.endswith(".js")]
    script = "".join(file.read_text() for file in scripts)
    for risky in ("innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval(", "http://", "https://"):
        assert risky not in script


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "PATCH", "OPTIONS", "TRACE"])
@pytest.mark.parametrize("path", ["", "api/v1/status", "nowhere"])
async def test_other_methods_are_refused(url: str, method: str, path: str) -> None:
    async with aiohttp.ClientSession() as session, session.request(method, url + path) as response:
        assert response.status == 405
        assert response.headers["Allow"] == "GET,HEAD"


@pytest.mark.parametrize("path", ["", "static/style.css", "api/v1/status", "metrics"])
async def test_head_answers_without_a_body(url: str, path: str) -> None:
    async with aiohttp.ClientSession() as session, session.head(url + path) as response:
        assert response.status == 200
        assert await response.read() == b""


@pytest.mark.parametrize(
    "path",
    ["static/../web.py", "static/..%2fweb.py", "static/%2e%2e/web.py", "static//etc/passwd", "static/__init__.py"],
)
async def test_only_listed_static_files_can_be_read(url: str, path: str) -> None:
    answer = await _raw(url, f"GET /{path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode())
    assert answer.startswith(b"HTTP/1.1 404 ")


async def test_large_headers_are_refused(url: str) -> None:
    many = "".join(f"X-Pad-{i}: {'y' * 400}\r\n" for i in range(25)).encode()
    one = b"X-Pad: " + b"y" * (MAX_HEADER_BYTES + 100) + b"\r\n"
    for headers, codes in ((many, (b"431",)), (one, (b"400", b"431"))):
        answer = await _raw(
            url, b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n" + headers + b"\r\n"
        )
        assert answer.split(b" ")[1] in codes
    answer = await _raw(url, b"GET /" + b"a" * (MAX_HEADER_BYTES + 100) + b" HTTP/1.1\r\nHost: localhost\r\n\r\n")
    assert answer.split(b" ")[1] in (b"400", b"414")


@pytest.mark.expects_warning("a bug of ours")
async def test_malformed_requests_are_not_logged_but_our_own_errors_are(caplog: pytest.LogCaptureFixture) -> None:
    def fail() -> StatusDocument:
        raise RuntimeError("a bug of ours")

    async with serve_web("127.0.0.1", 0, fail) as url:
        for junk in (b"\x16\x03\x01\x02", b"GET\r\n", b"GET / HTTP/9.9\r\n", b"GET / HTTP/1.1\r\nbad header\r\n"):
            assert b" 400 " in await _raw(url, junk + b"\r\n\r\n")
        assert caplog.records == []
        answer = await _raw(url, b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
    assert b" 500 " in answer
    assert b"a bug of ours" not in answer
    assert len(caplog.records) == 1


async def test_a_connection_without_a_complete_header_is_closed(impatient_url: str) -> None:
    with suppress(ConnectionResetError):  # if the server's time is up before it has read these bytes
        assert await _raw(impatient_url, b"GET / HTTP/1.1\r\nHost: localhost\r\n") == b""
    assert await _raw(impatient_url, b"") == b""


async def test_a_header_that_arrives_slowly_does_not_extend_the_deadline(impatient_url: str) -> None:
    host, port = impatient_url.removeprefix("http://").rstrip("/").split(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    writer.write(b"GET / HTTP/1.1\r\n")
    ended, num_headers = asyncio.ensure_future(reader.read()), 0
    while not ended.done() and num_headers < 1000:
        writer.write(b"X-Drip: 1\r\n")
        num_headers += 1
        await asyncio.wait([ended], timeout=0.02)
    assert ended.done(), "the server waits as long as headers arrive"
    assert ended.exception() or ended.result() == b"", "closed or reset without an answer"
    writer.close()


async def test_the_error_for_a_port_in_use_is_one_line(url: str) -> None:
    port = int(url.rstrip("/").rsplit(":", 1)[1])
    with pytest.raises(UserError, match=f"127.0.0.1:{port} is already in use") as caught:
        async with serve_web("127.0.0.1", port, lambda: DOCUMENT):
            pass
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(("host", "port"), [("203.0.113.7", 0), ("127.0.0.1", 70_000)])
async def test_the_error_for_an_impossible_address_is_one_line(host: str, port: int) -> None:
    with pytest.raises(UserError) as caught:
        async with serve_web(host, port, lambda: DOCUMENT):
            pass
    assert "\n" not in str(caught.value)


async def test_the_prometheus_metrics_have_the_numbers_of_the_document() -> None:
    with busy_store() as store:
        document = status_of(store)
    async with (
        serve_web("127.0.0.1", 0, lambda: document) as url,
        aiohttp.ClientSession() as session,
        session.get(f"{url}metrics") as response,
    ):
        text = await response.text()
    samples = {
        (sample.name, sample.labels.get("peer")): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    }
    assert samples["llm_node_swarm_tokens", None] == document.swarm.tokens
    assert samples["llm_node_swarm_heldout_loss", None] == pytest.approx(document.swarm.heldout_loss)
    assert samples["llm_node_peer_tokens_per_s", peer_id(2)] == 2960.0
    assert "kitchen-laptop" not in text


@asynccontextmanager
async def prometheus(folder: Path, target: str) -> AsyncIterator[str]:
    """Run a Prometheus that scrapes HOST:PORT. Yields its own address."""
    job = {"job_name": "llm-node", "scrape_interval": "1s", "static_configs": [{"targets": [target]}]}
    (folder / "prometheus.yml").write_text(json.dumps({"scrape_configs": [job]}))
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data", f"--web.listen-address={address}"]
    process = await asyncio.create_subprocess_exec("prometheus", *options, "--log.level=error", cwd=folder)
    try:
        yield address
    finally:
        process.kill()
        await process.wait()


@pytest.mark.slow
@pytest.mark.skipif(
    shutil.which("prometheus") is None, reason="there is no Prometheus (Debian: apt-get install prometheus)"
)
async def test_a_real_prometheus_answers_every_query_of_the_dashboard(tmp_path: Path) -> None:
    with busy_store() as store:
        document = status_of(store, total_rounds=100)
    document = replaced(document, stages=staged_document().stages)
    async with serve_web("127.0.0.1", 0, lambda: document) as url, aiohttp.ClientSession() as session:
        target = url.split("/")[2]
        async with prometheus(tmp_path, target) as address:

            async def query(text: str, **options: str) -> list[Any]:
                parameters = {"query": text.replace("$instance", target), **options}
                try:
                    async with session.get(f"http://{address}/api/v1/query", params=parameters) as response:
                        return list((await response.json())["data"]["result"])
                except aiohttp.ClientError:  # it is still starting
                    return []

            scrapes: list[Any] = []

            async def has_scraped_twice() -> bool:
                scrapes.extend(
                    await query("timestamp(llm_node_run_info) and count_over_time(llm_node_run_info[10m]) > 1")
                )
                return bool(scrapes)

            await eventually(has_scraped_twice)
            # On a busy machine, a later scrape can time out, which hides all series until the next one.
            just_after = f"{float(scrapes[0]['value'][1]) + 0.01:.3f}"
            answers = {
                (panel["title"], panel_target["refId"]): await query(panel_target["expr"], time=just_after)
                for panel in DASHBOARD["panels"]
                for panel_target in panel["targets"]
            }
    assert [key for key, answer in answers.items() if not answer] == []
    assert float(answers["Tokens per second", "A"][0]["value"][1]) == 8880.0
    by_state = {series["metric"]["state"]: series["value"][1] for series in answers["Peers by state", "A"]}
    assert by_state == {"training": "3", "serving": "1", "silent": "1"}


def test_the_metrics_of_a_custom_run_name_its_unit() -> None:
    text = encode_metrics(custom_document([-2.0])).decode()
    assert all(part in text for part in ('unit="images"', "Images trained", "llm_node_swarm_heldout_loss -2.0"))
    assert "nats" not in text


async def _get(url: str, headers: dict[str, str]) -> tuple[int, str]:
    async with aiohttp.ClientSession() as session, session.get(url, headers=headers) as response:
        return response.status, await response.text()


@pytest.mark.parametrize("path", ["", "api/v1/status", "api/v1/curve.csv", "api/v1/view", "metrics"])
async def test_the_page_answers_only_under_its_own_host_names(path: str) -> None:
    names = PageAddress.parse("127.0.0.1:0,Status.example.org").names
    async with serve_web("127.0.0.1", 0, lambda: DOCUMENT, names=names) as url:
        for host in ("localhost:8080", "[::1]:80", "203.0.113.7", "status.Example.org.", "status.example.org:443"):
            assert (await _get(url + path, {"Host": host}))[0] == 200, host
        for host in ("evil.example", "localhost.evil.example:80", "127.0.0.1.evil.example", "example.org", "a:b"):
            status, text = await _get(url + path, {"Host": host})
            assert status == 403, host
            assert "--http HOST:PORT,NAME" in text


async def test_a_peer_of_a_private_run_refuses_a_proxy_and_shows_samples_only_to_its_own_machine() -> None:
    document = DOCUMENT.model_copy(update={"samples": [SampleSet.model_validate(sample_set(1, "a diagnosis"))]})
    async with serve_web("127.0.0.1", 0, lambda: document, is_private=lambda: True) as url:
        for host, has_samples in (("localhost", True), ("192.168.1.7", False), ("localhost", True)):
            status, text = await _get(f"{url}api/v1/status", {"Host": host})
            assert (status, "a diagnosis" in text) == (200, has_samples)
        for path in ("api/v1/status", "api/v1/curve.csv", "metrics"):
            assert (await _get(url + path, {"X-Forwarded-For": "8.8.8.8"}))[0] == 403


async def test_a_privileged_port_is_explained() -> None:
    with (
        patch("socket.socket.bind", side_effect=OSError(errno.EACCES, "denied")),
        pytest.raises(UserError, match="above 1023"),
    ):
        async with serve_web("127.0.0.1", 80, document_of):
            pass
