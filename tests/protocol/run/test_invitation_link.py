"""Links survive chat programs, and damaged ones are recognised."""

import contextlib
import hashlib
import string
from dataclasses import replace

import base58
import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.errors import ProtocolError
from protocol.identity import RunId
from protocol.run.invitation_link import PREFIX, InvitationLink
from protocol.run.invitations import Kind
from protocol.wire.messages import Value, pack, unpack
from tests.protocol.samples import ORGANISER, RUN, damaged, fuzz, ticket


def link_of(kind: Kind) -> InvitationLink:
    addresses = (f"/ip4/203.0.113.7/tcp/4001/p2p/{ORGANISER.peer_id}",)
    relays = ("/ip4/203.0.113.8/tcp/4001/p2p/QmaCpDMGvV2BGHeYERUEnRQAwe3N8SzbUtfsmvsqQLuvuJ",)
    return InvitationLink(run=RunId(RUN), addresses=addresses, ticket=ticket("Zoë", kind=kind), relays=relays)


LINK = link_of("trusted")
TEXT = LINK.encode()
CONTENT = base58.b58decode(TEXT.removeprefix(PREFIX))[:-4]


@pytest.mark.parametrize("kind", ["trusted", "public"])
def test_a_link_is_one_word_that_decodes_to_its_content(kind: Kind) -> None:
    text = link_of(kind).encode()
    assert text.isascii()
    assert text.isalnum()
    assert InvitationLink.decode(text) == link_of(kind)


@given(st.lists(st.tuples(st.integers(0, len(TEXT)), st.text(" \t\r\n\N{NO-BREAK SPACE}", min_size=1)), max_size=5))
def test_spaces_and_line_ends_are_ignored(insertions: list[tuple[int, str]]) -> None:
    text = TEXT
    for place, space in insertions:
        text = text[:place] + space + text[place:]
    assert InvitationLink.decode(text) == LINK


@fuzz
@given(st.integers(0, len(TEXT) - 1), st.sampled_from(string.ascii_letters + string.digits + ".,é"))
def test_a_single_typing_error_is_recognised(place: int, char: str) -> None:
    head, here, tail = TEXT[:place], TEXT[place], TEXT[place + 1 :]
    wrong, added, omitted, swapped = char + tail, char + here + tail, tail, tail[:1] + here + tail[1:]
    for text in {head + end for end in (wrong, added, omitted, swapped, "")} - {TEXT}:
        with pytest.raises(ProtocolError, match="typing error"):
            InvitationLink.decode(text)


@fuzz
@given(st.text() | st.text(string.ascii_letters + string.digits).map(PREFIX.__add__))
def test_any_other_text_is_refused(text: str) -> None:
    with pytest.raises(ProtocolError):
        InvitationLink.decode(text)


@fuzz
@given(st.binary() | damaged(CONTENT))
def test_any_content_with_the_right_checksum_gives_a_link_or_a_protocol_error(content: bytes) -> None:
    with contextlib.suppress(ProtocolError):
        InvitationLink.decode(PREFIX + base58.b58encode(content + hashlib.sha256(content).digest()[:4]).decode())


def test_a_link_may_end_before_its_relays() -> None:
    link = link_of("public")
    values = unpack(base58.b58decode(link.encode().removeprefix(PREFIX))[:-4])
    assert isinstance(values, list)
    content = pack(values[:7])
    text = PREFIX + base58.b58encode(content + hashlib.sha256(content).digest()[:4]).decode()
    assert InvitationLink.decode(text) == replace(link, relays=())


@pytest.mark.parametrize(("place", "value"), [(0, b"short"), (6, [["no peer"]]), (7, 5)])
def test_a_link_with_a_malformed_run_address_or_relay_is_refused(place: int, value: Value) -> None:
    values = unpack(CONTENT)
    assert isinstance(values, list)
    values[place] = value
    content = pack(values)
    with pytest.raises(ProtocolError):
        InvitationLink.decode(PREFIX + base58.b58encode(content + hashlib.sha256(content).digest()[:4]).decode())
