"""The organiser's commands, in the home of a run that has trained for a few rounds."""

import json
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from bootstrap.creation.new_run import run_data
from llm_node.cli.commands.controls import controls_of
from llm_node.cli.reports.amend_report import length_line, new_data_lines
from node.checkpoints.approved import write_approved
from node.data.shard_supply import listed_shards
from node.storage.home import Home, blobs_of, load_run
from node.storage.layout import RunFile
from node.swarm.control_file import ControlFile
from protocol.identity import BlobId, Identity, hold_identity
from protocol.run.control import Control
from protocol.run.invitation_link import InvitationLink
from protocol.simulated.virtual_time import run_virtual
from tests.bootstrap.creation.requests import request
from tests.bootstrap.stories import STEP_S, kept, key_of, story, swarm_of
from tests.llm_node.cli.runner import done, refused
from tests.node.runs import Run
from tests.protocol.samples import ORGANISER, identity
from tests.waiting import eventually


@pytest.fixture(scope="module")
def trained(run: Run, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The organiser's home, with the checkpoints of the rounds 0, 1 and 3. Tests must not change it."""
    swarm = swarm_of(run, tmp_path_factory.mktemp("swarm"))

    async def train() -> None:
        async with swarm.organiser(), story() as tasks:
            await swarm.until("organiser", "serving")
            swarm.start(tasks, "anna", step_s=STEP_S, invited=swarm.controls().invite(kind="trusted", name="club"))
            await eventually(lambda: len(kept(swarm)) == 3)
            swarm.stop_without_hand_over()

    run_virtual(train())
    address = f"/ip4/203.0.113.7/tcp/4001/p2p/{ORGANISER.peer_id}"
    (swarm.controls().folder / RunFile.LINK_ADDRESSES).write_text(json.dumps([address]))
    return swarm.folder("organiser")


@pytest.fixture
def at(trained: Path, home: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """The option for a copy of that home."""
    shutil.copytree(trained, home)
    monkeypatch.setattr(Identity, "load", lambda path: ORGANISER)
    monkeypatch.setenv("COLUMNS", "200")
    return f"--home={home}"


def control_in(home: Path) -> Control:
    manifest, folder = load_run(Home.at(home), None)
    return ControlFile(folder, manifest).read()


def link_in(shown: str) -> str:
    return shown.partition("--peer ")[2].split()[0]


def test_only_a_public_invitation_names_the_limits_of_audits(at: str) -> None:
    assert "audit" in done("invite", "--public", at).partition("ends it.")[2]
    assert "audit" not in done("invite", at)


def test_a_public_invitation_says_how_many_volunteers_the_run_can_take(at: str) -> None:
    shown = " ".join(done("invite", "--public", "--uplink-mbit=100", at).split())
    assert "Your uplink has 100 Mbit/s (as given)" in shown
    assert "can verify about" in shown


def test_a_public_invitation_names_the_option_that_the_relay_needs(at: str, home: Path) -> None:
    assert "relay" not in done("invite", "--public", at)
    controls_of(home, None).publish(relay=[f"/ip4/192.0.2.1/tcp/1/p2p/{ORGANISER.peer_id}"])
    assert "relay was started with --public" in done("invite", "--public", at)


def test_invite_prints_a_link_and_the_list_shows_invitations_with_their_peers(at: str) -> None:
    text = link_in(done("invite", "--public", "--for=[bold]forum", "--expires-in=2d", at))
    invitation = InvitationLink.decode(text).ticket.invitation
    assert (invitation.kind, invitation.name) == ("public", "[bold]forum")
    assert invitation.is_signed_by(ORGANISER.peer_id)
    listed = done("invite", "--list", at)
    invitations, peers = listed.split("\n\n")
    _, default, _, forum = invitations.splitlines()
    _, club, *_ = peers.splitlines()
    assert all(word in default for word in ("default", "trusted", "valid"))
    assert f"{key_of('anna').peer_id[-8:]} anna" in club
    assert all(word in forum for word in (invitation.key[-8:], "[bold]forum", "public", "left"))
    assert "forum" not in peers
    assert text not in listed


def test_revoke_accepts_a_name_a_link_a_key_and_a_peer(at: str, home: Path) -> None:
    first, second = (link_in(done("invite", at)) for _ in range(2))
    keys = [InvitationLink.decode(text).ticket.invitation.key for text in (first, second)]
    assert "Revoked invitation" in done("revoke", first, at)
    assert "Revoked invitation" in done("revoke", keys[1][-8:], at)
    assert "Excluded peer" in done("revoke", key_of("anna").peer_id[-8:], at)
    assert control_in(home).revoked == [*keys, key_of("anna").peer_id]
    assert "when you start `llm-node bootstrap --home " in done("revoke", "club", at)
    assert done("invite", "--list", at).count("revoked") == 3


def test_a_rollback_to_the_start_can_be_undone(at: str, tmp_path: Path) -> None:
    assert "only one" in refused("rollback", "--to-start", "--round=1", at)
    assert "initial weights" in done("rollback", "--to-start", at)
    assert {line.split()[-1] for line in done("checkpoints", at).splitlines()[1:]} == {"discarded"}
    done("rollback", "--round=3", at)
    assert "after round 3" in done("export", tmp_path / "undone", at)


def test_a_rollback_changes_what_is_exported_and_can_be_undone(at: str, tmp_path: Path) -> None:
    assert done("checkpoints", at).splitlines()[3].split()[0] == "3"
    assert "round 1" in done("rollback", at)
    assert [line.split()[-1] for line in done("checkpoints", at).splitlines()[1:]] == ["club", "current", "discarded"]
    assert "after round 1" in done("export", tmp_path / "current", at)
    assert "after round 0" in done("export", tmp_path / "older", "--round=0", at)
    assert (tmp_path / "current/model.safetensors").read_bytes() != (tmp_path / "older/model.safetensors").read_bytes()
    assert "round 0" in done("rollback", at)
    assert "no older checkpoint" in refused("rollback", at)
    done("rollback", "--round=3", at)
    assert "after round 3" in done("export", tmp_path / "undone", at)


def test_finish_needs_a_running_node_and_a_rollback_cancels_it(at: str, home: Path) -> None:
    done("rollback", at)  # pauses the run, so that its round does not depend on the machine's clock
    assert "must be running" in refused("finish", at)
    with hold_identity(Home.at(home).identity):
        assert "ends in 11 rounds" in done("finish", "--in=1m", at)
    assert control_in(home).last_round == 12
    assert "no longer holds" in done("rollback", at)
    assert control_in(home).last_round == 0


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["invite", "--for=" + "x" * 33], "at most 32"),
        (["invite", "--for=a\x1bb"], "printable"),
        (["invite", "--expires-in=7"], "not a duration"),
        (["invite", "--expires-in=0d"], "above 0"),
        (["invite", "--expires-in=999999999d"], "at most 100 years"),
        (["invite", "--run=other"], "no run 'other'"),
        (["revoke", "unknown"], "no invitation or peer fits"),
        (["revoke", ""], "no invitation or peer fits"),
        (["revoke", "llmnode1abc"], "typing error"),
        (["revoke", ORGANISER.peer_id], "this node itself"),
        (["finish", "--in=soon"], "not a duration"),
        (["rollback", "--round=2"], "no checkpoint of round 2"),
        (["export", "unused", "--round=2"], "no checkpoint of round 2"),
    ],
)
def test_wrong_input_gives_one_line_and_changes_nothing(at: str, home: Path, arguments: list[str], reason: str) -> None:
    before = control_in(home)
    assert reason in refused(*arguments, at)
    assert control_in(home) == before


@pytest.mark.parametrize(
    "arguments",
    [["invite"], ["invite", "--list"], ["revoke", "club"], ["start"], ["finish"], ["rollback"]],
)
def test_only_the_organisers_home_has_the_controls(
    at: str, tmp_path: Path, arguments: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "no run is published" in refused(*arguments, f"--home={tmp_path / 'empty'}")
    monkeypatch.setattr(Identity, "load", lambda path: identity(1))
    assert "only the organiser" in refused(*arguments, at)


def test_a_mirror_gets_only_the_runs_public_files_and_only_once(run: Run, at: str, home: Path, tmp_path: Path) -> None:
    folder = tmp_path / "www"
    manifest = run[0].manifest
    assert "public" in done("mirror", str(folder), at)
    blobs = {*manifest.blobs, *listed_shards(run[1], BlobId(str(manifest.data.index)))}
    assert {path.name for path in folder.iterdir()} == blobs | {f"{blob}.hashes" for blob in blobs}
    (folder / manifest.tokenizer.blob).write_text("cut off")
    assert "New files: 1 " in done("mirror", str(folder), at)
    assert "private files" in refused("mirror", str(home), at)
    assert "cannot write" in refused("mirror", str(folder / manifest.tokenizer.blob), at)


def test_a_refused_amendment_signs_and_prepares_nothing(at: str, home: Path) -> None:
    before = control_in(home)
    assert "has trained" in refused("amend", "--mirror=http://127.0.0.1:1/run", "--tokens=1", at)
    assert "needs a URL" in refused("amend", "--mirror=example.org", "--lr=0.001", at)
    assert "not a learning rate" in refused("amend", "--data=unread", "--lr=5", at)
    assert "more traffic" in refused("amend", "--data=unread", "--pace=1s", at)
    assert control_in(home) == before


def test_a_mirror_is_not_written_into_the_home_or_a_loop_of_links(at: str, home: Path, tmp_path: Path) -> None:
    assert "private files" in refused("mirror", home / "organiser", at)
    (tmp_path / "loop").symlink_to(tmp_path / "loop")
    assert "cannot write" in refused("mirror", tmp_path / "loop", at)


def test_mirrors_are_named_and_removed_without_excluding_older_peers(at: str, home: Path) -> None:
    url = "http://127.0.0.1:1/run"
    shown = done("amend", f"--mirror={url}/", at)
    assert "public" in shown
    assert "does not work yet" in shown
    for wrong in ("example.org", "file:///etc", "https://ann:secret@example.org", f"{url}?key=1", url + "a" * 200):
        assert "needs a URL" in refused("amend", f"--mirror={wrong}", at)
    assert "4 mirrors" in refused("amend", *(f"--mirror={url}{number}" for number in range(4)), at)
    assert url in refused("amend", "--remove-mirror=other", at)
    assert control_in(home).mirrors == [url]
    done("amend", f"--remove-mirror={url}", at)
    assert control_in(home).mirrors == []


def test_one_amendment_changes_the_length_and_the_mirrors(at: str, home: Path) -> None:
    assert "of training in all" in done("amend", "--days=2", "--mirror=http://127.0.0.1:1/run", at)
    assert control_in(home).mirrors == ["http://127.0.0.1:1/run"]


def test_the_end_that_finish_has_set_is_shown_instead_of_the_length(run: Run) -> None:
    controls = Mock(manifest=run[0].manifest)
    controls.file.read.return_value.last_round = 4
    assert length_line(controls).startswith("The run ends after 4 rounds")


def test_missing_checkpoints_and_files_are_reported(at: str, home: Path, tmp_path: Path) -> None:
    manifest, folder = load_run(Home.at(home), None)
    write_approved(folder, [])
    assert "No checkpoint has been approved yet" in done("checkpoints", at)
    blobs_of(folder).remove(manifest.tokenizer_blob)
    shutil.rmtree(Home.at(home).prepared, ignore_errors=True)
    assert "Missing or damaged in this home: 1." in done("mirror", tmp_path / "www", at)


def test_a_new_length_of_a_paused_run_says_that_no_peer_trains(at: str, home: Path) -> None:
    file = controls_of(home, None).file
    with file.locked() as control:
        file.sign(control.model_copy(update={"is_paused": True}), ORGANISER)
    assert "No peer trains now" in done("amend", "--days=2", at)


@pytest.mark.usefixtures("at")
def test_new_data_that_is_all_held_out_is_reported_without_a_sample(home: Path, corpus: Path) -> None:
    (result,) = run_data(request(corpus)).results
    result.num_heldout_copies = 3
    shown = "\n".join(new_data_lines(controls_of(home, None), [result]))
    assert "held-out text was removed: 3" in shown
    assert "A sample" not in shown
