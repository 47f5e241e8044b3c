"""Real nodes behind home routers, and with only one IP version (tests/net/internet.py)."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from playwright.async_api import expect

from node.status.document import StatusDocument, parse_document
from node.status.web import serve_web
from protocol.run.invitation_link import InvitationLink
from tests.net.internet import HostKind, Internet, obstacle
from tests.net.namespaces import run
from tests.net.process import NodeProcess, command_line, has_averaged, main_with_pauses
from tests.net.swarm import RUN_SETTINGS, RealSwarm
from tests.node.runs import with_settings
from tests.node.status.browser import CHROMIUM, check_fit, chromium
from tests.waiting import eventually_blocking

pytestmark = pytest.mark.net


class Hosts:
    """A run whose bootstrap node is on host 0. All nodes listen at their default addresses."""

    def __init__(self, internet: Internet, swarm: RealSwarm) -> None:
        self.internet = internet
        self._swarm = swarm
        self.bootstrap = self._start(0, "bootstrap", str(swarm.folder / "run.toml"))

    def join(self, index: int, *options: str) -> NodeProcess:
        return self._start(index, "join", f"--peer={self.bootstrap.link}", "--threads=1", "--no-compile", *options)

    def wait_for_status(self, condition: Callable[[dict[str, int]], bool]) -> StatusDocument:
        """Wait for a condition on `num_relayed` of the nodes, by peer id."""
        line = command_line("status", f"--peer={self.bootstrap.link}", "--json", "--timeout=300")
        status = (*self.internet.inside(0), *line)
        found: dict[str, int] = {}

        def matching() -> StatusDocument | None:
            nonlocal found
            document = parse_document(run(*status).encode())
            found = {peer.peer: peer.num_relayed for peer in document.peers}
            return document if condition(found) else None

        return eventually_blocking(matching, poll_s=1.0)

    def connections(self, index: int) -> str:
        """The TCP connections of a host, one per line."""
        return run(*self.internet.inside(index), "ss", "-tn", "state", "established")

    def _start(self, index: int, *arguments: str) -> NodeProcess:
        name = f"host-{index}" if index else "bootstrap"
        return self._swarm.start(name, *arguments, program=self.internet.program(index, main_with_pauses))


@contextmanager
def hosts_of(folder: Path, *kinds: HostKind) -> Iterator[Hosts]:
    if reason := obstacle():
        pytest.skip(reason)
    with Internet(kinds) as internet, RealSwarm(folder, with_settings(RUN_SETTINGS, sync__round_s=3.0)) as swarm:
        yield Hosts(internet, swarm)


def average_together(a: NodeProcess, b: NodeProcess) -> None:
    a.wait_for("exchange", lambda event: has_averaged(event) and event["partner"] == b.peer_id, since=a.mark())


@pytest.mark.slow
def test_two_peers_behind_home_routers_connect_directly_and_need_no_relay_afterwards(tmp_path: Path) -> None:
    with hosts_of(tmp_path, "public", "home", "home") as hosts:
        a, b = hosts.join(1), hosts.join(2)
        # A record may be from before the relayed connection. So first wait until one p2pd has dialled its tunnel.
        while not any("127.0.0.1" in hosts.connections(index) for index in (1, 2)):
            average_together(a, b)
        hosts.wait_for_status(lambda relayed: relayed.get(a.peer_id) == relayed.get(b.peer_id) == 0)
        hosts.bootstrap.kill()
        for _ in range(2):
            average_together(a, b)
        assert hosts.internet.public_ipv4(2) in hosts.connections(1)


@pytest.mark.slow
def test_peers_with_only_ipv4_and_only_ipv6_meet_through_a_relay(tmp_path: Path) -> None:
    with hosts_of(tmp_path, "public", "ipv4", "ipv6") as hosts:
        a, b = hosts.join(1), hosts.join(2)
        average_together(a, b)
        status = hosts.wait_for_status(lambda relayed: relayed.get(a.peer_id) == relayed.get(b.peer_id) == 1)
    if CHROMIUM is not None:
        asyncio.run(check_page_of_relayed_peers(status))


async def check_page_of_relayed_peers(status: StatusDocument) -> None:
    """The browser is outside the namespaces, so it gets the bootstrap node's document from another server."""
    async with chromium() as browser, serve_web("127.0.0.1", 0, lambda: status) as url:
        page = await browser.new_page()
        await page.goto(url)
        await expect(page.locator("#peers .id")).to_contain_text(["relayed to 1", "relayed to 1", "direct"])
        await check_fit(page, "relayed")


@pytest.mark.very_slow
def test_a_run_works_with_only_ipv6(tmp_path: Path) -> None:
    with hosts_of(tmp_path, "ipv6", "ipv6", "ipv6") as hosts:
        assert [address[:10] for address in InvitationLink.decode(hosts.bootstrap.link).addresses] == ["/ip6/2a00:"]
        average_together(hosts.join(1), hosts.join(2))


@pytest.mark.very_slow
def test_a_public_peer_relays_for_old_and_new_peers_after_the_bootstrap_node_is_killed(tmp_path: Path) -> None:
    with hosts_of(tmp_path, "public", "ipv4", "strict", "strict", "strict") as hosts:
        public, a, b = hosts.join(1), hosts.join(2), hosts.join(3)
        average_together(a, b)
        hosts.wait_for_status(lambda relayed: relayed.get(a.peer_id) == 1 and relayed.get(public.peer_id) == 0)
        hosts.bootstrap.kill()
        for _ in range(2):
            average_together(a, b)
        newcomer = hosts.join(4, f"--peer={public.address}")
        for old in (a, b):
            average_together(newcomer, old)
