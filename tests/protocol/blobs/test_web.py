"""Requests to web servers."""

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from protocol.blobs.web import WebClient
from protocol.wire.transport import Traffic

SIGNED = "/cdn?disposition=inline%3B+filename*%3DUTF-8%27%27model.safetensors&type=application%2Fjson"


@pytest.mark.net
async def test_a_redirect_to_a_signed_address_is_followed_byte_for_byte() -> None:
    async def answer(request: web.BaseRequest) -> web.Response:
        if request.path == "/resolve":
            return web.Response(status=302, headers={"Location": SIGNED})
        return web.Response(status=200 if request.raw_path == SIGNED else 403, body=b"ok")

    async with (
        RawTestServer(answer) as server,
        WebClient(Traffic(), permits=lambda ip: ip == "127.0.0.1") as client,
        client.request(str(server.make_url("/resolve"))) as reply,
    ):
        assert await reply.read(2) == b"ok"
