"""Keys, peer ids and signatures: libp2p's test vectors, the permissions of key files, and damaged key files."""

import os
import stat
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.errors import UserError
from protocol.identity import Identity, PeerId, backup, hold_identity, is_peer_id, restore, verify
from tests.protocol.full_disk import largest_file
from tests.protocol.samples import damaged, fuzz, identity

# https://github.com/libp2p/specs/blob/master/peer-ids/peer-ids.md, "Test vectors"
SPEC_PRIVATE = bytes.fromhex(
    "080112407e0830617c4a7de83925dfb2694556b12936c477a0e1feb2e148ec9da60fee7d"
    "1ed1e8fae2c4a144b8be8fd4b47bf3d3b34b871c3cacf6010f0e42d474fce27e"
)
SPEC_PEER_ID = "12D3KooWBtg3aaRMjxwedh83aGiUkwSxDwUZkzuJcfaqUmo7R3pq"


def key_file(path: Path, data: bytes = SPEC_PRIVATE) -> Path:
    path.touch(0o600)
    path.write_bytes(data)
    return path


def test_key_files_and_peer_ids_follow_the_libp2p_specification(tmp_path: Path) -> None:
    path = key_file(tmp_path / "key")
    assert Identity.load(path).peer_id == SPEC_PEER_ID
    assert "Private" not in repr(Identity.load(path))
    assert backup(path, tmp_path / "copy") == SPEC_PEER_ID
    assert (tmp_path / "copy").read_bytes() == SPEC_PRIVATE


def test_a_signature_is_valid_only_for_its_peer_domain_and_data() -> None:
    a, b = identity(1), identity(2)
    signature = a.sign("record", b"data")
    assert verify(a.peer_id, "record", b"data", signature)
    assert not verify(b.peer_id, "record", b"data", signature)
    assert not verify(a.peer_id, "manifest", b"data", signature)
    assert not verify(a.peer_id, "record", b"datA", signature)
    assert not verify(a.peer_id, "record", b"data", signature[:-1] + bytes([signature[-1] ^ 1]))
    assert not verify(a.peer_id, "record", b"data", signature + b"\0")


@fuzz
@given(peer=st.text(max_size=60) | st.from_regex(r"12D3KooW[1-9A-HJ-NP-Za-km-z]{44}", fullmatch=True), data=st.binary())
def test_verify_never_raises(peer: str, data: bytes) -> None:
    assert not verify(PeerId(peer), "record", data, data[:64].ljust(64, b"\1"))


@pytest.mark.parametrize(
    "text",
    [
        "",
        "12D3KooW",
        SPEC_PEER_ID + "1",
        SPEC_PEER_ID[:-1],
        SPEC_PEER_ID + "\n",
        SPEC_PEER_ID.lower(),
        "QmYyQSo1c1Ym7orWxLYvCrM2EmxFTANf8wXmmE7DWjhx5N",  # the id of an RSA key
        "12D3KooW" + "1" * 44,
        "12D3KooW" + "z" * 44,
        "1" * 100_000,
    ],
)
def test_text_that_is_no_peer_id_is_recognised(text: str) -> None:
    assert is_peer_id(SPEC_PEER_ID)
    assert not is_peer_id(text)


# ---- key files ----


@pytest.mark.parametrize("umask", [0o000, 0o077])
def test_a_new_key_file_is_private_and_never_overwritten(tmp_path: Path, umask: int) -> None:
    path = tmp_path / "deep" / "er" / "identity.key"
    old = os.umask(umask)
    try:
        created = Identity.load_or_create(path)
    finally:
        os.umask(old)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700
    assert Identity.load(path) == created == Identity.load_or_create(path)
    path.chmod(0o644)
    with pytest.raises(UserError, match=f"chmod 600 {path}"):
        Identity.load_or_create(path)


@fuzz
@given(data=damaged(SPEC_PRIVATE).filter(lambda data: data != SPEC_PRIVATE))
def test_a_damaged_key_file_is_refused_and_kept(data: bytes, tmp_path_factory: pytest.TempPathFactory) -> None:
    path = key_file(tmp_path_factory.mktemp("key") / "key", data)
    with pytest.raises(UserError, match="restore it from a backup") as error:
        Identity.load_or_create(path)
    assert str(error.value).isprintable()
    assert path.read_bytes() == data


def test_missing_and_unreadable_files_are_user_errors(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    for path, reason in ((tmp_path / "none", "no identity"), (tmp_path, "cannot read")):
        with pytest.raises(UserError, match=reason):
            Identity.load(path)
    with pytest.raises(UserError, match="check the path"):
        Identity.load_or_create(tmp_path / "file" / "key")


def test_a_backup_of_an_identity_can_be_restored_and_no_file_is_overwritten(tmp_path: Path) -> None:
    path, copy, restored = tmp_path / "home" / "key", tmp_path / "stick" / "key.bak", tmp_path / "new" / "key"
    own = Identity.load_or_create(path)
    assert backup(path, copy) == own.peer_id
    copy.chmod(0o777)
    assert restore(copy, restored) == own.peer_id
    assert Identity.load(restored).peer_id == own.peer_id
    other = Identity.load_or_create(tmp_path / "other")
    for action in (backup, restore):
        with pytest.raises(UserError, match=r"exists.*never overwritten"):
            action(path, tmp_path / "other")
    assert Identity.load(tmp_path / "other") == other
    (tmp_path / "bad").write_bytes(b"not a key")
    for source, reason in ((tmp_path / "none", "no backup"), (tmp_path / "bad", "not a valid")):
        with pytest.raises(UserError, match=reason):
            restore(source, tmp_path / "fresh")
    with pytest.raises(UserError, match="no identity"):
        backup(tmp_path / "none", tmp_path / "fresh")
    assert not (tmp_path / "fresh").exists()


def test_only_one_process_at_a_time_can_use_an_identity(tmp_path: Path) -> None:
    path = tmp_path / "home" / "key"
    program = (
        "import os, sys, pathlib\n"
        "from protocol.identity import hold_identity\n"
        "with hold_identity(pathlib.Path(sys.argv[1])):\n"
        "    print('held', flush=True)\n"
        "    sys.stdin.readline()\n"
        "    os._exit(1)\n"
    )
    command = [sys.executable, "-c", program, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "held\n"
        with pytest.raises(UserError, match="another process"), hold_identity(path):
            pass
        process.communicate("\n")
    with hold_identity(path):
        pass


@pytest.mark.expects_warning("restored from its copy")
def test_a_full_disk_leaves_no_partial_key_and_does_not_lose_the_copy(tmp_path: Path) -> None:
    path = tmp_path / "key"
    with pytest.raises(UserError, match="cannot write"), largest_file(10):
        Identity.load_or_create(path)
    assert not path.exists()
    peer = Identity.load_or_create(path).peer_id
    path.unlink()
    with pytest.raises(UserError, match="cannot write"), largest_file(10):
        Identity.load_or_create(path)
    assert Identity.load_or_create(path).peer_id == peer


def test_a_folder_that_cannot_be_made_is_a_user_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.identity._make_private_folder", Mock(side_effect=PermissionError))
    with pytest.raises(UserError, match="cannot lock"), hold_identity(tmp_path / "key"):
        pass
    with pytest.raises(UserError, match="cannot write"):
        Identity.load_or_create(tmp_path / "key")
