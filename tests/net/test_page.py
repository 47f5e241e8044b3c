"""The status pages of a swarm of real processes, in a real browser."""

import asyncio
import re
from pathlib import Path

import pytest
from playwright.async_api import BrowserContext, Page, expect

from protocol.run.invitation_link import InvitationLink
from tests.net.process import NodeProcess
from tests.net.swarm import RealSwarm
from tests.node.status.browser import NEEDS_CHROMIUM, chromium

pytestmark = [pytest.mark.net, NEEDS_CHROMIUM]

HOSTILE = "<img src=x onerror=document.x=1>"


async def page_of(browser: BrowserContext, node: NodeProcess) -> Page:
    page = await browser.new_page()
    await page.goto(await asyncio.to_thread(lambda: node.page))
    return page


@pytest.mark.slow
async def test_a_visitor_joins_watches_the_model_learn_pauses_and_leaves(tmp_path: Path) -> None:
    with RealSwarm(tmp_path, is_open=True) as swarm:
        organiser = swarm.bootstrap()
        swarm.join("first", f"--peer={organiser.link}", "--duty=20")
        async with chromium(refresh_ms=1000) as browser:
            public = await page_of(browser, organiser)
            await expect(public.locator("#join-command")).to_contain_text("llm-node join")
            arguments = (await public.locator("#join-command").inner_text()).split()[2:]
            assert InvitationLink.decode(arguments[-1]).ticket.invitation.kind == "public"
            visitor = swarm.join(HOSTILE, *arguments, "--duty=20")
            await check_learning(public)
            own = await page_of(browser, visitor)
            await expect(public.locator("#marks")).to_contain_text(f"{HOSTILE} joined")
            await expect(public.locator("#contributors li", has_text=HOSTILE)).to_contain_text("public invitation")
            await expect(own.locator("#sample-now")).to_be_visible()
            await check_other_sites(browser, visitor, pause_file=visitor.home / "pause")
            await check_pause(own, public, pause_file=visitor.home / "pause")
            await asyncio.to_thread(visitor.interrupt)
            await expect(public.locator("#marks")).to_contain_text(f"{HOSTILE} left")
            await expect(public.locator("#swarm .dot")).to_have_count(1)
            await expect(public.locator("#own")).to_be_hidden()
            assert await public.locator("main img").count() == 0
            assert await public.evaluate("document.x") is None


async def check_learning(page: Page) -> None:
    loss = page.locator("#train-loss")
    await expect(loss).to_have_text(re.compile(r"\d\.\d{3}"))
    await expect(loss).not_to_have_text(await loss.inner_text())
    await expect(page.locator("#learning")).to_have_text("Yes")
    await expect(page.locator("#sample-now-title")).to_contain_text("Now, after round")
    await expect(page.locator("#peers tr", has_text="first trusted")).to_contain_text("compute 20 % of the time")
    async with page.expect_download() as download:
        await page.get_by_text("Download CSV").click()
    header, *rows = (await (await download.value).path()).read_text().splitlines()
    assert "train_loss" in header
    assert len(rows) >= 2


async def check_other_sites(browser: BrowserContext, node: NodeProcess, *, pause_file: Path) -> None:
    """A page of another origin sends the request, and then a page whose name resolves to this machine."""
    page = await browser.new_page()
    refused = await page.goto(node.page.replace("127.0.0.1", "rebound.example"))
    assert refused is not None
    assert refused.status == 403
    assert await page.evaluate("fetch('api/v1/node/pause', { method: 'POST' }).then((r) => r.status)") == 403
    target = f"{node.page}api/v1/node/pause"
    await page.goto(f"data:text/html,<form method=post action={target}><button>Win a prize</button></form>")
    async with page.expect_response(target) as answer:
        await page.get_by_role("button").click()
    assert (await answer.value).status == 403
    assert not await asyncio.to_thread(pause_file.exists)
    await page.close()


async def check_pause(own: Page, public: Page, *, pause_file: Path) -> None:
    await expect(own.locator("#own-limits")).to_contain_text("compute 20 % of the time")
    await own.get_by_role("button", name="Pause", exact=True).click()
    await expect(own.locator("#own-state")).to_have_text("paused")
    assert await asyncio.to_thread(pause_file.exists)
    await expect(public.locator("#peers tr", has_text=HOSTILE)).to_contain_text("Its owner has paused it.")
    await own.get_by_role("button", name="Resume").click()
    await expect(own.locator("#own-state")).to_have_text("training")
