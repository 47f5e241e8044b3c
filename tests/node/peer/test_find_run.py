"""Finding a run: the addresses that are tried, the manifests that are accepted, and the certificate."""

import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from node.peer.find_run import JoinRequest, NewRuns
from node.peer.options import PeerOptions
from node.storage.home import Home
from protocol.errors import NoWayError, PeerUnreachableError, UserError
from protocol.identity import Identity, PeerId
from protocol.run.invitations import Ticket
from protocol.run.manifest_transfer import MANIFEST_PROTOCOL
from protocol.run.membership import REVOKED_INVITATION
from protocol.run.private_streams import serve_private
from protocol.run.signed_manifest import SignedManifest
from protocol.simulated.network import MemoryTransport
from protocol.wire.messages import write_frame
from protocol.wire.transport import Stream
from tests.node.homes import remember
from tests.node.peer.scenes import joining, link_to
from tests.node.runs import Run
from tests.protocol.samples import ORGANISER, identity, ticket, use_proxy, virtual

FIRST, CACHED, ANOTHER = (f"/ip4/192.0.2.{number}/tcp/4001/p2p/{ORGANISER.peer_id}" for number in (1, 2, 3))


def tried(home: Home, *given: str) -> tuple[str, ...]:
    """The addresses that are tried if the owner gives these."""
    return JoinRequest(home, given, None, PeerOptions()).addresses


def test_without_an_address_the_peers_of_the_latest_run_are_tried(tmp_path: Path, run: Run) -> None:
    home = Home.at(tmp_path)
    assert tried(home) == ()
    remember(home, run[0], (FIRST,), CACHED, ANOTHER)
    assert tried(home) == (CACHED, ANOTHER, FIRST)


def test_cached_peers_are_tried_only_if_the_run_was_joined_through_the_same_address(tmp_path: Path, run: Run) -> None:
    home = Home.at(tmp_path)
    remember(home, run[0], (FIRST,), CACHED)
    assert tried(home, FIRST) == (FIRST, CACHED)
    assert tried(home, ANOTHER) == (ANOTHER,)


@pytest.mark.parametrize("garbage", ["", "{", "7", '{"a": 1}', "[1, null, {}]", "\0"])
@pytest.mark.expects_warning("peers.json was damaged", "via.json was damaged")
def test_damaged_cache_files_are_ignored(tmp_path: Path, run: Run, garbage: str) -> None:
    home = Home.at(tmp_path)
    folder = remember(home, run[0], (FIRST,))
    for name in ("peers.json", "via.json", "via.json.copy"):
        (folder / name).write_text(garbage)
    assert tried(home) == ()
    assert tried(home, FIRST) == (FIRST,)


def test_malformed_addresses_in_a_cache_are_skipped(tmp_path: Path, run: Run) -> None:
    home = Home.at(tmp_path)
    remember(home, run[0], (FIRST,), "!", CACHED, CACHED.replace("/tcp/", "/udp/"))
    assert tried(home) == (CACHED, FIRST)


def variant(run: Run, organiser: Identity = ORGANISER, **changes: Any) -> SignedManifest:
    """Another run, in which these fields of the manifest differ."""
    return SignedManifest.sign(run[0].manifest.model_copy(update={"organiser": organiser.peer_id} | changes), organiser)


@virtual
async def test_the_manifest_comes_from_the_first_node_that_answers(tmp_path: Path, run: Run) -> None:
    async with joining(tmp_path) as scene:
        scene.crash(scene.organiser)
        scene.serve(scene.volunteer, run[0])
        assert await scene.join(link=link_to(run[0], scene.at_organiser, scene.at_volunteer)) == run[0]
        assert scene.certificate == ticket().certify(scene.own.peer)


@virtual
async def test_an_http_proxy_is_named_if_no_node_answers(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_proxy(monkeypatch, "HTTPS_PROXY")
    async with joining(tmp_path) as scene:
        connect = scene.own.transport.connect

        async def without_internet(address: str) -> PeerId:
            if address == FIRST:
                raise PeerUnreachableError("no answer")
            return await connect(address)

        monkeypatch.setattr(scene.own.transport, "connect", without_internet)
        scene.crash(scene.organiser)
        with pytest.raises(UserError, match="HTTP proxy"):
            await scene.join(link=link_to(run[0], FIRST))
        scene.serve(scene.volunteer, run[0])
        await scene.join(link=link_to(run[0], FIRST, scene.at_volunteer))
        assert not scene.recorded
        scene.crash(scene.volunteer)
        assert await scene.join() == run[0]
        assert scene.recorded.names() == ["proxy"]


@virtual
async def test_if_no_node_answers_only_a_known_run_can_continue(tmp_path: Path, run: Run) -> None:
    async with joining(tmp_path) as scene:
        scene.crash(scene.organiser)
        given = (scene.at_organiser, scene.at_organiser.replace("/memory/", "/memory/9"))
        with pytest.raises(UserError, match="no peer answers") as caught:
            await scene.join(*given)
        assert all(f"{address} ({scene.organiser.peer} is not reachable)" in str(caught.value) for address in given)
        with pytest.raises(UserError, match="--peer LINK"):
            await scene.join()
        link = link_to(run[0], scene.at_organiser)
        with pytest.raises(UserError, match="add a running peer's address"):
            await scene.join(link=link)
        scene.serve(scene.volunteer, run[0])
        assert await scene.join(scene.at_volunteer, link=link) == run[0]
        scene.crash(scene.volunteer)
        assert await scene.join() == await scene.join(scene.at_volunteer) == await scene.join(link=link) == run[0]
        assert scene.certificate is not None


@virtual
async def test_an_address_without_an_invitation_is_refused_in_one_line(tmp_path: Path, run: Run) -> None:
    async with joining(tmp_path) as scene:
        scene.serve(scene.organiser, run[0])
        with pytest.raises(UserError) as caught:
            await scene.join(scene.at_organiser)
        line = "this run needs an invitation; ask the organiser for an invitation link, and join with --peer LINK"
        assert str(caught.value) == line
        assert scene.home.runs() == []


@pytest.mark.parametrize("has_joined", [False, True])
@virtual
async def test_a_revoked_invitation_is_refused_with_the_reason(tmp_path: Path, run: Run, has_joined: bool) -> None:
    async with joining(tmp_path) as scene:
        link = link_to(run[0], scene.at_volunteer)
        if has_joined:
            scene.serve(scene.volunteer, run[0])
            await scene.join(link=link)
        scene.serve(scene.volunteer, run[0], revoked=[ticket().invitation.key])
        with pytest.raises(UserError, match=r"^the organiser has revoked the invitation; ask"):
            await scene.join(link=link)
        assert len(scene.home.runs()) == has_joined


@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize("what", ["invitation", "peer"])
@virtual
async def test_a_revocation_holds_in_an_open_run_and_while_no_node_answers(
    tmp_path: Path, run: Run, what: str, is_open: bool
) -> None:
    public = ticket("open", kind="public", run=run[0].manifest.run_id) if is_open else None
    async with joining(tmp_path) as scene:
        link = link_to(run[0], scene.at_organiser)
        scene.serve(scene.organiser, run[0])
        await scene.join(link=link)
        key = ticket().invitation.key if what == "invitation" else scene.own.peer
        scene.serve(scene.organiser, run[0], revoked=[key], open_ticket=public)
        for is_online in (True, False):
            if not is_online:
                scene.crash(scene.organiser)
            for given in (link, None):
                with pytest.raises(UserError, match=f"^the organiser has (revoked the|excluded this) {what}; ask"):
                    await scene.join(link=given)
        if what == "invitation":
            await scene.join(link=replace(link, ticket=ticket("new")))
            assert scene.certificate == ticket("new").certify(scene.own.peer)


@virtual
async def test_an_expired_invitation_is_refused_with_the_reason(tmp_path: Path, run: Run) -> None:
    expired = Ticket.issue(ORGANISER, run=run[0].manifest.run_id, kind="trusted", expires_at_s=1)
    async with joining(tmp_path) as scene:
        scene.serve(scene.volunteer, run[0])
        with pytest.raises(UserError, match=r"^the invitation has expired; ask"):
            await scene.join(link=replace(link_to(run[0], scene.at_volunteer), ticket=expired))


@virtual
async def test_a_false_refusal_keeps_no_peer_out(tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async with joining(tmp_path) as scene:
        scene.serve(scene.organiser, run[0])
        scene.serve(scene.volunteer, run[0])
        monkeypatch.setattr(scene.volunteer.transport.incoming.gate, "refusal", lambda *_, **__: REVOKED_INVITATION)
        link = link_to(run[0], scene.at_volunteer, scene.at_organiser)
        assert await scene.join(link=link) == run[0]
        scene.crash(scene.organiser)
        assert await scene.join(link=link) == run[0]


@virtual
async def test_a_public_peer_learns_of_a_new_run_but_follows_only_if_that_is_open(tmp_path: Path, run: Run) -> None:
    new = variant(run, name="new")
    public = ticket("forum", kind="public", run=run[0].manifest.run_id)
    async with joining(tmp_path) as scene:
        link = replace(link_to(run[0], scene.at_organiser), ticket=public)
        scene.serve(scene.organiser, new)
        with pytest.raises(UserError, match="replaced the run of this invitation link"):
            await scene.join(link=link, follows=True)
        scene.serve(scene.organiser, run[0])
        await scene.join(link=link, follows=True)
        scene.serve(scene.organiser, new)
        assert await scene.join(link=link, follows=True) == run[0]
        assert [(event.name, event.fields) for event in scene.recorded] == [("new_run_not_joined", {"name": ""})]
        scene.serve(scene.organiser, new, open_ticket=ticket("open", kind="public", run=new.manifest.run_id))
        assert await scene.join(link=link, follows=True) == new


@virtual
async def test_an_open_run_can_be_joined_with_the_address_of_any_node(tmp_path: Path, run: Run) -> None:
    signed = variant(run, is_open=True)
    public = ticket("anyone", kind="public", run=signed.manifest.run_id)
    async with joining(tmp_path) as scene:
        scene.crash(scene.organiser)
        scene.serve(scene.volunteer, signed, open_ticket=public)
        assert await scene.join(scene.at_volunteer) == signed
        assert scene.certificate == public.certify(scene.own.peer)


@virtual
async def test_an_invalid_manifest_is_skipped_if_the_run_is_known(tmp_path: Path, run: Run) -> None:
    async def send_garbage(stream: Stream) -> None:
        await write_frame(stream, b"no manifest")

    async with joining(tmp_path) as scene:
        serve_private(scene.volunteer.transport, MANIFEST_PROTOCOL, send_garbage)
        scene.serve(scene.organiser, run[0])
        with pytest.raises(UserError, match="unacceptable manifest") as caught:
            await scene.join(scene.at_volunteer)
        assert "\n" not in str(caught.value)
        with pytest.raises(UserError, match=f"{scene.at_volunteer} .*unacceptable manifest"):
            await scene.join(link=link_to(run[0], scene.at_volunteer))
        assert await scene.join(scene.at_volunteer, link=link_to(run[0], scene.at_organiser)) == run[0]
        assert await scene.join() == run[0]


@pytest.mark.parametrize("options", [{}, {"follows": True}, {"local_data": Path("diary")}], ids=str)
@virtual
async def test_a_restart_never_leads_into_the_run_of_another_organiser(
    tmp_path: Path, run: Run, options: dict[str, Any]
) -> None:
    """The volunteer's node, through which the peer has joined, now offers a run of its own. Even the node of the
    first organiser passes it on."""
    async with joining(tmp_path) as scene:
        link = link_to(run[0], scene.at_volunteer)
        scene.serve(scene.volunteer, run[0])
        assert await scene.join(link=link, **options) == run[0]
        for node in (scene.volunteer, scene.organiser):
            scene.serve(node, variant(run, scene.volunteer.identity, is_open=True))
        assert await scene.join(**options) == run[0]
        assert await scene.join(scene.at_volunteer, **options) == run[0]
        assert await scene.join(link=link, **options) == run[0]
        assert [folder.name for folder in scene.home.runs()] == [run[0].manifest.run_id]


@virtual
async def test_a_link_never_leads_into_the_run_of_another_organiser(tmp_path: Path, run: Run) -> None:
    async with joining(tmp_path) as scene:
        scene.serve(scene.volunteer, variant(run, scene.volunteer.identity))
        with pytest.raises(UserError, match="it is in another run"):
            await scene.join(link=link_to(run[0], scene.at_volunteer), follows=True)


@pytest.mark.parametrize(
    ("options", "data", "does_follow"),
    [
        ({}, {}, False),
        ({"follows": True}, {}, True),
        ({"follows": True, "local_data": Path("diary")}, {}, False),
        ({"follows": True}, {"kind": "local", "index": None}, False),
    ],
    ids=str,
)
@pytest.mark.parametrize("has_joined", [False, True])
@virtual
async def test_a_peer_follows_the_organiser_to_a_new_run_only_if_allowed_and_never_with_local_data(
    tmp_path: Path, run: Run, options: dict[str, Any], data: dict[str, Any], does_follow: bool, has_joined: bool
) -> None:
    new = variant(run, name="new", data=run[0].manifest.data.model_copy(update=data))
    async with joining(tmp_path) as scene:
        link = link_to(run[0], scene.at_organiser)
        if has_joined:
            scene.serve(scene.organiser, run[0])
            await scene.join(link=link, **options)
        scene.serve(scene.organiser, new)
        if does_follow:
            assert await scene.join(link=link, **options) == new
            scene.crash(scene.organiser)
            assert await scene.join(link=link, **options) == new, "a restart must not go back"
        elif has_joined:
            assert await scene.join(link=link, **options) == run[0]
            assert [(event.name, event.fields) for event in scene.recorded] == [("new_run_not_joined", {"name": "new"})]
        else:
            with pytest.raises(UserError, match="replaced the run of this invitation link"):
                await scene.join(link=link, **options)


@virtual
async def test_only_the_bootstrap_node_can_announce_a_new_run(tmp_path: Path, run: Run) -> None:
    """Any other node could send an older run of the same organiser."""
    old, new = run[0], variant(run, name="new")
    async with joining(tmp_path) as scene:
        scene.present(ticket().certify(scene.own.peer))
        scene.serve(scene.volunteer, new)
        new_runs = NewRuns(scene.own.transport, options=Mock(may_follow=lambda _: True), events=Mock(spec=[]))
        for signed, expected in ((old, None), (new, new), (variant(run, identity(7)), None)):
            scene.serve(scene.organiser, signed)
            assert await new_runs.find(old.manifest) == expected
        scene.crash(scene.organiser)
        assert await new_runs.find(old.manifest) is None
        with pytest.raises(UserError, match="it is in another run"):
            await scene.join(link=link_to(old, scene.at_volunteer), follows=True)


@pytest.mark.parametrize("may_pass", [True, False])
@virtual
async def test_an_organiser_that_is_looking_for_new_relays_is_called_again(
    tmp_path: Path, run: Run, monkeypatch: pytest.MonkeyPatch, may_pass: bool
) -> None:
    connect, failures = MemoryTransport.connect, [NoWayError("not there; wait", may_pass=may_pass)] * 3

    async def call(transport: MemoryTransport, address: str) -> PeerId:
        if failures:
            raise failures.pop()
        return await connect(transport, address)

    async with joining(tmp_path) as scene:
        scene.serve(scene.organiser, run[0])
        monkeypatch.setattr(MemoryTransport, "connect", call)
        link = link_to(run[0], scene.at_organiser)
        with contextlib.nullcontext() if may_pass else pytest.raises(UserError, match="organiser: not there; wait"):
            await scene.join(*link.addresses, link=link)
    assert len(failures) == (0 if may_pass else 2)


def test_the_organiser_is_known_from_the_stored_manifest_unless_it_is_lost(tmp_path: Path, run: Run) -> None:
    home = Home.at(tmp_path)
    folder = remember(home, run[0], (FIRST,))
    request = JoinRequest(home, (), None, PeerOptions())
    assert request.has_organiser(ORGANISER.peer_id)
    assert not request.has_organiser(identity(1).peer_id)
    for path in folder.glob("manifest.bin*"):
        path.unlink()
    assert not request.has_organiser(ORGANISER.peer_id)


@virtual
async def test_a_wrong_clock_is_reported_only_if_no_other_node_answers(tmp_path: Path, run: Run) -> None:
    async with joining(tmp_path) as scene:
        scene.serve(scene.volunteer, run[0])
        error = UserError("wrong clock")
        with patch("node.peer.find_run.fetch_manifest", side_effect=[error, error, run[0], run[0]]):
            with pytest.raises(UserError, match="wrong clock"):
                await scene.join(link=link_to(run[0], scene.at_organiser))
            assert await scene.join(link=link_to(run[0], scene.at_organiser, scene.at_volunteer)) == run[0]


@virtual
async def test_a_public_address_that_does_not_answer_may_be_behind_a_firewall(tmp_path: Path, run: Run) -> None:
    async with joining(tmp_path) as scene:
        with (
            patch.object(scene.own.transport, "connect", side_effect=PeerUnreachableError("no answer")),
            patch("node.peer.find_run.proxy_problem", return_value=""),
            pytest.raises(UserError, match="a firewall on either side"),
        ):
            await scene.join(link=link_to(run[0], FIRST.replace("192.0.2.1", "8.8.8.8")))


@virtual
async def test_a_known_run_continues_alone_if_there_is_no_way_to_its_nodes(tmp_path: Path, run: Run) -> None:
    async with joining(tmp_path) as scene:
        scene.serve(scene.organiser, run[0])
        await scene.join(link=link_to(run[0], scene.at_organiser))
        with patch.object(scene.own.transport, "connect", side_effect=NoWayError("no relay", may_pass=False)):
            assert await scene.join(scene.at_organiser) == run[0]
        assert scene.recorded.named("no_way")
