"""`llm-node identity`."""

import os
import shutil
from pathlib import Path

import pytest

from node.storage.home import Home
from protocol.identity import is_peer_id
from tests.llm_node.cli.runner import done, refused


def test_a_restored_backup_gives_the_same_peer_id(home: Path, tmp_path: Path) -> None:
    peer = done("identity", "show", f"--home={home}").strip()
    assert is_peer_id(peer)
    assert done("identity", "show", f"--home={home}").strip() == peer
    done("identity", "backup", tmp_path / "key", f"--home={home}")
    assert (tmp_path / "key").stat().st_mode & 0o777 == 0o600
    assert peer in done("identity", "restore", tmp_path / "key", f"--home={tmp_path / 'other'}")
    assert done("identity", "show", f"--home={tmp_path / 'other'}").strip() == peer


@pytest.mark.slow
def test_a_read_only_home_gives_up_its_key_and_its_model(
    chat_home: Home, home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.copytree(chat_home.root, home)
    at = f"--home={home}"
    peer = done("identity", "show", at)
    before = {path: path.stat().st_mode for path in [home, *home.rglob("*")]}
    for path, mode in before.items():
        path.chmod(mode & ~0o222)
    monkeypatch.setattr(
        os, "access", lambda path, mode: mode != os.W_OK or not Path(path).is_relative_to(home)
    )  # for root
    try:
        assert done("identity", "show", at) == peer
        done("identity", "backup", tmp_path / "key", at)
        assert "has a trained model" in done("runs", at)
        assert "loss of the export" in done("export", tmp_path / "model", at)
        assert "not writable" in refused("runs", "--remove", "tiny", "--force", at)
    finally:
        for path, mode in before.items():
            path.chmod(mode)
    assert (tmp_path / "key").read_bytes() == (home / "identity.key").read_bytes()
