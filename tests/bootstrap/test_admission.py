"""Whom a run admits: the runs that an invitation opens, and data with possible secrets."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from node.storage.layout import RunFile
from protocol.errors import UserError
from protocol.identity import RunId
from protocol.run.invitation_link import InvitationLink
from protocol.run.invitations import OWN_NAME, Ticket
from protocol.run.membership import OTHER_RUN, WITHHELD, Membership
from protocol.run.run_facts import RunFacts
from protocol.run.signed_manifest import SignedManifest
from tests.bootstrap.stories import STEP_S, approved_round, key_of, story
from tests.bootstrap.visitors import printed_ticket, refusal
from tests.llm_node.cli.runner import done, refused
from tests.node.runs import Run, tiny_run, write_corpus
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER, virtual
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def swarm_with(run: Run, folder: Path, **changes: Any) -> VirtualSwarm:
    """The swarms of one folder have the same organiser's home."""
    return VirtualSwarm((SignedManifest.sign(run[0].manifest.model_copy(update=changes), ORGANISER), run[1]), folder)


def through_a_link(invited: Ticket, swarm: VirtualSwarm) -> Ticket:
    link = InvitationLink(run=RunId(swarm.signed.manifest.run_id), addresses=[], ticket=invited)
    return InvitationLink.decode(link.encode()).ticket


@virtual
async def test_a_link_opens_later_runs_only_if_the_organiser_asked_for_that(run: Run, tmp_path: Path) -> None:
    hobby = swarm_with(run, tmp_path, name="hobby")
    async with hobby.organiser():
        await hobby.until("organiser", "admission")
        assert "only its own invitation links" in hobby.recorded["organiser"].texts("admission")[0]
        controls = hobby.controls()
        single = [printed_ticket(hobby), controls.own_ticket(), controls.invite(kind="trusted", name="anna")]
        lasting = through_a_link(controls.invite(kind="trusted", name="bob", opens_all=True), hobby)
        assert [await refusal(hobby, through_a_link(invited, hobby)) for invited in single] == [""] * 3
    diary = swarm_with(run, tmp_path, name="diary")
    async with diary.organiser():
        await diary.until("organiser", "admission")
        assert "open other runs too: bob." in diary.recorded["organiser"].texts("admission")[0]
        assert [await refusal(diary, invited) for invited in single] == [OTHER_RUN] * 3
        assert [await refusal(diary, invited) for invited in (lasting, printed_ticket(diary))] == ["", ""]


@virtual
async def test_a_link_from_before_the_upgrade_opens_only_the_runs_that_existed_then(run: Run, tmp_path: Path) -> None:
    old = swarm_with(run, tmp_path, format=26)
    invited = through_a_link(Ticket.issue(ORGANISER, run=None, kind="trusted", name="default"), old)  # type: ignore[arg-type]
    with old.controls().book() as book:
        book.tickets = [invited]
    for swarm, expected in ((old, ""), (swarm_with(run, tmp_path, name="new"), OTHER_RUN)):
        async with swarm.organiser():
            await swarm.until("organiser", "serving")
            assert await refusal(swarm, invited) == expected
            assert (printed_ticket(swarm) == invited) == (swarm is old)


@pytest.fixture(scope="module")
def with_password(tmp_path_factory: pytest.TempPathFactory) -> Run:
    folder = tmp_path_factory.mktemp("password")
    corpus = write_corpus(folder / "texts")
    (corpus / "notes.txt").write_text("DB_PASS=swordfish\n")
    return tiny_run(folder, data=corpus, sync__total_s=30_000)


@virtual
async def test_possible_secrets_are_trained_on_at_once_but_reach_no_member_before_the_organiser_agrees(
    with_password: Run, tmp_path: Path
) -> None:
    swarm = swarm_with(with_password, tmp_path, is_open=True)
    async with swarm.organiser(), story() as tasks:
        await swarm.until("organiser", "admission")
        assert "amend --share-secrets" in swarm.recorded["organiser"].texts("admission")[0]
        controls = swarm.controls()
        swarm.start(tasks, "own", step_s=STEP_S, invited=controls.own_ticket())
        await eventually(lambda: approved_round(swarm) >= 1)
        visitors = printed_ticket(swarm), controls.invite(kind="trusted", opens_all=True), None
        nodes = ORGANISER.peer_id, key_of("own").peer_id
        found = [await refusal(swarm, invited, node=node) for node in nodes for invited in visitors]
        assert found == [WITHHELD, WITHHELD, "this run needs an invitation"] * 2
        controls.share_secrets()
        await asyncio.sleep(10.0)
        assert [await refusal(swarm, invited, node=node) for node in nodes for invited in visitors] == [""] * 6
        swarm.stop()


@virtual
async def test_a_script_can_agree_beforehand_and_a_restored_home_learns_that(
    with_password: Run, tmp_path: Path
) -> None:
    swarm = swarm_with(with_password, tmp_path)
    async with story() as tasks:
        async with swarm.organiser(shares_secrets=True):
            await swarm.until("organiser", "serving")
            assert await refusal(swarm, printed_ticket(swarm)) == ""
            for name in ("anna", "bob"):  # a peer that is alone would call the bootstrap node anyway
                swarm.start(tasks, name, step_s=STEP_S, invited=printed_ticket(swarm))
            await eventually(lambda: approved_round(swarm) >= 1)
        for path in swarm.controls().folder.glob(f"{RunFile.CONTROL}*"):
            path.unlink()
        swarm.controls().file.set_awaited(True)
        async with asyncio.timeout(300.0), swarm.organiser():
            await swarm.until("organiser", "run_restored")
            await swarm.until("organiser", "serving")
            assert await refusal(swarm, printed_ticket(swarm)) == ""
        swarm.stop_without_hand_over()


def test_possible_secrets_reach_no_mirror_before_the_organiser_agrees(
    with_password: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = swarm_with(with_password, tmp_path)
    swarm.store("organiser")
    for command in ("amend", "mirror"):
        monkeypatch.setattr(f"llm_node.cli.commands.{command}.controls_of", lambda *_: swarm.controls())
    home = f"--home={swarm.folder('organiser')}"
    assert "--share-secrets" in refused("mirror", tmp_path / "mirror", home)
    assert not (tmp_path / "mirror").exists()
    done("amend", "--share-secrets", home)
    done("mirror", tmp_path / "mirror", home)


@virtual
async def test_a_node_that_awaits_its_control_record_withholds_possible_secrets(
    with_password: Run, tmp_path: Path
) -> None:
    swarm = swarm_with(with_password, tmp_path)
    async with swarm.organiser():
        await swarm.until("organiser", "serving")
        invited = printed_ticket(swarm)
    for path in swarm.controls().folder.glob(f"{RunFile.CONTROL}*"):
        path.unlink()
    swarm.controls().file.set_awaited(True)
    async with swarm.organiser():
        await swarm.until("organiser", "waiting_for_peers")
        assert await refusal(swarm, invited) == WITHHELD


def test_an_admitted_peer_is_no_member_while_the_data_is_withheld(with_password: Run) -> None:
    manifest = with_password[0].manifest
    membership = Membership(RunFacts(manifest), unix_time=lambda: 0.0)
    peer = key_of("friend").peer_id
    certificate = Ticket.issue(ORGANISER, run=manifest.run_id, kind="trusted").certify(peer)
    membership.admit(peer, certificate)
    membership.guards_data = True
    assert membership.problem(peer, certificate) == WITHHELD
    assert membership.member(peer) is None


def test_no_invitation_gets_the_name_of_the_organisers_own_peer(run: Run, tmp_path: Path) -> None:
    swarm = swarm_with(run, tmp_path)
    swarm.store("organiser")
    with pytest.raises(UserError, match="choose another name"):
        swarm.controls().invite(kind="trusted", name=OWN_NAME)


@pytest.mark.parametrize("option", ["--data=typo", "--mirror=typo", "--lr=-1", "--from-round=3"])
def test_a_refused_amendment_shares_no_secrets(
    with_password: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, option: str
) -> None:
    swarm = swarm_with(with_password, tmp_path)
    swarm.store("organiser")
    for command in ("amend", "mirror"):
        monkeypatch.setattr(f"llm_node.cli.commands.{command}.controls_of", lambda *_: swarm.controls())
    refused("amend", "--share-secrets", option, f"--home={swarm.folder('organiser')}")
    assert not swarm.controls().file.read().shares_secrets
