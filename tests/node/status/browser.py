"""The system's Chromium, for tests of the status page."""

import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from playwright.async_api import BrowserContext, ViewportSize, async_playwright, expect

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
