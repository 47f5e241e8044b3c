"""Writes NAME.png with the first screen of a status page, and NAME-full.png with all of it. Arguments: URL NAME.

It is a program of its own, so that a browser that hangs can be ended.
"""

import asyncio
import sys

from tests.node.status.browser import chromium


async def take(url: str, name: str) -> None:
    async with chromium() as browser:
        browser.set_default_timeout(60_000)
        page = await browser.new_page()
        await page.goto(url)
        await page.wait_for_selector('#connection[data-state="live"]')
        await page.wait_for_timeout(1000)  # for the animations
        await page.screenshot(path=f"{name}.png")
        await page.screenshot(path=f"{name}-full.png", full_page=True)


if __name__ == "__main__":
    asyncio.run(take(*sys.argv[1:]))
