"""Prints the seconds until a running Chromium has drawn the status page of a made-up swarm: `python page.py PEERS`."""

import asyncio
import sys
import time

from node.status.web import serve_web
from tests.node.status.browser import chromium
from tests.node.status.samples import crowded_store, full_document, status_of


async def drawing_s(num_peers: int) -> float:
    """The time includes one summary of the peers' records, as a node makes it."""
    with crowded_store(num_peers) as store:
        document = full_document(store)
        async with chromium() as browser, serve_web("127.0.0.1", 0, lambda: document) as url:
            page = await browser.new_page()
            started_s = time.perf_counter()
            status_of(store)
            await page.goto(url)
            await page.wait_for_function(
                "count => document.querySelectorAll('#swarm .dot').length == count", arg=num_peers
            )
            return time.perf_counter() - started_s


if __name__ == "__main__":
    print(asyncio.run(drawing_s(int(sys.argv[1]))))
