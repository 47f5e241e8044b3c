"""The options that several commands share."""

from pathlib import Path

import pytest

from protocol.identity import RunId
from protocol.run.invitation_link import InvitationLink
from tests.llm_node.cli.runner import done, invoke, refused
from tests.node.runs import write_corpus
from tests.protocol.samples import RUN, identity, ticket


@pytest.mark.parametrize("http", ["8080", "localhost", "127.0.0.1:", "127.0.0.1:99999", "127.0.0.1:http", ":80"])
def test_a_malformed_http_address_is_refused(home: Path, http: str) -> None:
    for command in (["join"], ["bootstrap", "run.toml", "--listen=/ip4/127.0.0.1/tcp/0"]):
        assert "HOST:PORT" in refused(*command, f"--http={http}", f"--home={home}")


def test_an_empty_folder_option_never_means_the_current_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise `--home "$UNSET"` would write the private key there, and `--data "$UNSET"` would publish its files."""
    write_corpus(tmp_path / "here")
    monkeypatch.chdir(tmp_path / "here")
    monkeypatch.setenv("LLM_NODE_HOME", str(tmp_path / "home"))
    before = set(Path().iterdir())
    done("identity", "show", "--home", "")
    assert "--data is empty" in refused("init", "run.toml", "--data", "")
    assert "--heldout" in refused("init", "run.toml", "--data", "local", "--heldout", "")
    assert "Missing argument" in invoke("export", "").output
    assert set(Path().iterdir()) == before
    assert (tmp_path / "home" / "identity.key").exists()


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("amend --max-chars=5000", "only to new data"),
        ("amend --from-round=5", "name what to change"),
        ("evaluate --keep-secrets", "only to --data"),
        ("join --keep-secrets", "only to --data"),
        ("join --follow --data=.", "--follow cannot be used with --data"),
        ("join --peer=LINK --peer=LINK", "several invitation links"),
        ("join --announce=/ip4/192.0.2.1/tcp/0", "has no port"),
        ("bootstrap run.toml --run=tiny", "or --run"),
        ("bootstrap --new-run", "needs a manifest"),
        ("bootstrap --peer=LINK --listen=/ip4/127.0.0.1/tcp/0 --no-port-mapping", "has no key"),
        ("service install bootstrap --peer=LINK --dry-run", "other users could read the invitation link"),
        ("train --model=1m --data=local --own-data=missing", "missing does not exist"),
        ("generate --skip-stages=two", "not a list of numbers"),
    ],
)
def test_options_that_cannot_work_are_refused(home: Path, command: str, reason: str) -> None:
    address = f"/ip4/127.0.0.1/tcp/1/p2p/{identity(1).peer_id}"
    link = InvitationLink(run=RunId(RUN), addresses=[address], ticket=ticket()).encode()
    assert reason in refused(*command.replace("LINK", link).split(), f"--home={home}")
