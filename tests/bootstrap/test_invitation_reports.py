"""The organiser sees what the peers of a public invitation do."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from averaging.defence.admission import REFUSED
from averaging.defence.partner_checks import PartnerChecks
from protocol.identity import Identity
from protocol.simulated.links import LinkSpec
from protocol.simulated.virtual_time import run_virtual
from tests.bootstrap.stories import ROUND_S, STEP_S, key_of, story, swarm_of
from tests.llm_node.cli.runner import done
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER

NUM_ROUNDS = 16
pytestmark = pytest.mark.usefixtures("all_verified")


@pytest.fixture
def swarm(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> VirtualSwarm:
    monkeypatch.setattr(Identity, "load", lambda path: ORGANISER)
    monkeypatch.setenv("COLUMNS", "80")
    return swarm_of(run, tmp_path)


def listed_after_training(swarm: VirtualSwarm, *, public_bytes_per_s: float = 1e7) -> str:
    """What `invite --list` prints after one trusted peer has trained with the two peers of the invitation "forum"."""

    async def train() -> None:
        async with swarm.organiser(), story() as tasks:
            await swarm.until("organiser", "serving")
            forum = swarm.controls().invite(kind="public", name="forum")
            swarm.start(tasks, "anna", step_s=STEP_S)
            swarm.start(tasks, "x", "y", step_s=STEP_S, invited=forum)
            for name in "xy":
                await swarm.until(name, "training")
            usual, public = swarm.network.link, {key_of(name).peer_id for name in "xy"}
            slow = LinkSpec(latency_s=0.01, bytes_per_s=public_bytes_per_s)
            swarm.network.link = lambda source, target: slow if {source, target} & public else usual(source, target)
            await asyncio.sleep(NUM_ROUNDS * ROUND_S)
            swarm.stop()

    run_virtual(train())
    return done("invite", "--list", f"--home={swarm.folder('organiser')}")


def fractions(listed: str) -> list[int]:
    words = next(line for line in listed.splitlines() if " forum " in line).split()
    return [int(words[place - 1]) for place, word in enumerate(words) if word == "%"]


@pytest.mark.slow
def test_an_invitation_whose_updates_are_refused_is_named_once_and_can_be_revoked(
    swarm: VirtualSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse_all(self: PartnerChecks, partners: Any) -> Any:
        return {partner.peer: REFUSED for partner in partners}, {}

    monkeypatch.setattr(PartnerChecks, "judge", refuse_all)
    listed = listed_after_training(swarm)
    assert fractions(listed) == [0, 100, 0]
    (warning,) = swarm.recorded["organiser"].texts("notice")
    assert "Invitation forum harms the run" in warning
    assert "warning: Invitation forum harms the run" in listed
    command = listed.split("`")[1].split()[1:]
    assert "Revoked invitation forum" in done(*command)
    assert "harms" not in done("invite", "--list", *command[2:])


@pytest.mark.slow
@pytest.mark.parametrize(("bytes_per_s", "largest_fraction"), [(1e7, 0), (1000.0, 2)], ids=["fast", "too slow"])
def test_honest_peers_cause_no_warning(swarm: VirtualSwarm, bytes_per_s: float, largest_fraction: int) -> None:
    listed = listed_after_training(swarm, public_bytes_per_s=bytes_per_s)
    assert fractions(listed)[largest_fraction] > 50
    assert f"{key_of('x').peer_id[-8:]} x (" in listed  # in one line
    assert "harms" not in listed
    assert not swarm.events("organiser", "notice")
