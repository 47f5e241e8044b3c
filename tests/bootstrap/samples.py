"""Peer records, manifests and status documents for tests."""

from typing import Any

from bootstrap.store import StatusStore
from bootstrap.summary import swarm_status
from protocol.identity import PeerId
from protocol.manifest import Manifest, PipelineSpec
from protocol.records import ExchangeNote, PeerRecord
from tests.protocol import samples

NOW_S = 1_800_000_000.0


def peer_id(number: int) -> PeerId:
    """A valid peer id, different for each number."""
    return samples.identity(number).peer_id


def manifest() -> Manifest:
    """The manifest of a run that trains a model with a million parameters."""
    sizes = {"vocab_size": 1024, "hidden_size": 128, "intermediate_size": 352, "num_layers": 4}
    return samples.manifest(name="stdlib-1m", model=sizes | {"num_heads": 4, "num_kv_heads": 2})


def record(number: int, **fields: Any) -> PeerRecord:
    """The record of a training peer. `fields` replace its fields."""
    base: dict[str, Any] = {
        "run": manifest().run_id,
        "name": f"peer-{number}",
        "version": "0.1.0",
        "sent_at_s": NOW_S,
        "round": 8,
        "step": 20,
        "run_started_at_s": NOW_S - 500.0,
        "tokens": 100_000,
        "tokens_per_s": 500.0,
        "train_loss": 4.0,
        "sent_bytes": 2_000_000,
        "received_bytes": 1_000_000,
        "exchanges_ok": 7,
        "exchanges_failed": 1,
    }
    return samples.record(samples.identity(number), **base | fields)


def note(round_: int, partner: int | None, outcome: str = "averaged", seconds: float = 0.5) -> ExchangeNote:
    """The entry of one exchange in a record."""
    return ExchangeNote.model_validate(
        {
            "round": round_,
            "partner": None if partner is None else peer_id(partner),
            "outcome": outcome,
            "seconds": seconds,
        }
    )


def document_of(*records: PeerRecord, now_s: float = NOW_S) -> dict[str, Any]:
    """The status document at `now_s`, if these records arrived at NOW_S."""
    with StatusStore(":memory:") as store:
        store.observe(records, now_s=NOW_S)
        return swarm_status(store, manifest(), now_s=now_s)


def staged_document() -> dict[str, Any]:
    """A pipeline of six stages, of which one has lost its last peer."""
    staged = manifest().model_copy(update={"pipeline": PipelineSpec(stages=6)})
    held = [(0, 0.2), (0, 0.25), (1, 0.1), (1, 0.3), (2, 0.2), (2, 0.0), (3, 0.6), (5, 0.15), (5, 0.15)]
    with StatusStore(":memory:") as store:
        store.observe(
            [
                record(number, stage=stage, forward_s=forward_s, run=staged.run_id, tokens_per_s=90.0)
                for number, (stage, forward_s) in enumerate(held, start=1)
            ],
            now_s=NOW_S,
        )
        return swarm_status(store, staged, now_s=NOW_S)


def busy_store() -> StatusStore:
    """A store with three trainers, some failed exchanges, a bootstrap node, a silent peer and 24 rounds of history."""
    store = StatusStore(":memory:")
    store.observe([record(9, name="garage-pi", round=12, sequence=7, tokens=40_000)], now_s=NOW_S - 70.0)
    for round_ in range(25):
        late = round_ == 24
        for number, name in ((1, "kitchen-laptop"), (2, "Zoë's tower"), (3, "")):
            if number == 3 and late:
                continue
            loss = 2.6 + 4.3 * 0.86**round_ + 0.05 * (number - 2) * (1.0 + 3.0 * 0.8**round_)
            partner = 1 + number % 3
            kind = "clipped" if (round_, number) == (22, 2) else "averaged"
            if number == 3 and round_ % 5 == 1:
                partner_note = note(round_, None, "alone", 0.0)
            elif number == 2 and round_ == 24:
                partner_note = note(round_, 9, "timeout", 60.0)
            else:
                partner_note = note(round_, partner, kind, 0.31 * number)
            store.observe(
                [
                    record(
                        number,
                        name=name,
                        sequence=round_ + 1,
                        round=round_ + 1,
                        step=13 * number,
                        val_loss=loss,
                        val_round=round_,
                        train_loss=loss - 0.08 * number,
                        tokens=51_200 * (round_ + 1) * number,
                        tokens_per_s=1480.0 * number,
                        sent_bytes=3_300_000 * (round_ + 1),
                        received_bytes=3_200_000 * (round_ + 1),
                        exchanges_ok=round_,
                        recent=[partner_note],
                        sent_at_s=NOW_S + (63.0 if number == 2 else 0.0),
                    )
                ],
                now_s=NOW_S,
            )
    boot = record(0, role="bootstrap", state="serving", name="", round=0, step=0, tokens=0, train_loss=None)
    store.observe(
        [boot.model_copy(update={"tokens_per_s": 0.0, "exchanges_ok": 0, "exchanges_failed": 0})], now_s=NOW_S
    )
    return store
