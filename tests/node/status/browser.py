"""The system's Chromium, for tests of the status page."""

import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import ClientSession, web
from aiohttp.test_utils import TestServer
from playwright.async_api import BrowserContext, Page, ViewportSize, async_playwright, expect

from tests.waiting import eventually

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
NO_CHROMIUM = "there is no Chromium; install it (Debian: apt-get install chromium)"
NEEDS_CHROMIUM = pytest.mark.skipif(CHROMIUM is None, reason=NO_CHROMIUM)
DESKTOP = ViewportSize(width=1280, height=900)
PHONE = ViewportSize(width=390, height=844)
PATIENCE_MS = 600_000
"""Playwright's own limits are too short for a busy machine."""
_ARGS = [
    "--no-sandbox",
    "--disable-gpu",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--host-resolver-rules=MAP *.example 127.0.0.1",  # other sites, as after DNS rebinding
    "--no-proxy-server",
]

expect.set_options(timeout=PATIENCE_MS)


@asynccontextmanager
async def chromium(*, refresh_ms: int | None = None) -> AsyncIterator[BrowserContext]:
    """A new browser. With `refresh_ms`, the status page updates itself that often."""
    async with async_playwright() as playwright:
        # Chromium has a socket in TMPDIR, and crashes if its path is too long.
        browser = await playwright.chromium.launch(
            executable_path=CHROMIUM, args=_ARGS, env={**os.environ, "TMPDIR": "/tmp"}, headless=True
        )
        context = await browser.new_context(viewport=DESKTOP, color_scheme="light")
        context.set_default_timeout(PATIENCE_MS)
        if refresh_ms is not None:
            sooner = f"(call, ms) => later(call, call.name === 'refresh' ? {refresh_ms} : ms)"
            await context.add_init_script(f"const later = setTimeout; window.setTimeout = {sooner}")
        yield context
        await browser.close()


def find_axe() -> Path | None:
    """The script of the accessibility checker axe-core, if npm has installed it globally."""
    if shutil.which("npm") is None:
        return None
    folder = subprocess.run(["npm", "root", "--global"], capture_output=True, text=True).stdout.strip()
    path = Path(folder, "axe-core", "axe.min.js")
    return path if path.exists() else None


@asynccontextmanager
async def reverse_proxy(page_url: str) -> AsyncIterator[str]:
    """Publish a page under the path /run/ of another port. Yields its URL there."""

    async def forward(request: web.Request) -> web.Response:
        headers = {"X-Forwarded-For": "203.0.113.9", "Host": request.host}
        async with session.request(request.method, page_url + request.match_info["path"], headers=headers) as answer:
            return web.Response(body=await answer.read(), status=answer.status, content_type=answer.content_type)

    app = web.Application()
    app.router.add_route("*", "/run/{path:.*}", forward)
    async with ClientSession() as session, TestServer(app) as server:
        yield str(server.make_url("/run/"))


async def shoot(page: Page, name: str) -> None:
    """Save a screenshot to the folder LLM_NODE_SCREENSHOTS, if that environment variable is set."""
    folder = os.environ.get("LLM_NODE_SCREENSHOTS")
    if folder:
        await page.screenshot(path=Path(folder) / f"{name}.png", full_page=True)


async def check_fit(page: Page, name: str) -> None:
    """Check that the page is not wider than the window of a phone and of a desktop."""
    overflow = "document.documentElement.scrollWidth - document.documentElement.clientWidth"

    async def fits() -> bool:
        return bool(await page.evaluate(overflow) == 0)

    for viewport in (PHONE, DESKTOP):
        await page.set_viewport_size(viewport)
        await eventually(fits)  # the chart follows the size of the window a moment later
        await shoot(page, f"{name}-{viewport['width']}")
