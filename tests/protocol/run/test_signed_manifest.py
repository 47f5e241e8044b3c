"""The signature of a manifest. Every problem is reported in one printable line."""

import json
from typing import Any

import pytest
from hypothesis import given

from protocol.errors import (
    UserError,
)
from protocol.run.signed_manifest import SignedManifest
from protocol.wire.messages import MAX_MESSAGE_BYTES
from tests.protocol.manifests import CANONICAL, ORGANISER, PEER, SIGNED, VALID
from tests.protocol.samples import damaged, fuzz


def canonical_with(**changes: Any) -> bytes:
    return json.dumps(json.loads(CANONICAL) | changes, sort_keys=True, separators=(",", ":")).encode()


@pytest.mark.parametrize(
    "canonical",
    [
        b"",
        b"\xff\xfe",
        b"null",
        b"[]",
        b"{}",
        b"[" * 60_000,
        b'{"a":' * 10_000,
        b"1" * 60_000,
        b" " + CANONICAL,
        CANONICAL + b"\n",
        CANONICAL.replace(b'"num_layers":2', b'"num_layers":2,"num_layers":2'),
        CANONICAL.replace(b'"num_layers":2', b'"num_layers":1,"num_layers":2'),
        CANONICAL.replace(b"1000000", b"-0"),
        CANONICAL.replace(b'"name":"a-test"', b'"name":"\\u0061-test"'),
        CANONICAL.replace(b'"name":', b'"\\u001b[2J\\u202e":0,"name":'),
        CANONICAL.replace(b"0.001", b"1e-3"),
        CANONICAL.replace(b"0.001", b"NaN"),
        CANONICAL.replace(b"0.001", b"1e999"),
        CANONICAL.replace(b"1000000", b"1" + b"0" * 5000),
        canonical_with(extra=1),
        canonical_with(name="A"),
    ],
)
def test_only_the_exact_canonical_form_is_accepted_even_if_signed(canonical: bytes) -> None:
    with pytest.raises(UserError) as error:
        SignedManifest.unpack(ORGANISER.sign("manifest", canonical) + canonical)
    assert str(error.value).isprintable()


def test_a_manifest_must_be_signed_by_its_organiser() -> None:
    assert SignedManifest.unpack(SIGNED.pack()) == SIGNED
    with pytest.raises(UserError, match="use the organiser's identity"):
        SignedManifest.sign(VALID, PEER)
    for signature in (PEER.sign("manifest", CANONICAL), ORGANISER.sign("record", CANONICAL)):
        with pytest.raises(UserError, match="not signed by the organiser"):
            SignedManifest.unpack(signature + CANONICAL)
    with pytest.raises(UserError, match="longer than"):
        SignedManifest.unpack(SIGNED.pack() + bytes(MAX_MESSAGE_BYTES))


@fuzz
@given(data=damaged(SIGNED.pack()).filter(lambda data: data != SIGNED.pack()))
def test_a_damaged_signed_manifest_is_refused_in_one_line(data: bytes) -> None:
    with pytest.raises(UserError) as error:
        SignedManifest.unpack(data)
    assert str(error.value).isprintable()
