"""The status page in a real browser: it shows names as plain text, loads nothing from elsewhere, and updates itself."""

import asyncio
import functools
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import BrowserContext, Page, expect

from node.status.attendance import count_attendance
from node.status.document import AmendmentStatus, Curve, CurveMark, SiteStatus, StatusDocument, notice
from node.status.own_node import OwnNode
from node.status.store import StatusStore
from node.status.web import CONTENT_SECURITY_POLICY, serve_web
from protocol.run.records import BootstrapRecord
from protocol.simulated.virtual_time import run_virtual
from tests import ROOT
from tests.bootstrap.stories import story, swarm_of
from tests.node.runs import Run, changed
from tests.node.status.browser import DESKTOP, NEEDS_CHROMIUM, PHONE, check_fit, chromium, find_axe, shoot
from tests.node.status.rollback_story import Shown
from tests.node.status.samples import (
    FINAL_MODEL,
    NOW_S,
    FakeNode,
    busy_store,
    crowded_store,
    custom_document,
    document_of,
    ending_document,
    full_document,
    machine,
    mixed_document,
    note,
    paths,
    point,
    public,
    record,
    replaced,
    replicated_document,
    sample_set,
    staged_document,
    status_of,
    waiting_document,
    with_curve,
)
from tests.node.swarm.standby import start_crowd
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import as_role

pytestmark = [
    pytest.mark.net,
    pytest.mark.slow,
    pytest.mark.asyncio(loop_scope="module"),
    NEEDS_CHROMIUM,
]  # all tests share one browser


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[BrowserContext]:
    async with chromium(refresh_ms=200) as context:
        yield context


@pytest.fixture
def full() -> StatusDocument:
    with busy_store() as store:
        return full_document(store)


@asynccontextmanager
async def opened(
    browser: BrowserContext, get_document: Callable[[], StatusDocument], *, node: OwnNode | None = None
) -> AsyncIterator[Page]:
    """Open the status page of a new server, and wait for the first update.

    At the end of the block, the browser must have reported no error, and requested nothing from other servers.
    """
    complaints: list[str] = []
    requests: list[str] = []
    async with serve_web("127.0.0.1", 0, get_document, node=node) as url:
        page = await browser.new_page()
        page.on("console", lambda message: complaints.append(message.text))
        page.on("pageerror", lambda error: complaints.append(str(error)))
        page.on("request", lambda request: requests.append(request.url))
        response = await page.goto(url)
        assert response is not None
        assert response.headers["content-security-policy"] == CONTENT_SECURITY_POLICY
        await expect(page.locator("#connection")).to_have_text("live")
        yield page
        assert all(request.startswith(url) for request in requests)
        await page.close()
    assert complaints == []


async def test_markup_in_names_and_samples_is_shown_as_text(browser: BrowserContext) -> None:
    name = "<img src=x onerror=document.x=1>"
    document = document_of(record(1, name=name, recent=[note(7, 2)]), record(2, name="<b>bold</b>", sent_at_s=0.0))
    script = "</p><script>document.x=1</script>"
    document = replaced(
        document,
        samples=[sample_set(1, script, prompt=name), sample_set(2, script, prompt=name)],
        curve=Curve(marks=[CurveMark(at_s=NOW_S, kind="joined", name=name)]),
    )
    async with opened(browser, lambda: document) as page:
        await expect(page.locator("#peers .name").get_by_text(name, exact=True)).to_be_visible()
        await expect(page.locator("#exchanges .name").get_by_text(name, exact=True)).to_be_visible()
        await expect(page.locator("#warnings")).to_contain_text("<b>bold</b>")
        for place in ("#contributors", "#swarm", "#marks", "#prompts"):
            await expect(page.locator(place)).to_contain_text(name)
        for place in ("#sample-now", "#sample-then"):
            await expect(page.locator(place)).to_have_text(name + script)
        assert await page.locator("main img, main b, main script").count() == 0
        assert await page.evaluate("document.x") is None


async def test_the_page_cannot_run_inline_scripts_or_connect_to_other_servers(browser: BrowserContext) -> None:
    document = document_of()
    async with serve_web("127.0.0.1", 0, lambda: document) as url:
        page = await browser.new_page()
        await page.goto(url)
        blocked = """() => new Promise((done) => {
            addEventListener("securitypolicyviolation", (event) => done(event.effectiveDirective));
            const script = document.createElement("script");
            script.textContent = "document.x = 1";
            document.body.append(script);
        })"""
        assert await page.evaluate(blocked) == "script-src-elem"
        assert await page.evaluate("document.x") is None
        assert await page.evaluate("fetch('http://203.0.113.9/').catch(() => 'refused')") == "refused"
        await page.close()


async def test_a_pipeline_is_shown_with_its_machines_paths_and_bottleneck(browser: BrowserContext) -> None:
    shown = [staged_document()]
    async with opened(browser, lambda: shown[-1]) as page:
        machines = page.locator("#machines li")
        await expect(machines.first.locator(".long")).to_have_text(["embedding", "head", "layers 0–6"])
        await expect(machines.first.locator(".bottleneck")).to_contain_text("compute")
        await expect(machines.last).to_contain_text("4.0 of 5.0 GiB")
        await expect(page.locator("#paths .about")).to_contain_text(["stages 4–5", "stages 3, 5", "stages 3–4"])
        await expect(page.locator("#peers .stages")).to_have_count(3)
        await check_fit(page, "stages")
        shown.append(waiting_document())
        await expect(machines.last).to_contain_text("loading stage 3")
        await expect(page.locator("#missing-stages")).to_contain_text("stages 4–5")
        await expect(page.locator("#paths-box")).to_be_hidden()
        await check_fit(page, "stages-waiting")
        shown.append(replicated_document())
        await expect(page.locator("#num-peers-note")).to_have_text("1 spare")
        await expect(page.locator("#machines")).to_contain_text("<b>laptop</b>")
        await check_fit(page, "stages-replicas")
        shown.append(document_of())
        await expect(page.locator("#pipeline")).to_be_hidden()


async def test_a_pipeline_of_32_stages_fits_on_the_page(browser: BrowserContext) -> None:
    routes = paths(*("111122223333444455556" + end for end in ("6---7----8-", "--67------8", "-----77-8--")))
    machines = [machine(n + 1, range(4 * n, 4 * n + 4), name="W" * 4 * n, paths=routes) for n in range(8)]
    document = staged_document(*(peer_record for records in machines for peer_record in records), num_stages=32)
    async with opened(browser, lambda: document) as page:
        await page.emulate_media(color_scheme="dark")
        await expect(page.locator("#paths li")).to_have_count(3)
        await check_fit(page, "stages-32")


async def test_the_page_shows_changes_without_being_reloaded(browser: BrowserContext) -> None:
    with StatusStore(":memory:") as store:
        trainer = functools.partial(record, run_started_at_s=None)  # so that the reported rounds count
        store.observe([trainer(1, round=1, heldout_loss=6.0, heldout_round=0)], now_s=NOW_S)
        async with opened(browser, lambda: status_of(store)) as page:
            await page.evaluate("window.mark = 'same page'")
            await expect(page).to_have_title("6.000 · stdlib-1m")
            await expect(page.locator("#peers tbody tr")).to_have_count(1)
            await expect(page.locator("#exchanges-empty")).to_contain_text("trains alone")
            store.observe([trainer(2, round=2, name="second", num_relayed=2)], now_s=NOW_S)
            await expect(page.locator("#peers .id")).to_contain_text(["relayed to 2", "direct"])
            new = trainer(1, sequence=2, round=2, heldout_loss=3.0, heldout_round=1, recent=[note(1, 2)])
            store.observe([new], now_s=NOW_S)
            await expect(page.locator("#swarm .exchange")).to_have_count(1)
            await expect(page.locator("#peers tbody tr")).to_have_count(2)
            await expect(page.locator("#exchanges li")).to_have_count(1)
            await expect(page).to_have_title("3.000 · stdlib-1m")
            store.observe([record(2, sequence=2, round=2, state="leaving")], now_s=NOW_S)
            await expect(page.locator("#peers .pill").nth(1)).to_have_text("left")
            await expect(page.locator("#num-peers")).to_have_text("1")
            assert await page.evaluate("window.mark") == "same page"


async def test_the_page_of_a_node_that_is_down_grows_old_and_recovers(browser: BrowserContext) -> None:
    node = FakeNode()
    document = document_of(record(1, heldout_loss=3.0, heldout_round=7))
    async with serve_web("127.0.0.1", 0, lambda: document, node=node) as url:
        page = await browser.new_page()
        await page.goto(url)
        await expect(page.locator("#connection")).to_have_text("live")
        await page.route("**/api/v1/node/pause", lambda route: route.abort())
        await page.route("**/api/v1/view", lambda route: route.abort())
        await page.locator("#own-toggle").dispatch_event("click")
        await expect(page.locator("#own-problem")).to_contain_text("the node does not answer")
        await expect(page.locator("#connection")).to_have_text("not connected, retrying")
        await expect(page.locator("#own-state")).to_have_text("not answering")
        await expect(page.locator("#own-toggle")).to_be_hidden()
        await page.evaluate("() => { const now = Date.now; Date.now = () => now() + 120_000; }")
        await expect(page.locator("#stale")).to_contain_text(re.compile(r"[2-9] min ago"))
        await expect(page.locator("#peers .age").nth(3)).to_have_text(re.compile(r"[2-9] min old"))
        await expect(page.locator("#stale")).to_contain_text("Repeat your join command")
        await expect(page.locator("#next-step")).to_be_hidden()
        await check_fit(page, "down")
        node.pause(60.0)
        await page.unroute_all()
        await expect(page.locator("#own-why code")).to_have_text("llm-node resume")
        await expect(page.locator("#own-problem")).to_be_empty()
        await expect(page.locator("#stale")).to_be_hidden()
        await page.close()


async def test_a_hidden_tab_learns_that_the_run_has_finished_before_its_peer_exits(browser: BrowserContext) -> None:
    document = document_of(record(1))
    page = await browser.new_page()
    async with serve_web("127.0.0.1", 0, lambda: document, node=FakeNode()) as url:
        await page.goto(url)
        await page.wait_for_function("() => document.getElementById('connection').textContent === 'live'")
        await page.evaluate("Object.defineProperty(document, 'hidden', { value: true })")
        await page.evaluate("fetch('api/v1/view').then((answer) => answer.json())")  # the socket was requested earlier
        document = ending_document(record(1, state="leaving", ending="waiting", result=FINAL_MODEL), is_approved=True)
    await expect(page.locator("#own-state")).to_have_text("finished")
    await expect(page.locator("#next-step code")).to_have_text("llm-node export FOLDER")
    await page.close()


async def test_a_public_volunteer_sees_a_share_of_all_claims(browser: BrowserContext) -> None:
    document = document_of(record(2, tokens=1_560_000), public(1, tokens=1_280_000))
    async with opened(browser, lambda: document, node=FakeNode()) as page:
        await expect(page.locator("#own-tokens")).to_have_text("1.28M tokens (45 %)")
        await expect(page.locator("#contributors-sum")).to_contain_text("claim 2.84M tokens. Only 1.56M count")


async def test_an_open_run_says_how_to_install_and_the_traffic_of_a_short_run(
    browser: BrowserContext, full: StatusDocument
) -> None:
    assert full.join is not None
    document = replaced(full, join=replaced(full.join, run_s=600.0))
    async with opened(browser, lambda: document) as page:
        await expect(page.locator("#join-traffic-label")).to_have_text("Traffic each way, if the run takes 10 min")
        assert await page.locator("#join-install code").inner_text() in (ROOT / "docs/start/install.md").read_text()


async def test_the_page_explains_peers_that_stand_by(browser: BrowserContext, run: Run, tmp_path: Path) -> None:
    async def simulate() -> StatusDocument:
        swarm = swarm_of(run, tmp_path, total_rounds=25)
        async with swarm.organiser(), story() as tasks:
            await start_crowd(swarm, tasks)
            await swarm.until("organiser", "notice")
            document = swarm.peers["a"].status_node.status()
            swarm.stop_without_hand_over()
        return document

    document = await asyncio.to_thread(run_virtual, simulate())
    async with opened(browser, lambda: document) as page:
        await expect(page.locator("#peers .why", has_text="It stands by")).to_have_count(3)
        await expect(page.locator("#notices code")).to_contain_text("llm-node amend --days")
        await expect(page.locator("#contributors li")).to_have_count(5)
        await check_fit(page, "standby")


async def test_the_name_of_an_awaited_site_stays_text_and_readable(
    browser: BrowserContext, run: Run, tmp_path: Path
) -> None:
    name = "O`Neil clinic"

    async def simulate() -> StatusDocument:
        local = changed(run, data__kind="local", data__index=None, data__train_tokens=0, sync__total_rounds=0)
        swarm = VirtualSwarm(changed(local, sync__total_epochs=2.0), tmp_path)
        (data := tmp_path / "data.txt").write_text("QZ" * 650)
        async with swarm.organiser(), story() as tasks:
            swarm.start(tasks, "Riverside", local_data=data)
            await swarm.live(name, local_data=data, max_rounds=2)
            await swarm.until("Riverside", "waiting_for_site")
            await asyncio.sleep(45.0)
            document = swarm.peers["Riverside"].status_node.status()
            swarm.stop_without_hand_over("Riverside")
        return document

    document = await asyncio.to_thread(run_virtual, simulate())
    assert max(site.loss_age_s or 0.0 for site in document.sites if site.name == name) >= 45.0
    async with opened(browser, lambda: document) as page:
        await expect(page.locator("#notices bdi, #bottlenecks bdi")).to_have_text([name, name])
        await expect(page.locator("#notices code, #bottlenecks code")).to_have_text(
            [re.compile(r"^llm-node revoke \w+$")]
        )
        await check_fit(page, "sites")
        await page.set_viewport_size(PHONE)
        assert await page.locator("#sites .name").first.evaluate("name => name.getClientRects().length") == 1


async def test_a_run_is_not_on_hold_during_its_first_step(browser: BrowserContext, full: StatusDocument) -> None:
    swarm = replaced(full.swarm, tokens_per_s=0.0, run_left_s=None, done_fraction=0.0)
    async with opened(browser, lambda: replaced(full, swarm=swarm, samples=[])) as page:
        await expect(page.locator("#left")).to_have_text("Not known")
        await expect(page.locator("#samples")).to_be_hidden()


async def test_the_page_shows_how_many_peers_are_awaited(browser: BrowserContext, full: StatusDocument) -> None:
    swarm = replaced(full.swarm, attendance=count_attendance([], min_peers=3))
    async with opened(browser, lambda: replaced(full, swarm=swarm)) as page:
        await expect(page.locator("#left")).to_have_text("Not started")
        await expect(page.locator("#left-note")).to_have_text("0 of 3 peers ready")


async def test_the_page_shows_the_phase_of_the_ending(browser: BrowserContext, full: StatusDocument) -> None:
    others = [record(number, ending="downloading") for number in range(2, 9)]
    document = ending_document(record(1, ending="waiting", result=FINAL_MODEL), *others)
    async with opened(browser, lambda: replaced(document, curve=full.curve, join=full.join)) as page:
        await expect(page.locator("#left")).to_have_text("Finishing")
        await expect(page.locator("#left-note")).to_contain_text("1 of 8")
        await expect(page.locator("#speed")).to_have_text("training is over")
        await expect(page.locator("#join-open")).to_be_hidden()
        await check_fit(page, "ending")


async def test_the_page_shows_epochs_and_notices(browser: BrowserContext, full: StatusDocument) -> None:
    swarm = replaced(full.swarm, epochs=1.25, run_left_s=None, done_fraction=0.4)
    run = replaced(full.run, epochs=3.0, total_rounds=0)
    async with opened(
        browser, lambda: replaced(full, run=run, swarm=swarm, notices=[notice("harm", "Use `<b>it</b>`.")])
    ) as page:
        await expect(page.locator("#left")).to_have_text("On hold")
        await expect(page.locator("#left-note")).to_contain_text("1.25 of 3 epochs")
        await expect(page.locator("#notices code")).to_have_text("<b>it</b>")


async def test_the_page_shows_invitations_and_divergence(browser: BrowserContext, full: StatusDocument) -> None:
    document = with_curve(replaced(full, swarm=replaced(full.swarm, has_diverged=True)), full.curve)
    async with opened(browser, lambda: document) as page:
        await expect(page.locator("#learning-note")).to_have_text("the run has diverged")
        cells = page.locator("#invitations tbody tr").first.locator("td")
        await expect(cells).to_have_text(["forum 4kQz7bWm · public harms the run", "100", "10 %", "70 %", "20 %"])


async def test_a_swarm_of_several_peers_fits_on_the_page(browser: BrowserContext, full: StatusDocument) -> None:
    async with opened(browser, lambda: full) as page:
        await expect(page.locator("#chart canvas")).to_be_visible()
        await expect(page.locator("#peers tbody tr")).to_have_count(5)
        await expect(page.locator("#speed")).to_have_text("8,880 more each second")
        await expect(page.locator("#heldout-loss")).to_have_text("2.690")
        await expect(page.locator("#left")).to_have_text("32.9 h")
        await expect(page.locator("#chart-marks")).to_contain_text("rollback")
        await expect(page.locator("#own")).to_be_hidden()
        for scheme in ("dark", "light"):
            await page.emulate_media(color_scheme=scheme)
            background = await page.evaluate("getComputedStyle(document.body).backgroundColor")
            assert (background == "rgb(17, 21, 27)") is (scheme == "dark")
            await check_fit(page, f"busy-{scheme}")


@pytest.mark.parametrize("case", ["empty", "one", "liars"])
async def test_empty_swarms_and_huge_numbers_fit_on_the_page(browser: BrowserContext, case: str) -> None:
    lone = record(
        1,
        name="",
        round=1,
        train_loss=None,
        step=3,
        heldout_loss=6.94,
        heldout_round=0,
        exchanges_ok=0,
        exchanges_failed=0,
    )
    wild = [
        record(i, name="W" * 32, tokens=2**62, tokens_per_s=1e12, train_loss=1e6, sent_bytes=2**62, step=2**60)
        for i in (1, 2)
    ]
    boot = as_role(BootstrapRecord, record(3, name=""), round=0)
    document = {"empty": document_of(boot), "one": document_of(lone), "liars": document_of(*wild)}[case]
    async with opened(browser, lambda: document) as page:
        await expect(page.locator("#run-name")).to_have_text("stdlib-1m")
        assert await page.locator("#contributors-empty").is_visible() is (case == "empty")
        await expect(page.locator("#chart-empty")).to_be_visible()
        await expect(page.locator("#join-closed")).to_contain_text("needs an invitation")
        assert not await page.get_by_text("NaN").count()
        assert not await page.get_by_text("undefined").count()
        await check_fit(page, case)


async def test_a_swarm_of_500_peers_is_drawn_and_its_lists_are_short_at_first(browser: BrowserContext) -> None:
    with crowded_store(500) as store:
        document = full_document(store)
    async with opened(browser, lambda: document) as page:
        await expect(page.locator("#swarm .dot")).to_have_count(500)
        await expect(page.locator('#swarm .dot[data-state="paused"]')).to_have_count(17)
        await expect(page.locator("#peers tbody tr")).to_have_count(10)
        await check_fit(page, "crowded")
        await page.get_by_role("button", name="Show 490 more").click()
        await expect(page.locator("#peers tbody tr")).to_have_count(500)
        await expect(page.locator("#peers .why", has_text="plugged in")).to_have_count(17)


@pytest.mark.parametrize(
    ("losses", "verdict"),
    [([6.0, 3.0], "Yes"), ([6.0, 6.0], "Not yet"), ([6.0, 3.0, 4.0], "Setback"), ([6.0, 0.04, 0.09], "Yes")],
)
async def test_the_page_says_whether_the_model_learns(
    browser: BrowserContext, losses: list[float], verdict: str
) -> None:
    points = [point(i, heldout_loss=loss, heldout_round=i) for i, loss in enumerate(losses)]
    document = with_curve(document_of(record(1)), Curve(points=points))
    async with opened(browser, lambda: document) as page:
        await expect(page.locator("#learning")).to_have_text(verdict)
        await expect(page.locator("#chart canvas")).to_be_visible()  # without any training loss


async def test_everything_can_be_used_with_the_keyboard(browser: BrowserContext, full: StatusDocument) -> None:
    node = FakeNode()
    await browser.grant_permissions(["clipboard-read"])
    async with opened(browser, lambda: full, node=node) as page:

        async def press_on(selector: str, key: str) -> None:
            for _ in range(30):
                await page.keyboard.press("Tab")
                if await page.locator(selector).evaluate("element => element === document.activeElement"):
                    return await page.keyboard.press(key)
            raise AssertionError(f"Tab does not reach {selector}")

        await press_on("#own-break", "Enter")
        await expect(page.locator("#own-toggle")).to_have_text("Resume")
        assert node.pause_s == 7200.0
        await press_on("#axes [value=tokens]", "Space")
        assert "over tokens" in str(await page.locator("#chart").get_attribute("aria-label"))
        await press_on("#prompts [value='1']", "Enter")
        await expect(page.locator("#sample-now")).to_contain_text("class Round796:")
        await press_on("#sample-slider", "ArrowRight")
        await expect(page.locator("#sample-then")).to_contain_text("class Round40:")
        await press_on("#join-copy", "Enter")
        assert full.join is not None
        assert await page.evaluate("navigator.clipboard.readText()") == f"llm-node join --peer {full.join.link}"


async def test_axe_finds_no_violations(browser: BrowserContext, full: StatusDocument) -> None:
    axe = find_axe()
    if axe is None:
        pytest.skip("there is no axe-core; install it with `npm install --global axe-core`")
    shown = [full]
    node = FakeNode()
    node.pause(60.0)
    check = "axe.run().then(({ violations }) => violations.map((each) => [each.id, each.nodes.map((n) => n.html)]))"
    async with opened(browser, lambda: shown[-1], node=node) as page:
        await page.evaluate(axe.read_text())
        for scheme, viewport in (("light", DESKTOP), ("dark", PHONE)):
            await page.emulate_media(color_scheme="dark" if scheme == "dark" else "light")
            await page.set_viewport_size(viewport)
            assert await page.evaluate(check) == []
        for document in (replicated_document(), waiting_document()):
            shown.append(document)
            await expect(page.locator("#machines li")).to_have_count(document.swarm.peers)
            for is_dark in (False, True):
                await page.emulate_media(color_scheme="dark" if is_dark else "light")
                assert await page.evaluate(check) == []


@pytest.mark.parametrize(
    ("name", "losses", "verdict"),
    [
        ("tiny", [4e-5, 2e-5, 1.5e-5], "loss down from 4.00e-5 to 1.50e-5"),
        ("negative", [20.0, -300.0, -45_000.0], "loss down from 20.000 to -45K"),
        ("none", [], "no loss is reported"),
    ],
)
async def test_a_custom_run_is_shown_with_its_own_unit_and_loss(
    browser: BrowserContext, name: str, losses: list[float], verdict: str
) -> None:
    document = custom_document(losses)
    async with opened(browser, lambda: document, node=FakeNode()) as page:
        text = await page.locator("body").inner_text()
        assert all(part in text for part in (verdict, "Images/s", "2.5 more each second"))
        assert ('llm_node.Swarm("' in text) == bool(losses)
        assert not [word for word in ("token", "text", "language", "writes", "llm-node join") if word in text.lower()]
        await check_fit(page, f"custom-{name}")


async def test_the_loss_of_a_run_that_memorizes_is_not_called_held_out(
    browser: BrowserContext, full: StatusDocument
) -> None:
    document = replaced(full, run=replaced(full.run, evaluation_set="training-set"))
    async with opened(browser, lambda: document) as page:
        await expect(page.locator("#heldout-label")).to_have_text("On a fixed sample of it")
        await expect(page.locator("#peers-heldout")).to_have_text("Training-set loss")
        assert "unseen" not in await page.locator("body").inner_text()


async def test_a_run_with_dpo_shows_its_accuracy_on_pairs(browser: BrowserContext, full: StatusDocument) -> None:
    document = full
    async with opened(browser, lambda: document) as page:
        await expect(page.locator("#accuracy-key")).to_be_hidden()
        swarm = replaced(full.swarm, heldout_accuracy=0.75)
        document = replaced(full, run=replaced(full.run, has_dpo=True), swarm=swarm)
        await expect(page.locator("#heldout-label")).to_have_text("On unseen pairs")
        await expect(page.locator("#accuracy")).to_be_visible()
        await expect(page.locator("#accuracy")).to_have_text("75 %")
        await check_fit(page, "dpo")


async def test_each_site_is_listed_with_its_epochs_and_losses(browser: BrowserContext, full: StatusDocument) -> None:
    site = SiteStatus(name="<b>ward</b>", data_tokens=900, epochs=0.5, first_loss=3.0, loss=None, problem="Site x.")
    document = replaced(full, sites=[site, replaced(site, name="lab", loss=1.0, loss_age_s=180.0, problem="")])
    async with opened(browser, lambda: document) as page:
        first_row = page.locator("#sites tr:first-child td")
        await expect(first_row).to_have_text(["<b>ward</b> badly served", "900", "0.50", "3.000", "–"])
        await expect(page.locator("#sites td").last).to_have_text("1.000 3 min old")
        document = full
        await expect(page.locator("#sites-card")).to_be_hidden()


async def test_amendments_are_listed_below_the_chart(browser: BrowserContext, full: StatusDocument) -> None:
    points = [replaced(original, round=round) for round, original in enumerate(full.curve.points)]
    texts = {120: "The peak learning rate is 0.001", 250: "Rounds last 3 s (automatic pace)", 9000: "<b>later</b>"}
    amendments = [AmendmentStatus(from_round=round, text=text) for round, text in texts.items()]
    document = replaced(full, curve=replaced(full.curve, points=points), amendments=amendments)
    async with opened(browser, lambda: document) as page:
        await expect(page.locator("#amendments li")).to_contain_text([*reversed(texts.values())])
        await shoot(page, "amended")


async def test_the_page_names_the_bottleneck(browser: BrowserContext) -> None:
    document = document_of(record(1, data_wait_fraction=0.4))
    async with opened(browser, lambda: document) as page:
        await expect(page.locator("#bottlenecks .notice")).to_contain_text("Bottleneck: Data.")
        document = document_of(record(1))
        await expect(page.locator("#bottlenecks .quiet")).to_contain_text("Bottleneck: None")


async def test_the_page_tells_verified_peers_from_others(browser: BrowserContext) -> None:
    node = FakeNode()
    node.standing = "untrained"
    async with opened(browser, mixed_document, node=node) as page:
        labels = await page.locator("#peers .standing").all_text_contents()
        assert sorted(labels) == ["audit failed", "being verified", "harmful", "trusted", "verified"]
        labels = await page.locator("#contributors .standing").all_text_contents()
        assert labels == ["verified", "trusted", *["not verified"] * 3]
        await expect(page.locator("#invitations")).to_contain_text("1 harmful peer")
        await expect(page.locator("#own-standing-text")).to_contain_text("It will be audited again.")
        await check_fit(page, "standings")
        node.standing = "trusted"
        await expect(page.locator("#own-standing")).to_be_hidden()
        await expect(page.locator("#own-time")).to_contain_text("gradients 90 %")


@pytest.mark.parametrize("viewer", ["organiser", "volunteer"])
async def test_after_a_rollback_the_page_shows_the_model_that_goes_on(
    browser: BrowserContext, rollbacks: dict[str, Shown], viewer: str
) -> None:
    shown = rollbacks[viewer]
    document = shown.trained
    async with opened(browser, lambda: document, node=FakeNode() if viewer == "volunteer" else None) as page:
        await expect(page.locator("#learning")).to_have_text("Yes")
        await expect(page.locator("#discarded-key")).to_be_hidden()

        document = shown.rolled_back
        await expect(page.locator("#marks")).to_contain_text(f"rolled back to round {shown.target.round}")
        await expect(page.locator("#learning-note")).to_have_text("not measured yet since the rollback")
        await expect(page.locator("#heldout-loss")).to_have_text("not measured yet")
        await expect(page.locator("#discarded-key")).to_be_visible()

        document = shown.continued
        fall = 1 - shown.target_loss / shown.initial_loss
        await expect(page.locator("#heldout-loss")).to_have_text(f"{shown.target_loss:.3f}")
        await expect(page.locator("#learning-note")).to_contain_text(f"error down {100 * fall:.0f}")
        await expect(page.locator("#sample-now-title")).to_contain_text(f"after round {shown.target.round}")

        document = shown.trained_again
        await expect(page.locator("#heldout-loss")).to_have_text(f"{document.swarm.heldout_loss:.3f}")
        await expect(page.locator("#learning")).to_have_text("Yes")
        await check_fit(page, f"rollback-{viewer}")

        document = shown.restarted
        await expect(page.locator("#marks")).to_contain_text("rolled back to the start")
        await expect(page.locator("#heldout-loss")).to_have_text(f"{shown.initial_loss:.3f}")
        await expect(page.locator("#learning")).to_have_text("Too early")
        await expect(page.locator("#sample-now-title")).to_contain_text("At the start")
        await expect(page.locator("#earlier")).to_be_hidden()
        await check_fit(page, f"to-start-{viewer}")
