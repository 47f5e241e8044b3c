"""`llm-node identity`."""

from pathlib import Path

from protocol.identity import is_peer_id
from tests.llm_node.cli.runner import done


def test_a_restored_backup_gives_the_same_peer_id(home: Path, tmp_path: Path) -> None:
    peer = done("identity", "show", f"--home={home}").strip()
    assert is_peer_id(peer)
    assert done("identity", "show", f"--home={home}").strip() == peer
    done("identity", "backup", tmp_path / "key", f"--home={home}")
    assert (tmp_path / "key").stat().st_mode & 0o777 == 0o600
    assert peer in done("identity", "restore", tmp_path / "key", f"--home={tmp_path / 'other'}")
    assert done("identity", "show", f"--home={tmp_path / 'other'}").strip() == peer
