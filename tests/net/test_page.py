"""The status pages of a swarm of real processes, in a real browser."""

import asyncio
import json
import re
from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import BrowserContext, Page, expect

from protocol.run.invitation_link import PREFIX, InvitationLink
from protocol.run.records import Credit
from tests.net.process import NodeProcess
from tests.net.swarm import LISTEN, RUN_SETTINGS, RealSwarm, peer_in
from tests.node.status.browser import NEEDS_CHROMIUM, check_fit, chromium, reverse_proxy
from tests.waiting import eventually

pytestmark = [pytest.mark.net, NEEDS_CHROMIUM]

HOSTILE = "<img src=x onerror=document.x=1>"
PERSIAN = "علی\u200cرضا"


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
    await expect(page.locator("#sample-now-title")).to_contain_text("Newest, after round")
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


@pytest.mark.slow
async def test_the_pages_follow_a_run_from_its_empty_page_to_its_end(tmp_path: Path) -> None:
    with RealSwarm(tmp_path, RUN_SETTINGS | {"sync.total_tokens": 10**8}) as swarm:
        organiser = swarm.bootstrap()
        home = f"--home={organiser.home}"
        async with chromium(refresh_ms=1000) as browser, reverse_proxy(organiser.page) as published:
            page = await page_of(browser, organiser)
            visitors = await browser.new_page()
            await visitors.goto(published)
            await check_empty_run(page, visitors, organiser)

            options = f"--peer={organiser.link}", "--duty=20"
            first, second = swarm.join("first", *options), swarm.join(PERSIAN, *options)
            await asyncio.to_thread(second.wait_for_averaging)
            await expect(page.locator("#peers tr", has_text=PERSIAN)).to_contain_text("direct")
            await check_return_after_a_kill(page, swarm, second)

            await asyncio.to_thread(organiser.wait_for, "approved", count=2)  # a rollback needs an older one
            await run_command(swarm, "rollback", home)
            await expect(visitors.locator("#marks")).to_contain_text("rolled back to round")
            await asyncio.to_thread(first.wait_for, "rollback")
            await asyncio.to_thread(first.wait_for, "step", since=first.mark())

            own = await page_of(browser, first)
            await expect(own.locator("#own-state")).to_have_text("training")
            await expect(own.locator("#marks")).to_contain_text("rolled back to round")
            await check_fit(own, "run-volunteer")
            await run_command(swarm, "finish", "--in=10s", home)
            await check_end(page, visitors, own, swarm=swarm, volunteer=first)


async def run_command(swarm: RealSwarm, *arguments: str) -> str:
    done = await asyncio.to_thread(swarm.command, *arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


async def status_of(page: Page) -> dict[str, Any]:
    document: dict[str, Any] = await page.evaluate("fetch('api/v1/status').then((answer) => answer.json())")
    return document


async def check_empty_run(page: Page, visitors: Page, organiser: NodeProcess) -> None:
    await expect(page.locator("#left")).to_have_text("Not started")
    await expect(page.locator("#next-step code")).to_contain_text(f"invite --home {organiser.home}")
    await expect(page.locator("#join")).to_be_hidden()
    await check_fit(page, "run-new")
    await expect(visitors.locator("#next-step")).to_contain_text("waits for its first computer. To join it, ask")
    await expect(visitors.locator("#next-step code")).to_have_count(0)
    for shown in (page, visitors):
        assert PREFIX not in await shown.content() + json.dumps(await status_of(shown))


async def check_return_after_a_kill(page: Page, swarm: RealSwarm, peer: NodeProcess) -> None:
    """The peer returns without `--name`."""
    await asyncio.to_thread(peer.kill)
    before = peer_in(await status_of(page), peer.peer_id)
    assert before is not None
    returned = swarm.start(peer.name, "join", LISTEN, "--threads=1", "--no-compile", is_named=False)
    await asyncio.to_thread(returned.wait_for_averaging)

    async def has_more_credit() -> bool:
        now = peer_in(await status_of(page), peer.peer_id)
        assert now is not None
        assert now["name"] == PERSIAN
        assert all(now[name] >= before[name] for name in Credit.model_fields)
        return all(now[name] > before[name] for name in ("tokens", "exchanges_ok", "sent_bytes"))

    await eventually(has_more_credit, poll_s=0.5)
    await expect(page.locator("#contributors .name", has_text=PERSIAN)).to_have_count(1)
    tokens = [point["tokens"] for point in (await status_of(page))["curve"]["points"]]
    assert tokens == sorted(tokens)
    await asyncio.to_thread(returned.interrupt)


async def check_end(page: Page, visitors: Page, own: Page, *, swarm: RealSwarm, volunteer: NodeProcess) -> None:
    loss = f"{(await asyncio.to_thread(volunteer.wait_for, 'finished'))['loss']:.3f}"
    await asyncio.to_thread(volunteer.process.wait)
    await expect(own.locator("#own-state")).to_have_text("finished")
    await expect(own.locator("#own-toggle")).to_be_hidden()
    for name, shown in {"organiser": page, "volunteer": own, "visitor": visitors}.items():
        await expect(shown.locator("#learning-title")).to_have_text("Final loss")
        await expect(shown.locator("#learning")).to_have_text(loss)
        await expect(shown.locator("#next-step code", has_text="export FOLDER")).to_have_count(int(name != "visitor"))
        await check_fit(shown, f"run-end-{name}")
    organiser = swarm.bootstrap()
    said = await asyncio.to_thread(organiser.wait_for, "run_finished")
    for text in (said["text"], await run_command(swarm, "status", f"--home={organiser.home}")):
        assert f"final held-out loss is {loss}" in text
        assert "export FOLDER" in text
