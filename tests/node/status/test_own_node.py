"""Only the owner's own browser can see the limits of a peer, and pause it."""

import json
import math
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import patch

import aiohttp
import pytest
import pytest_asyncio
from aiohttp.test_utils import make_mocked_request

from node.status.own_node import is_from_private_network, is_from_this_machine
from node.status.web import serve_web
from protocol.errors import UserError
from tests.node.status.samples import FakeNode, document_of

pytestmark = pytest.mark.net

NAMES = ("evil.example", "localhost.evil.example", "127.0.0.1.evil.example")
"""Even names under which the page answers must not count as the owner's."""


class Site:
    """A page with a node."""

    def __init__(self, url: str, node: FakeNode) -> None:
        self.origin = url.rstrip("/")
        self.node = node

    async def ask(self, method: str, path: str, headers: dict[str, str], **options: Any) -> tuple[int, str]:
        async with (
            aiohttp.ClientSession(**options) as session,
            session.request(method, f"{self.origin}/api/v1/{path}", headers=headers) as response,
        ):
            return response.status, await response.text()


@pytest_asyncio.fixture
async def site() -> AsyncIterator[Site]:
    node = FakeNode()
    async with serve_web("127.0.0.1", 0, document_of, node=node, names=NAMES) as url:
        yield Site(url, node)


async def test_the_owner_can_see_pause_and_resume_the_node(site: Site) -> None:
    assert "pause on battery" in (await site.ask("GET", "view", {}))[1]
    for path, code, pause_s in (
        ("node/pause", 200, math.inf),
        ("node/pause?hours=2", 200, 7200.0),
        ("node/pause?hours=nan", 400, 7200.0),
        ("node/resume", 200, 0.0),
    ):
        assert (await site.ask("POST", path, {"Origin": site.origin}))[0] == code
        assert site.node.pause_s == pause_s


@pytest.mark.parametrize("origin", [None, "null", "http://evil.example", "http://127.0.0.1:1"])
async def test_another_site_cannot_pause_the_node(site: Site, origin: str | None) -> None:
    headers = {} if origin is None else {"Origin": origin}
    assert (await site.ask("POST", "node/pause", headers))[0] == 403
    assert (await site.ask("GET", "node/pause", headers))[0] == 405
    assert (await site.ask("GET", "farewell", headers))[0] == 403
    assert site.node.pause_s == 0.0


@pytest.mark.parametrize(
    ("headers", "version"),
    [
        ({"Host": "evil.example", "Origin": "http://evil.example"}, aiohttp.HttpVersion11),
        ({"Host": "localhost.evil.example", "Origin": "http://localhost.evil.example"}, aiohttp.HttpVersion11),
        ({"Host": "127.0.0.1.evil.example", "Origin": "http://127.0.0.1.evil.example"}, aiohttp.HttpVersion11),
        ({"X-Forwarded-For": "203.0.113.9"}, aiohttp.HttpVersion11),
        ({"Forwarded": "for=203.0.113.9"}, aiohttp.HttpVersion11),
        ({}, aiohttp.HttpVersion10),
    ],
)
async def test_requests_for_another_host_or_through_a_proxy_see_and_change_nothing(
    site: Site, headers: dict[str, str], version: aiohttp.HttpVersion
) -> None:
    headers = {"Origin": site.origin} | headers
    view = json.loads((await site.ask("GET", "view", headers, version=version))[1])
    assert (view["viewer"], view["node"]) == ("visitor", None)
    assert (await site.ask("GET", "farewell", headers, version=version))[0] == 403
    assert (await site.ask("POST", "node/pause", headers, version=version))[0] == 403
    assert site.node.pause_s == 0.0


@pytest.mark.parametrize(("address", "is_local"), [("127.0.0.1", True), ("::1", True), ("192.168.1.7", False)])
def test_another_machine_cannot_claim_to_be_localhost(address: str, is_local: bool) -> None:
    request = make_mocked_request("GET", "/", headers={"Host": "localhost:8080"}).clone(remote=address)
    assert is_from_this_machine(request) is is_local


@pytest.mark.parametrize(("address", "is_private"), [("10.0.2.100", True), ("100.64.0.9", True), ("8.8.8.8", False)])
def test_containers_and_vpns_count_as_private_networks(address: str, is_private: bool) -> None:
    assert is_from_private_network(make_mocked_request("GET", "/").clone(remote=address)) is is_private


def test_a_request_without_an_address_counts_as_public() -> None:
    request = make_mocked_request("GET", "/", headers={"Host": "localhost"}).clone(remote="")
    assert not is_from_this_machine(request)
    assert not is_from_private_network(request)


async def test_the_owner_is_told_why_a_pause_has_failed(site: Site) -> None:
    with patch.object(site.node, "pause", side_effect=UserError("the disk is full")):
        assert await site.ask("POST", "node/pause", {"Origin": site.origin}) == (500, "the disk is full")
