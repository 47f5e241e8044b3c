"""The pages of the organiser and of a volunteer after `llm-node revoke`, and the credit of a peer that returns."""

import asyncio
import re
from dataclasses import dataclass
from unittest.mock import Mock

import pytest
from playwright.async_api import Page, expect

from node.peer.owner_view import OwnerView
from node.status.document import StatusDocument, ask_for_status
from node.status.own_node import OwnNodeStatus
from node.status.web import serve_web
from protocol.simulated.virtual_time import run_virtual
from tests.bootstrap.stories import ROUND_S, STEP_S, error_of, story, swarm_of
from tests.node.runs import Run
from tests.node.status.browser import NEEDS_CHROMIUM, check_fit, chromium
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@dataclass
class Snapshot:
    """What the nodes show at one moment."""

    organiser: StatusDocument
    volunteer: StatusDocument
    own: OwnNodeStatus

    @property
    def credit(self) -> int:
        """The volunteer's tokens on the organiser's page."""
        return sum(row.tokens for row in self.organiser.contributors if row.name == "anna")


@dataclass
class Story:
    """Anna trains beside a friend and is revoked. Then she trains twice with a new link."""

    before: Snapshot
    revoked: Snapshot
    error: str
    returned: Snapshot
    resumed_tokens: list[int]
    """The tokens with which each of these two sessions has begun."""


async def snapshot(swarm: VirtualSwarm) -> Snapshot:
    peer = swarm.peers["anna"]
    assert peer.monitor is not None
    organiser = await ask_for_status(swarm.peers["friend"].node.transport, ORGANISER.peer_id)
    return Snapshot(organiser, peer.status_node.status(), OwnerView(peer, peer.monitor).status())


@pytest.fixture(scope="module")
def told(run: Run, tmp_path_factory: pytest.TempPathFactory) -> Story:
    swarm = swarm_of(run, tmp_path_factory.mktemp("revoked"))
    swarm.with_limits.add("anna")

    async def simulate() -> Story:
        async with swarm.organiser(), story() as tasks:
            controls = swarm.controls()
            swarm.start(tasks, "friend", step_s=STEP_S, invited=controls.invite(kind="trusted"))
            error = tasks.create_task(
                error_of(swarm, "anna", invited=controls.invite(kind="trusted", name="neighbours"))
            )
            await eventually(lambda: "anna" in swarm.peers and swarm.peers["anna"].progress.exchanges_ok >= 3)
            await asyncio.sleep(ROUND_S)
            before = await snapshot(swarm)
            controls.revoke("neighbours")
            await error
            await asyncio.sleep(ROUND_S)
            revoked = await snapshot(swarm)
            new = controls.invite(kind="trusted", name="second")
            for _ in range(2):
                await swarm.live("anna", step_s=STEP_S, invited=new, max_rounds=1)
            await asyncio.sleep(ROUND_S)
            returned = await snapshot(swarm)
            swarm.stop_without_hand_over("friend")
        return Story(
            before, revoked, error.result(), returned, [event["tokens"] for event in swarm.events("anna", "resumed")]
        )

    return run_virtual(simulate())


def test_removed_credit_does_not_return_with_a_new_link(told: Story) -> None:
    assert told.before.credit > 0
    assert told.revoked.credit == told.revoked.own.tokens == 0
    first, second = told.resumed_tokens
    assert 0 == first < second < told.returned.credit == told.returned.own.tokens < told.before.credit
    assert (
        "revoked the invitation, so your credit in this run is removed; ask the organiser for a new link" in told.error
    )


@pytest.mark.net
@NEEDS_CHROMIUM
async def test_the_pages_of_the_organiser_and_the_volunteer_show_a_revocation(told: Story) -> None:
    async with chromium(refresh_ms=200) as browser:
        await check_organisers_page(await browser.new_page(), told)
        await check_volunteers_page(await browser.new_page(), told)


async def check_organisers_page(page: Page, told: Story) -> None:
    shown = told.before
    async with serve_web("127.0.0.1", 0, lambda: shown.organiser) as url:
        await page.goto(url)
        await expect(page.locator("#contributors li", has_text="friend")).to_contain_text("unnamed invitation")
        await expect(page.locator("#contributors li", has_text="anna")).to_contain_text("invitation “neighbours”")
        await check_exchanges(page, shown.organiser)
        shown = told.revoked
        row = page.locator("#peers tr", has_text="anna")
        await expect(row.locator(".pill")).to_have_text("revoked")
        await expect(row).to_contain_text("has revoked its invitation")
        await expect(page.locator("#marks li").first).to_contain_text("anna was revoked")
        await expect(page.locator("#invitations tr", has_text="neighbours").locator(".pill")).to_contain_text("revoked")
        await expect(page.locator("#contributors .name")).to_have_text(["friend"])
        await expect(page.locator("#swarm .dot")).to_have_count(1)
        await expect(page.locator("#warnings")).to_be_hidden()
        await check_exchanges(page, shown.organiser)
        await check_fit(page, "revoked-organiser")


async def check_exchanges(page: Page, document: StatusDocument) -> None:
    num_listed = sum(exchange.outcome in ("averaged", "clipped") for exchange in document.exchanges)
    await expect(page.locator("#exchanges-note")).to_have_text(re.compile(f"^{num_listed} averaged"))


def with_home(command: str) -> str:
    return command.removesuffix("`") + " --home there`"


async def check_volunteers_page(page: Page, told: Story) -> None:
    shown = told.before
    node = Mock(status=lambda: shown.own)
    async with serve_web("127.0.0.1", 0, lambda: shown.volunteer, node=node, pasteable=with_home) as url:
        await page.goto(url)
        await expect(page.locator("#own-state")).to_have_text("training")
        await expect(page.locator("#own-change-limits code")).to_have_text("llm-node limits --home there")
        await page.evaluate("fetch('api/v1/view').then((answer) => answer.json())")  # the socket was requested earlier
        shown = told.revoked
    await expect(page.locator("#stale")).to_contain_text("This node has stopped")
    await expect(page.locator("#next-step")).to_be_visible()
    assert (await page.locator("#next-step").inner_text()).lower() == told.error.lower() + "."
    await expect(page.locator("#own-state")).to_have_text("revoked")
    await expect(page.locator("#own-tokens")).to_have_text("0 tokens")
    await expect(page.locator("#own-toggle")).to_be_hidden()
    assert not re.search("credit stays|Repeat your|its power", await page.locator("body").inner_text())
    await check_fit(page, "revoked-volunteer")
