"""Reads the files that the library `wandb` writes in offline mode. They are logs in LevelDB's format, after a header."""

import json
import struct
from pathlib import Path
from typing import Any

_BLOCK_BYTES = 32_768
_HEADER_BYTES = 7
"""The size of the header of the file, and of each fragment of a record."""
_WHOLE, _LAST = 1, 4


def wandb_records(folder: Path) -> list[Any]:
    """The records of all offline runs below `folder`."""
    from wandb.proto.wandb_internal_pb2 import Record

    records = []
    for path in sorted(folder.glob("**/run-*.wandb")):
        data, position, body = path.read_bytes(), _HEADER_BYTES, b""
        while position < len(data):
            num_bytes, kind = struct.unpack_from("<HB", data, position + 4)
            position += _HEADER_BYTES + num_bytes
            body += data[position - num_bytes : position]
            if kind in (_WHOLE, _LAST):
                records.append(Record.FromString(body))
                body = b""
            if (rest := -position % _BLOCK_BYTES) < _HEADER_BYTES:
                position += rest
    return records


def wandb_curves(folder: Path) -> dict[str, list[tuple[int, float]]]:
    """The rounds and values of each curve."""
    curves: dict[str, list[tuple[int, float]]] = {}
    for record in wandb_records(folder):
        row = {item.key or item.nested_key[0]: json.loads(item.value_json) for item in record.history.item}
        for name, value in row.items():
            if "/" in name:
                curves.setdefault(name, []).append((row["round"], value))
    return curves
