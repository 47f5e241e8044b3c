"""Small inputs that would make a careless decoder allocate much memory."""

import os
import resource
from collections.abc import Callable
from pathlib import Path

import pytest

from protocol.blobs.store import MAX_BLOB_BYTES, LeafList
from protocol.blobs.transfer import BlobReply, BlobRequest, ChosenLeaves, WantedLeaves
from protocol.discovery.directory import validate_entry
from protocol.errors import LlmNodeError
from protocol.identity import RunId
from protocol.run.records import unpack_record
from protocol.run.signed_manifest import SignedManifest
from protocol.wire.messages import decode_message, pack
from tests.protocol.samples import RUN, bomb, identity

BLOB = LeafList.of_leaves([b"x" * 100]).blob
MSGPACK_BOMBS = [
    b"\xc6" + b"\xff" * 4,  # binary of 4 GiB
    b"\xdb" + b"\xff" * 4,  # text of 4 GiB
    b"\xdd" + b"\xff" * 4,  # list of 4 G entries
    b"\xdf" + b"\xff" * 4,  # map of 4 G entries
    b"\xc9" + b"\xff" * 4 + b"\x40",  # extension of 4 GiB
    b"\x82\xa4blob\xdd" + b"\xff" * 4 + b"\xa4leaf\xc0",
    b"\xdc\xff\xff" * 12,  # lists of 64 k in lists
    bomb(300),
    b"\x91" * 20_000,
    b"\xdd\xff\xff\xff\xff" * 1000,  # many lists and extensions that claim 4 GiB
    b"\xc9\xff\xff\xff\xff\x40" * 1000,
    pack([[{}] * 1000] * 20),  # valid, with many empty maps
]
JSON_BOMBS = [
    b"[" * 60_000,
    b'{"a":' * 12_000,
    b'{"model":' + b"[" * 60_000,
    b'{"format":' + b"9" * 60_000 + b"}",
    b'{"format":1e999999999}',
    bytes(range(256)) * 100,
    b"",
]
DECODERS: list[Callable[[bytes], object]] = [
    lambda data: decode_message(data, BlobRequest),
    lambda data: decode_message(data, BlobReply),
    lambda data: decode_message(data, WantedLeaves),
    lambda data: decode_message(data, ChosenLeaves),
    lambda data: unpack_record(bytes(64) + data, run=RunId(RUN)),
    lambda data: SignedManifest.unpack(bytes(64) + data),
    lambda data: LeafList.checked(BLOB, size_bytes=MAX_BLOB_BYTES, hashes=data),
    lambda data: LeafList.checked(BLOB, size_bytes=2**63, hashes=data),
]


def decode_bombs() -> None:
    """Give every bomb to every decoder, in a process that can allocate only 16 MiB more."""
    used_bytes = int(Path("/proc/self/statm").read_text().split()[0]) * os.sysconf("SC_PAGE_SIZE")
    resource.setrlimit(resource.RLIMIT_AS, (used_bytes + (16 << 20), resource.RLIM_INFINITY))
    for data in MSGPACK_BOMBS + JSON_BOMBS:
        for decoder in DECODERS:
            with pytest.raises(LlmNodeError) as error:
                decoder(data)
            assert str(error.value).isprintable()
        assert not validate_entry(f"{RUN}/peers/0/0", identity(1).peer_id, bytes(64) + data, 1e9)
