"""Gives the fields of older formats today's meaning, for what is never rewritten: signed documents and checkpoints.

The functions are pure, and are called once, before validation. So all other code knows only today's format. The small
files of a home are rewritten instead (node/storage/migrations.py). tests/stored has homes of each format.

A manifest leaves out the fields that have their defaults, so a default never changes. Give new runs another value in
bootstrap/creation instead.
"""

import hashlib
import json
from typing import Any

Fields = dict[str, Any]


def upgrade_manifest(fields: Fields) -> Fields:
    """The fields of a manifest. Its `format` stays, because it is a part of the run's id."""
    match fields:
        case {"format": int(number), "transformers": {"num_parameters": num_parameters} as model} if number < 26:
            return fields | {"transformers": {"num_active_parameters": num_parameters} | model}
    return fields


def upgrade_control(fields: Fields) -> Fields:
    """The fields of a control record. In format 22, the ledgers of the approved checkpoint said whether it was final."""
    if "final" in fields or not (approved := fields.get("approved")):
        return fields
    ledgers = [part["ledger"] for part in approved["parts"]]
    ends = [end_note(ledger) for ledger in ledgers]
    if not all(end["is_finished"] and end["num_length_changes"] == fields["num_length_changes"] for end in ends):
        return fields
    final = {
        "model": hashlib.sha256("".join(part["root"] for part in approved["parts"]).encode()).hexdigest(),
        "num_rounds": max(1, *(part["round"] for part in approved["parts"])),
        "num_units": ledgers[0]["start"] + int.from_bytes(ledgers[0]["marks"]).bit_count(),
    }
    return fields | {"approved": with_end_notes(approved), "final": final}


def upgrade_checkpoint(meta: Fields) -> Fields:
    """The values that a peer has saved beside its tensors."""
    if "end" in meta or "ledger" not in meta:
        return meta
    upgraded = meta | {"end": json.dumps(end_note(json.loads(meta["ledger"])))}
    if site := meta.get("site"):
        upgraded["site"] = {"used_tokens": site["tokens"], "reached_limit": 0.0} | site
    return upgraded


def end_note(ledger: Fields) -> Fields:
    """The `EndNote` that was a part of a ledger in format 22."""
    return {
        "num_length_changes": ledger.get("num_length_changes", 0),
        "data_end_round": ledger.get("last_round", 0),
        "is_finished": ledger.get("is_final", False),
    }


def with_end_notes(value: Any) -> Any:
    """A copy of nested fields, in which each ledger of format 22 has its `end_note` beside it."""
    match value:
        case list():
            return [*map(with_end_notes, value)]
        case {"ledger": {"is_final": _} as ledger} if "end" not in value:
            return with_end_notes(value | {"end": end_note(ledger)})
        case dict():
            return {name: with_end_notes(item) for name, item in value.items()}
    return value
