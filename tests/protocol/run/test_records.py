"""Peer records: valid, damaged and forged."""

import math
import tracemalloc
from typing import Any

import pytest
from hypothesis import given
from pydantic import ValidationError

from protocol.errors import ProtocolError
from protocol.identity import RunId
from protocol.run.records import (
    MAX_MACHINES,
    MAX_ROUND,
    MAX_STAGES,
    FullModelRecord,
    MachineRecord,
    Placement,
    pack_record,
    unpack_record,
)
from protocol.wire.messages import encode_message, pack
from protocol.wire.transport import MAX_VALUE_BYTES
from tests.protocol.samples import RUN, as_role, damaged, fuzz, identity, largest_record, record

RUN_ID = RunId(RUN)

A, B = identity(1), identity(2)

PACKED = pack_record(record(A, name="a name", tokens_per_s=12.5), A)


@pytest.mark.parametrize(
    "original", [record(A), record(A, state="leaving", heldout_loss=2.5, heldout_round=3), largest_record(A)]
)
def test_a_record_is_read_back(original: object) -> None:
    packed = pack_record(original, A)  # type: ignore[arg-type]
    assert len(packed) <= MAX_VALUE_BYTES
    assert unpack_record(packed, run=RUN_ID) == original


@pytest.mark.parametrize(
    "changes",
    [
        {"sequence": -1},
        {"sequence": 2**63},
        {"run": "AB" * 32},
        {"run": "ab" * 32 + "\n"},
        {"peer": "QmYyQSo1c1Ym7orWxLYvCrM2EmxFTANf8wXmmE7DWjhx5N"},
        {"role": "king"},
        {"role": ["trainer"]},
        {"role": "stage"},
        {"role": "trainer", "stage": 1},
        {"name": "x" * 33},
        {"addresses": ["/x"] * 9},
        {"addresses": ["x" * 257]},
        {"tokens_per_s": math.inf},
        {"heldout_loss": -2e6},
        {"ledger": {"start": -1}},
        {"ledger": {"start": 2**63}},
        {"ledger": {"marks": bytes(257)}},
        {"ledger": {"marks": "ff"}},
        {"end": {"data_end_round": 2**40}},
        {"ledger": {"public_tokens": -1}},
        {"commitment": {"start": 0.0, "end": math.inf, "proof": "ff" * 32}},
        {"commitment": {"start": 0.0, "end": 1.0, "proof": "../../etc/passwd"}},
        {"verdicts": [{"peer": B.peer_id, "kind": "verified", "made_at_s": 0.0, "lasts_s": math.inf}]},
        {"verdicts": [{"peer": B.peer_id, "kind": "verified", "made_at_s": 0.0, "lasts_s": 1.0}] * 5},
        {"sent_at_s": 1e12},
        {"recent": [{"round": 1, "partner": None, "outcome": "alone", "seconds": 1.0}] * 5},
        {"recent": [{"round": 1, "partner": None, "outcome": "won", "seconds": 1.0}]},
        {"snapshots": [{"round": 1, "root": "../../etc/passwd"}]},
    ],
)
def test_invalid_fields_are_refused_when_written_and_when_read(changes: dict[str, Any]) -> None:
    with pytest.raises(ValidationError):
        record(A, **changes)
    body = pack(record(A).model_dump() | changes)
    with pytest.raises(ProtocolError) as error:
        unpack_record(A.sign("record", body) + body, run=RUN_ID)
    assert error.value.reason.isprintable()


def test_a_record_of_a_newer_version_is_read_without_its_new_fields() -> None:
    body = pack(record(A).model_dump() | {"temperature": 21.5})
    assert unpack_record(A.sign("record", body) + body, run=RUN_ID) == record(A)


def test_the_signature_run_and_length_of_a_record_are_checked() -> None:
    body = encode_message(record(A))
    no_key = pack(record(A).model_dump() | {"peer": "12D3KooW" + "z" * 44})
    for signed in (B.sign("record", body) + body, A.sign("manifest", body) + body, A.sign("record", no_key) + no_key):
        with pytest.raises(ProtocolError, match="not signed"):
            unpack_record(signed, run=RUN_ID)
    with pytest.raises(ProtocolError, match="another run"):
        unpack_record(PACKED, run=RunId("cd" * 32))
    with pytest.raises(ProtocolError, match="longer than"):
        unpack_record(PACKED + bytes(MAX_VALUE_BYTES), run=RUN_ID)


@fuzz
@given(body=damaged(PACKED[64:]))
def test_a_damaged_record_is_read_as_a_valid_one_or_raises_a_protocol_error(body: bytes) -> None:
    try:
        read = unpack_record(A.sign("record", body) + body, run=RUN_ID)
    except ProtocolError:
        return
    assert unpack_record(pack_record(read, A), run=RUN_ID) == read


@pytest.mark.parametrize("norm", [-1.0, float("nan"), float("inf"), 1e39])
def test_a_record_with_an_impossible_gradient_norm_is_refused(norm: float) -> None:
    data = pack_record(FullModelRecord.model_construct(**{**dict(record(A)), "gradient_norm": norm}), A)
    with pytest.raises(ProtocolError):
        unpack_record(data, run=RunId(RUN))


@pytest.mark.slow
def test_old_records_take_little_memory() -> None:
    """A swarm of four machines sends this many records in ten minutes."""
    packed = [pack_record(record(A, sequence=number), A) for number in range(2500)]
    unpack_record.cache_clear()
    tracemalloc.start()
    try:
        for data in packed:
            unpack_record(data, run=RUN_ID)
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept_bytes < 6e6


def test_the_largest_offer_of_a_machine_fits_into_a_record() -> None:
    names = [4 * (first + second) for first in "abcdefgh" for second in "abcdefgh"]
    assert len(names) == MAX_MACHINES
    largest = largest_record(A)
    offer = {
        "memory": {"stage_bytes": [2**62] * MAX_STAGES, "room_bytes": 2**62, "overhead_bytes": 2**62},
        "flops": 1e18,
        "awaited": {"name": largest.name, "stages": [*range(MAX_STAGES)], "wait_s": 0.1},
        "placement": {"number": 2**62, "stages": {name: [0, 1] for name in names}},
        **{f"{kind}_versions": [MAX_ROUND] * MAX_STAGES for kind in ("running", "saved", "copy")},
    }
    machine = as_role(MachineRecord, record(A), offer=offer, name=largest.name, addresses=largest.addresses)
    assert len(pack_record(machine, A)) <= MAX_VALUE_BYTES - 1024


def test_a_placement_that_would_overfill_the_records_of_other_machines_is_refused() -> None:
    with pytest.raises(ValidationError, match="too many stages"):
        Placement(stages={letter * 8: list(range(MAX_STAGES)) for letter in "abc"})
