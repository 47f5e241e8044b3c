"""The stream names, limits and test vectors in docs/reference/protocol.md must agree with the code."""

import hashlib
import re

from averaging.exchange import payload_hash
from averaging.matchmaking.pairing import priority
from node.status.document import MAX_DOCUMENT_BYTES
from protocol.blobs.store import LEAF_BYTES, LeafList
from protocol.blobs.transfer import BlobReply, BlobRequest
from protocol.discovery.buckets import Bucket
from protocol.identity import Identity, RunId
from protocol.run.control import MAX_CONTROL_BYTES, Approved, Control
from protocol.run.invitation_link import InvitationLink
from protocol.run.invitations import Certificate, Delegation, Invitation, Ticket
from protocol.run.multiplexing import Envelope
from protocol.run.records import LedgerState, MachineNote, Placement, StageMemory
from protocol.version import STORED_FORMAT
from protocol.wire.messages import MAX_MESSAGE_BYTES, encode_message, pack
from protocol.wire.transport import MAX_VALUE_BYTES
from tests import ROOT
from tests.protocol.samples import RUN

TEXT = (ROOT / "docs/reference/protocol.md").read_text()


def test_the_document_names_every_stream_and_the_right_limits() -> None:
    assert f"The field `format` is {STORED_FORMAT}," in TEXT
    sources = [
        path.read_text()
        for folder in ("protocol", "averaging", "bootstrap", "llm_node", "node")
        for path in (ROOT / folder).rglob("*.py")
    ]
    names = {name for text in sources for name in re.findall(r'PROTOCOL = "(/llm-node/[a-z-]+/\d)"', text)}
    assert len(names) > 3
    assert names <= set(re.findall(r"`(/llm-node/[a-z-]+/\d)`", TEXT))
    for limit in (MAX_MESSAGE_BYTES, MAX_DOCUMENT_BYTES, MAX_CONTROL_BYTES, MAX_VALUE_BYTES):
        assert f"{limit:,}" in TEXT


def test_the_document_names_every_field_of_invitations_control_records_and_offers() -> None:
    of_stages = (Delegation, Envelope, MachineNote, StageMemory, Placement)
    for message in (Invitation, Certificate, Ticket, Control, Approved, LedgerState, *of_stages):
        assert [name for name in message.model_fields if f"`{name}`" not in TEXT] == []


def test_the_test_vectors_are_correct() -> None:
    run, zero, one = RunId(RUN), Identity.generate(bytes(32)), Identity.generate(b"\1" * 32)
    zeros = bytes(LEAF_BYTES)
    ticket = Ticket.issue(zero, run=run, kind="public", name="x", secret=b"\1" * 32)
    link = InvitationLink(run=run, addresses=[f"/ip4/192.0.2.1/tcp/1/p2p/{zero.peer_id}"], ticket=ticket)
    expected = {
        'payload digest of "llm-node"': payload_hash(b"llm-node").hexdigest(),
        "blob id of the empty blob": LeafList.of_leaves([]).blob,
        'blob id of "llm-node"': LeafList.of_leaves([b"llm-node"]).blob,
        'blob id of 2 MiB of zeros, then "abc"': LeafList.of_leaves([zeros, zeros, b"abc"]).blob,
        "peer id of the key with seed 00…00": zero.peer_id,
        'its signature of "x", domain manifest': zero.sign("manifest", b"x").hex(),
        "its key at level 3 in run abab…ab": Bucket.of(hashlib.sha256(zero.peer_id.encode()).digest(), 3).key(run),
        "DHT key of abab…ab/peers/0/0": hashlib.sha1(pack(f"{run}/peers/0/0")).hexdigest(),
        "request for the leaf list of blob 00…00": encode_message(BlobRequest(blob="0" * 64, needs_list=True)).hex(),
        "answer with size 5": encode_message(BlobReply(status="ok", size_bytes=5)).hex(),
        "priority of seeds 00…00 and 01…01 in attempt 7 of run abab…ab": (
            f"{priority(run.encode(), 7, zero.peer_id, one.peer_id):064x}"
        ),
        'link to run abab…ab of seed 00…00 at /ip4/192.0.2.1/tcp/1, public, name "x", secret 01…01': link.encode(),
        "signature in the certificate of seed 00…00 from that link": ticket.certify(zero.peer_id).signature.hex(),
    }
    vectors = TEXT.split("Test vectors\n")[1]
    assert dict(line.strip().split(" = ") for line in vectors.splitlines() if line.strip()) == expected
