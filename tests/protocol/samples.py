"""Valid manifests and records, damaged and malicious bytes, a stream that reads from given bytes, and virtual time."""

import asyncio
import functools
import hashlib
import os
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import msgpack
import pytest
from hypothesis import settings
from hypothesis import strategies as st

from protocol.blobs.store import (
    LEAF_BYTES,
    LeafList,
)
from protocol.errors import StreamClosedError
from protocol.identity import Identity, PeerId
from protocol.run.invitations import ALL_RUNS, Certificate, Kind, Ticket
from protocol.run.kinds import manifest_from_fields
from protocol.run.manifest import Manifest
from protocol.run.records import (
    MAX_COMMITTED_LEASES,
    MAX_LEASE_RANGES,
    MAX_MARKS,
    MAX_REPEATED_UNITS,
    MAX_ROUND,
    MAX_VERDICTS,
    AuditorNote,
    AuditVerdict,
    Commitment,
    Credit,
    EndNote,
    FullModelRecord,
    LedgerState,
    PeerRecord,
    PlacedLease,
    PublicLease,
    StageRecord,
    TrainerRecord,
)
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork
from protocol.simulated.virtual_time import run_virtual
from protocol.wire.transport import Stream

Log = pytest.LogCaptureFixture
RUN = "ab" * 32
SENT_AT_S = 1.7e9
ORGANISER = Identity.generate(bytes(32))
"""The organiser of the runs in tests/node/runs.py."""
fuzz = settings(max_examples=200, database=None)


def flip_bit(path: Path) -> None:
    """Change one bit in the middle of a file."""
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 4
    path.write_bytes(data)


def use_proxy(monkeypatch: pytest.MonkeyPatch, variable: str) -> None:
    """Name an HTTP proxy in this environment variable, and in no other."""
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv(variable, "http://me:secret@proxy.example:3128")


def identity(number: int) -> Identity:
    """An identity whose key depends only on the number."""
    return Identity.generate(hashlib.sha256(f"identity {number}".encode()).digest())


def manifest(organiser: Identity | None = None, **changes: Any) -> Manifest:
    """A small valid manifest; `changes` replaces whole sections or top-level fields."""
    fields = {
        "name": "a-test",
        "organiser": (organiser or identity(0)).peer_id,
        "model": {
            "vocab_size": 512,
            "hidden_size": 64,
            "intermediate_size": 128,
            "num_layers": 2,
            "num_heads": 4,
            "num_kv_heads": 2,
            "max_sequence_tokens": 128,
        },
        "tokenizer": {"blob": "00" * 32},
        "data": {
            "kind": "stdlib",
            "index": "11" * 32,
            "heldout": "22" * 32,
            "heldout_tokens": 4096,
            "train_tokens": 1_000_000,
        },
        "inner": {"lr": 1e-3, "sequence_tokens": 64, "step_sequences": 8, "steps_grow": False},
        "initial_state": {"sha256": "33" * 32},
    }
    return manifest_from_fields(fields | changes)


def in_stages(full: Manifest, num_stages: int) -> Manifest:
    """A copy of the run with stages of one layer each."""
    model = full.model.model_copy(update={"num_layers": num_stages})
    changes = {"kind": "stages", "model": model, "pipeline": {"stages": num_stages}}
    return manifest_from_fields(full.model_dump(exclude_none=True) | changes)


@functools.cache
def ticket(name: str = "friends", *, kind: Kind = "trusted", run: str = RUN) -> Ticket:
    """An invitation by ORGANISER whose key depends only on the name. A trusted one opens all runs."""
    run = ALL_RUNS if kind == "trusted" else run
    return Ticket.issue(ORGANISER, run=run, kind=kind, name=name, secret=hashlib.sha256(name.encode()).digest())


@functools.cache
def certificate(peer: PeerId) -> Certificate:
    """A certificate from the trusted invitation that most tests use."""
    return ticket().certify(peer)


def record(own: Identity, **changes: Any) -> TrainerRecord:
    """A trusted trainer's record."""
    fields: dict[str, Any] = {
        "run": RUN,
        "peer": own.peer_id,
        "sequence": 1,
        "state": "training",
        "sent_at_s": SENT_AT_S,
        "certificate": None if own == ORGANISER else certificate(own.peer_id),
    }
    return trainer_record(fields | changes)


def trainer_record(fields: dict[str, Any]) -> TrainerRecord:
    """The record of a stage peer if `fields` has a stage."""
    role = FullModelRecord if fields.get("stage") is None else StageRecord
    assert fields.keys() <= role.model_fields.keys()
    return role.model_validate(fields)


def of_trainer(found: PeerRecord) -> FullModelRecord:
    """Check that this is the record of a trainer without a stage."""
    assert isinstance(found, FullModelRecord)
    return found


def as_role[R: PeerRecord](role: type[R], trainer: PeerRecord, **changes: Any) -> R:
    """The record of a serving node with another role, and with the fields that it shares with this trainer."""
    assert changes.keys() <= role.model_fields.keys()
    return role.model_validate(
        dict(trainer) | {"role": role.model_fields["role"].default, "state": "serving"} | changes
    )


LARGEST_LEDGER = LedgerState(
    start=2**63 - 1,
    marks=b"\xff" * (MAX_MARKS // 8),
    num_steps=MAX_ROUND,
    num_microbatches=MAX_ROUND,
    public_tokens=2**63 - 1,
)
LARGEST_END = EndNote(num_length_changes=MAX_ROUND, data_end_round=MAX_ROUND, is_finished=True)
LARGEST_LEASE = PublicLease(
    dealer=ORGANISER.peer_id,
    asked_at_s=1e11,
    bounds=[10**12] * 2 * MAX_LEASE_RANGES,
    num_repeated=MAX_REPEATED_UNITS,
    is_short=True,
    signature=b"\xff" * 64,
)
LARGEST_COMMITMENT = Commitment(
    leases=[PlacedLease(lease=LARGEST_LEASE, start=10**12)] * MAX_COMMITTED_LEASES,
    total_tokens=2**63 - 1,
    start=1e12 / 3,
    end=1e12,
    plan="ff" * 32,
    proof="ff" * 32,
)
LARGEST_VERDICTS = [
    AuditVerdict(peer=ORGANISER.peer_id, kind="undelivered", made_at_s=1e11, lasts_s=999_999.9, tokens_per_s=1e12)
] * MAX_VERDICTS


def largest_record(peer: Identity) -> TrainerRecord:
    """A record of a peer without a pipeline stage, with every field as long as it may be."""
    note = {"round": MAX_ROUND, "partner": peer.peer_id, "outcome": "averaged", "seconds": 999_999.9}
    snapshot = {
        "round": MAX_ROUND,
        "root": "ff" * 32,
        "quantized": "ee" * 32,
        "ledger": LARGEST_LEDGER,
        "end": LARGEST_END,
    }
    counts = ["sequence", "step", "tokens", "sent_bytes", "received_bytes", "exchanges_ok", "exchanges_failed"]
    counts += ["num_relayed"]
    return record(
        peer,
        **dict.fromkeys(counts, 2**63 - 1),
        round=MAX_ROUND,
        name="\N{GRINNING FACE}" * 32,
        version="\N{GRINNING FACE}" * 32,
        addresses=["/" * 256] * 8,
        run_started_at_s=1e10 / 3,
        tokens_per_s=1e12,
        ledger=LARGEST_LEDGER,
        end=LARGEST_END,
        train_loss=3.3,
        gradient_norm=3.3,
        heldout_loss=3.3,
        heldout_round=MAX_ROUND,
        average_fraction=0.3,
        recent=[note] * 4,
        snapshots=[snapshot] * 2,
        commitment=LARGEST_COMMITMENT,
        verdicts=LARGEST_VERDICTS,
        auditor=AuditorNote(num_waiting=10**9, audit_s=3.3, min_audit_s=3.3),
        wants_state=True,
        is_relay=True,
        carried=dict.fromkeys(Credit.model_fields, 2**63 - 1),
        trained_at_s=1e10 / 3,
        measured_at_s=1e10 / 3,
    )


@st.composite
def damaged(draw: st.DrawFn, data: bytes) -> bytes:
    """`data` with a few bytes changed, removed, doubled or inserted, perhaps cut off."""
    changed = bytearray(data)
    for _ in range(draw(st.integers(1, 4))):
        start = draw(st.integers(0, len(changed)))
        end = min(len(changed), start + draw(st.sampled_from([0, 1, 1, 2, 8, 64])))
        chunk = bytes(changed[start:end])
        new = [
            chunk * 2,
            b"",
            draw(st.binary(max_size=8)),
            bytes(len(chunk)),
            b"\xdf" + b"\xff" * 4,
            b"\xc7\x01\x40\xc0",
        ]
        changed[start:end] = draw(st.sampled_from(new))
    if draw(st.booleans()):
        del changed[draw(st.integers(0, len(changed))) :]
    return bytes(changed)


def bomb(depth: int = 300) -> bytes:
    """Nested msgpack extension values, on which hivemind's own loader overflows the C stack."""
    value: Any = None
    for _ in range(depth):
        value = msgpack.ExtType(0x40, msgpack.packb([value]))
    packed: bytes = msgpack.packb(value)
    return packed


class ByteStream(Stream):
    """A stream whose other end has sent `data` and closed. It keeps what is written."""

    def __init__(self, data: bytes = b"") -> None:
        self.peer = identity(2).peer_id
        self.data = data
        self.written = b""
        self.largest_read_bytes = 0

    async def read_exactly(self, num_bytes: int) -> bytes:
        self.largest_read_bytes = max(self.largest_read_bytes, num_bytes)
        if num_bytes > len(self.data):
            raise StreamClosedError("the stream ended")
        head, self.data = self.data[:num_bytes], self.data[num_bytes:]
        return head

    async def read_into(self, out: memoryview) -> None:
        out[:] = await self.read_exactly(out.nbytes)

    async def write(self, data: bytes | memoryview) -> None:
        self.written += bytes(data)

    async def close(self) -> None:
        pass


def virtual[**P](test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Run an asynchronous test in virtual time. It can have fixtures and parameters like any other test."""

    @functools.wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        run_virtual(test(*args, **kwargs))

    return run


def set_link(network: MemoryNetwork, a: PeerId, b: PeerId, spec: LinkSpec) -> None:
    """Change the link between two peers, in both directions, for everything written from now on."""
    others = network.link
    network.link = lambda source, target: spec if {source, target} == {a, b} else others(source, target)


async def stall(*_: object) -> None:
    """A handler that never answers."""
    await asyncio.Event().wait()


def offenders(caplog: Log) -> list[object]:
    """The peers that were logged for breaking the protocol, once for each time."""
    found = [record.args for record in caplog.records if record.funcName == "log_violation"]
    return [args[0] for args in found if isinstance(args, tuple)]


def now_s() -> float:
    """The time of the event loop."""
    return asyncio.get_running_loop().time()


def leaves_of(data: bytes) -> LeafList:
    return LeafList.of_leaves(data[start : start + LEAF_BYTES] for start in range(0, len(data), LEAF_BYTES))
