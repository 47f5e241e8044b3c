"""The options that several commands share."""

from pathlib import Path

import pytest

from tests.llm_node.cli.runner import done, invoke, refused
from tests.node.runs import write_corpus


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
