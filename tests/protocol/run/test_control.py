"""Only the organiser can sign a control record."""

import contextlib
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.errors import ProtocolError
from protocol.identity import SIGNATURE_BYTES, Identity
from protocol.run.amendments import (
    MAX_DATA_NOTES,
    MAX_LENGTH_CHANGES,
    MAX_RATE_CHANGES,
    DataChange,
    DataNote,
    LengthChange,
    RateChange,
    TokenWorth,
)
from protocol.run.control import (
    MAX_MIRROR_CHARS,
    MAX_MIRRORS,
    MAX_RELAY_ADDRESSES,
    MAX_RELAY_CHARS,
    MAX_REVOKED,
    Approved,
    Control,
    FinalModel,
    pack_control,
    unpack_control,
)
from protocol.run.manifest import MAX_TOTAL_S
from protocol.run.records import MAX_ROUND, SnapshotRef
from protocol.run.round_times import MAX_PACE_CHANGES, PaceChange
from tests.protocol.samples import LARGEST_LEDGER, ORGANISER, RUN, damaged, fuzz, identity, in_stages, manifest, ticket

MANIFEST = manifest(ORGANISER)
STRANGER = identity(1)
REF = SnapshotRef(round=MAX_ROUND, root="ff" * 32)


def signed(signer: Identity = ORGANISER, **fields: Any) -> bytes:
    common = {"run": MANIFEST.run_id, "number": 1}
    return pack_control(Control.model_validate(common | fields), signer)


FULL: dict[str, Any] = {
    "started_at_s": 1.7e9,
    "revoked": [identity(2).peer_id],
    "approved": Approved(parts=[REF], loss=3.3),
    "open_ticket": ticket("x" * 32, kind="public"),
}
VALID = signed(**FULL)


@fuzz
@given(st.binary() | damaged(VALID))
def test_any_other_bytes_are_refused(data: bytes) -> None:
    if data != VALID:
        with pytest.raises(ProtocolError):
            unpack_control(data, MANIFEST)


@fuzz
@given(damaged(VALID[SIGNATURE_BYTES:]))
def test_any_bytes_that_the_organiser_has_signed_give_a_record_or_a_protocol_error(body: bytes) -> None:
    with contextlib.suppress(ProtocolError):
        assert unpack_control(ORGANISER.sign("control", body) + body, MANIFEST).number >= 0


@pytest.mark.parametrize(
    "data",
    [
        signed(STRANGER),
        signed(run=RUN),
        signed(approved=Approved(parts=[REF, REF], loss=None)),
    ],
    ids=["stranger", "another run", "other stages"],
)
def test_a_false_record_is_refused(data: bytes) -> None:
    with pytest.raises(ProtocolError):
        unpack_control(data, MANIFEST)


def test_the_largest_record_fits_into_a_message() -> None:
    split = in_stages(manifest(ORGANISER), 64)
    largest: dict[str, Any] = {
        "run": split.run_id,
        "mirrors": ["https://".ljust(MAX_MIRROR_CHARS, "a")] * MAX_MIRRORS,
        "relay": ["a" * MAX_RELAY_CHARS] * MAX_RELAY_ADDRESSES,
        "revoked": [STRANGER.peer_id] * MAX_REVOKED,
        "approved": Approved(parts=[REF.model_copy(update={"ledger": LARGEST_LEDGER})] * 64, loss=3.3),
        "length_changes": [
            LengthChange(
                worth=TokenWorth(used_tokens=0.5, missing_tokens=0.5),
                from_round=MAX_ROUND,
                total_tokens=10**15,
                total_s=MAX_TOTAL_S,
                num_steps=MAX_ROUND,
                done_fraction=0.1,
                lr_scale=0.1,
            )
        ]
        * MAX_LENGTH_CHANGES,
        "rate_changes": [RateChange(from_round=MAX_ROUND, lr=0.1)] * MAX_RATE_CHANGES,
        "pace_changes": [PaceChange(from_round=MAX_ROUND, round_s=5.1)] * MAX_PACE_CHANGES,
        "lost_shards": "ff" * 32,
        "number": 1 << 39,
        **dict.fromkeys(
            ("last_round", "decay_from_round", "data_end_round", "num_rollbacks", "num_length_changes"), MAX_ROUND
        ),
        "data": DataChange(plan="ff" * 32, epoch_units=10**15, since=LARGEST_LEDGER),
        "data_notes": [DataNote(from_round=MAX_ROUND, added_tokens=10**15)] * MAX_DATA_NOTES,
    }
    largest["final"] = FinalModel(model=largest["approved"].id, num_rounds=MAX_ROUND, num_units=2**63 - 1)
    assert len(unpack_control(signed(**FULL | largest), split).revoked) == MAX_REVOKED
