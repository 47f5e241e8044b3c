"""How fast the status page is in a swarm of 2,000 peers with a full curve.

page_load_ms          from the request until the page is drawn, in a browser with an empty cache
p95_api_ms            of /api/v1/status with compression. The document is built anew for each request; a node does that at most
                      once a second.
render_ms_2000_peers  drawing the page for changed numbers, with layout and paint, and with the table of peers unfolded. The
                      document lists the first 500 peers, and counts all.
"""

import asyncio
import statistics
import sys
import time
from typing import Any

import aiohttp
from playwright.async_api import BrowserContext

from node.status.summary import swarm_status
from node.status.web import serve_web
from tests.benchmarks.harness import arguments_for, finish
from tests.node.status.browser import CHROMIUM, NO_CHROMIUM, chromium
from tests.node.status.samples import NOW_S, crowded_store, full_document, manifest

NUM_PEERS = 2000
NUM_REQUESTS = 100
NUM_LOADS = 5
_PAINTED = "new Promise((done) => requestAnimationFrame(() => setTimeout(done)))"
_RENDER = f"""async () => {{
    const {{ draw }} = await import("./static/app.js");
    const status = await (await fetch("api/v1/status")).json();
    for (const peer of status.peers) peer.tokens_per_s *= 1 + Math.random();
    const startMs = performance.now();
    draw(status);
    await {_PAINTED};
    return performance.now() - startMs;
}}"""


async def api_times_ms(url: str) -> list[float]:
    times_ms = []
    async with aiohttp.ClientSession() as session:
        for _ in range(NUM_REQUESTS):
            started_s = time.perf_counter()
            async with session.get(f"{url}api/v1/status") as response:
                response.raise_for_status()
                await response.read()
            times_ms.append(1000 * (time.perf_counter() - started_s))
    return times_ms


async def page_times_ms(browser: BrowserContext, url: str) -> tuple[float, float]:
    """The time to load the page, and to draw it again."""
    page = await browser.new_page()
    await (await browser.new_cdp_session(page)).send("Network.clearBrowserCache")
    await page.goto(url, wait_until="commit")
    await page.wait_for_selector('#connection[data-state="live"]')
    load_ms = await page.evaluate(f"{_PAINTED}.then(() => performance.now())")
    await page.click("#peers-more")
    render_ms = await page.evaluate(_RENDER)
    await page.close()
    return load_ms, render_ms


async def measure() -> dict[str, Any]:
    with crowded_store(NUM_PEERS) as store:
        rest = {key: value for key, value in full_document(store).items() if key in ("curve", "samples", "join")}
        async with serve_web("127.0.0.1", 0, lambda: swarm_status(store, manifest(), now_s=NOW_S) | rest) as url:
            api_ms = await api_times_ms(url)
            async with chromium() as browser:
                loads_ms, renders_ms = zip(*[await page_times_ms(browser, url) for _ in range(NUM_LOADS)], strict=True)
    return {
        "page_load_ms": round(statistics.median(loads_ms)),
        "p95_api_ms": round(statistics.quantiles(api_ms, n=20)[-1], 1),
        "render_ms_2000_peers": round(statistics.median(renders_ms)),
    }


def main() -> None:
    arguments = arguments_for(__doc__).parse_args()
    if CHROMIUM is None:
        sys.exit(NO_CHROMIUM)
    result = asyncio.run(measure())
    for name, value in result.items():
        print(f"{name:22}{value:>8}")
    finish(result, arguments)


if __name__ == "__main__":
    main()
