"""The identity of a peer: an Ed25519 key that determines the peer id, authenticates streams and signs records.

A peer id contains the public key (base58 of libp2p's "identity" multihash around the `PublicKey` message), so a
signature can be checked with the peer id alone. The key file is a libp2p `PrivateKey` message, and the libp2p daemon is
started with the same file, so it has the same identity. Both messages are a constant prefix followed by raw bytes, so
this module writes them itself. It does not use the protobuf package, whose global registry does not allow two libp2p
implementations in one process.

A signature covers `llm-node:<domain>\\0<data>`, where the domain names the purpose. So a signature made for one purpose
is not valid for another.

Source: https://github.com/libp2p/specs/blob/master/peer-ids/peer-ids.md
"""

import errno
import fcntl
import functools
import os
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NewType, Self

import base58
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from protocol.errors import UserError
from protocol.helpers.state_files import keep_copy, read_copy, restore_from_copy

PeerId = NewType("PeerId", str)
"""A libp2p peer id of an Ed25519 key in base58: `12D3KooW…`, 52 characters."""
RunId = NewType("RunId", str)
"""SHA-256 of a run's canonical manifest: 64 lower-case hexadecimal digits."""
BlobId = NewType("BlobId", str)
"""Merkle root of a file (protocol/blobs/store.py): 64 lower-case hexadecimal digits."""

SIGNATURE_BYTES = 64

_SEED_BYTES = 32
_PUBLIC_BYTES = 32
_PRIVATE_PREFIX = bytes.fromhex("08011240")
"""PrivateKey{key_type: Ed25519, data: 64 bytes}. The 64 bytes are the seed and the public key."""
_PEER_ID_PREFIX = bytes.fromhex("0024" + "08011220")
"""Identity multihash of 36 bytes, around PublicKey{key_type: Ed25519, data: 32 bytes}."""
_KEY_FILE_BYTES = len(_PRIVATE_PREFIX) + _SEED_BYTES + _PUBLIC_BYTES
_PEER_ID_PATTERN = re.compile(r"12D3KooW[1-9A-HJ-NP-Za-km-z]{44}")


@dataclass(frozen=True, slots=True)
class Identity:
    """A private key and the peer id that follows from it. The key never appears in `repr`."""

    peer_id: PeerId
    path: Path | None
    """The key file; None for an identity that exists only in memory."""
    _key: Ed25519PrivateKey = field(repr=False, compare=False)

    @classmethod
    def load_or_create(cls, path: Path) -> Self:
        """Load the key file, or create it on the first start. A damaged or missing one is restored from its copy.

        Raises:
            UserError: the file and its copy are damaged, or it is readable by other users, or cannot be read or written.
        """
        try:
            identity = cls._load(path)
        except FileNotFoundError:
            identity = cls._from_key(Ed25519PrivateKey.generate(), path)
            _write_new(path, _encode_key(identity._key))
        data = _encode_key(identity._key)
        try:
            if not path.exists() or path.read_bytes() != data:
                restore_from_copy(path, data)  # the daemon reads this file
        except OSError as error:
            raise _file_error("write", path, error) from None
        with suppress(OSError):  # on a full disk, the next start makes the copy
            keep_copy(path, data)
        return identity

    @classmethod
    def load(cls, path: Path) -> Self:
        """Load an existing key file, or its copy. This changes no file.

        Raises:
            UserError: the file is missing, damaged, readable by other users, or cannot be read.
        """
        try:
            return cls._load(path)
        except FileNotFoundError:
            raise UserError(f"no identity at {path}; join a run or restore a backup first") from None

    @classmethod
    def generate(cls, seed: bytes | None = None) -> Self:
        """An identity that exists only in memory, for tests and simulations.

        Args:
            seed: 32 bytes that determine the key; None for a random key.
        """
        key = Ed25519PrivateKey.generate() if seed is None else Ed25519PrivateKey.from_private_bytes(seed)
        return cls._from_key(key, None)

    def sign(self, domain: str, data: bytes) -> bytes:
        """The 64-byte Ed25519 signature of `data` for the purpose `domain`."""
        return self._key.sign(_signed_bytes(domain, data))

    @classmethod
    def _load(cls, path: Path) -> Self:
        try:
            data, mode = _read_key_file(path)
            key = _decode_key(data, path)
        except FileNotFoundError, UserError:
            if (copied := read_copy(path)) is None:
                raise
            return cls._from_key(_decode_key(copied, path), path)
        if mode & 0o077:
            raise UserError(f"identity {path} can be read by other users of this machine; run: chmod 600 {path}")
        return cls._from_key(key, path)

    @classmethod
    def _from_key(cls, key: Ed25519PrivateKey, path: Path | None) -> Self:
        multihash = _PEER_ID_PREFIX + key.public_key().public_bytes_raw()
        return cls(PeerId(base58.b58encode(multihash).decode("ascii")), path, key)


def is_peer_id(text: str) -> bool:
    """Whether `text` is the peer id of an Ed25519 key."""
    return _public_bytes(text) is not None


def verify(peer: PeerId, domain: str, data: bytes, signature: bytes) -> bool:
    """Whether `peer` has signed `data` for the purpose `domain`. Never raises, whatever a peer sends."""
    public = _public_bytes(peer)
    if public is None or len(signature) != SIGNATURE_BYTES:
        return False
    try:
        Ed25519PublicKey.from_public_bytes(public).verify(signature, _signed_bytes(domain, data))
    except InvalidSignature, ValueError:
        return False
    return True


@contextmanager
def hold_identity(path: Path) -> Iterator[None]:
    """Lock the identity at `path`, so that no other process uses it meanwhile.

    Two nodes with one key would receive each other's streams and overwrite each other's records. The kernel releases
    the lock when the process ends. The lock file stays: if it were deleted, two processes could lock two different
    files.

    Raises:
        UserError: another process uses the identity, or the lock file cannot be opened.
    """
    lock_path = path.with_name(path.name + ".lock")
    with ExitStack() as stack:
        try:
            _make_private_folder(lock_path.parent)
            descriptor = os.open(lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise UserError(
                f"another process uses the identity {path}; stop it, or choose another folder with --home"
            ) from None
        except OSError as error:
            raise _file_error("lock", lock_path, error) from None
        yield


def is_identity_held(path: Path) -> bool:
    """Whether a process is inside `hold_identity` for this key. No file is created."""
    try:
        with path.with_name(path.name + ".lock").open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def backup(path: Path, target: Path) -> PeerId:
    """Copy the key file to `target`, which must not exist; returns the peer id.

    Raises:
        UserError: there is no valid key at `path`, or `target` exists or cannot be written.
    """
    identity = Identity.load(path)
    _write_new(target, _encode_key(identity._key))
    return identity.peer_id


def restore(source: Path, path: Path) -> PeerId:
    """Copy the backup `source` to `path`, which must not exist; returns the peer id.

    The backup may be readable by other users, since removable disks often have no permissions. The restored file is
    readable only by its owner.

    Raises:
        UserError: `source` is missing or damaged, or `path` exists or cannot be written.
    """
    try:
        data, _ = _read_key_file(source)
    except FileNotFoundError:
        raise UserError(f"no backup at {source}; check the path") from None
    identity = Identity._from_key(_decode_key(data, source), path)
    _write_new(path, data)
    return identity.peer_id


def _signed_bytes(domain: str, data: bytes) -> bytes:
    assert "\0" not in domain
    return b"llm-node:" + domain.encode() + b"\0" + data


def _public_bytes(peer: str) -> bytes | None:
    if _PEER_ID_PATTERN.fullmatch(peer) is None:  # also protects the decoder, whose time is quadratic in the length
        return None
    return _decode_peer_id(peer)


@functools.lru_cache(maxsize=4096)
def _decode_peer_id(peer: str) -> bytes | None:
    multihash: bytes = base58.b58decode(peer)
    if len(multihash) != len(_PEER_ID_PREFIX) + _PUBLIC_BYTES or not multihash.startswith(_PEER_ID_PREFIX):
        return None
    return multihash[len(_PEER_ID_PREFIX) :]


def _encode_key(key: Ed25519PrivateKey) -> bytes:
    return _PRIVATE_PREFIX + key.private_bytes_raw() + key.public_key().public_bytes_raw()


def _decode_key(data: bytes, path: Path) -> Ed25519PrivateKey:
    if len(data) == _KEY_FILE_BYTES and data.startswith(_PRIVATE_PREFIX):
        key = Ed25519PrivateKey.from_private_bytes(data[len(_PRIVATE_PREFIX) : -_PUBLIC_BYTES])
        if _encode_key(key) == data:
            return key
    raise UserError(f"{path} is not a valid Ed25519 key file; restore it from a backup")


def _read_key_file(path: Path) -> tuple[bytes, int]:
    """The file's first bytes (one more than a key file has, to detect longer files) and its permission bits."""
    try:
        with path.open("rb") as file:
            return file.read(_KEY_FILE_BYTES + 1), os.fstat(file.fileno()).st_mode & 0o777
    except FileNotFoundError:
        raise
    except OSError as error:
        raise _file_error("read", path, error) from None


def _write_new(path: Path, data: bytes) -> None:
    """Create `path` with mode 0600 and write `data` durably. If that fails, no file is left."""
    try:
        _make_private_folder(path.parent)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except FileExistsError:
        raise UserError(f"{path} exists and is never overwritten; rename it first, and keep it") from None
    except OSError as error:
        raise _file_error("write", path, error) from None
    try:
        with os.fdopen(descriptor, "wb") as file:
            os.fchmod(file.fileno(), 0o600)
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        path.unlink(missing_ok=True)
        raise _file_error("write", path, error) from None


def _make_private_folder(folder: Path) -> None:
    """Create a missing folder with mode 0700. The permissions of an existing folder are not changed."""
    with suppress(FileExistsError):
        folder.mkdir(mode=0o700, parents=True)


def _file_error(action: str, path: Path, error: OSError) -> UserError:
    remedy = "free some space" if error.errno == errno.ENOSPC else "check the path and its permissions"
    return UserError(f"cannot {action} {path}: {error.strerror or 'unknown error'}; {remedy}")
