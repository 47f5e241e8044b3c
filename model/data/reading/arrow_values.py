"""Restores the values that the author of a parquet file or a Hub dataset has meant.

`datasets` stores a class label as its index, and the names in the schema's metadata. A 32-bit float gets wrong digits
when Python widens it: 3.8 becomes 3.799999952316284. And Arrow gives all objects in a column the same fields.
"""

import json
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from model.data.reading.messages import is_message_list, without_nulls
from model.data.reading.options import ClassName, ReadOptions

_Convert = Callable[[Any], Any]
_MAX_CONVERTED_FLOATS = 100
"""A longer list of floats is an embedding, which would be slow to convert."""


class ArrowValues:
    """Converts the rows of a table with this `pyarrow.Schema`, which is None if it is not known."""

    def __init__(self, schema: Any, reading: ReadOptions) -> None:
        is_converted = schema is not None and reading.version > 1
        self._converters = _field_converters(schema, _features(schema)) if is_converted else {}

    def restore(self, row: dict[str, Any]) -> dict[str, Any]:
        """Messages and tools lose the fields that Arrow has filled in. Other nulls stay, because they may be answers."""
        return {
            column: without_nulls(value) if column in ("tools", "functions") or is_message_list(value) else value
            for column, value in _convert_fields(self._converters, row).items()
        }


def _features(schema: Any) -> Any:
    try:
        return json.loads((schema.metadata or {})[b"huggingface"])["info"]["features"]
    except LookupError, TypeError, ValueError, RecursionError:  # another program has written the file
        return {}


def _field_converters(fields: Any, features: Any) -> dict[str, _Convert]:
    features = features if isinstance(features, dict) else {}
    if isinstance(features.get("_type"), str):  # older versions store a `Sequence` of objects as an object of lists
        features = features["feature"] if isinstance(features.get("feature"), dict) else {}
    return {field.name: convert for field in fields if (convert := _converter(field.type, features.get(field.name)))}


def _converter(kind: Any, feature: Any) -> _Convert | None:
    """None if values of this Arrow type stay as they are. `feature` is how `datasets` describes them."""
    from pyarrow import types

    if types.is_struct(kind):
        converters = _field_converters(kind, feature)
        return partial(_convert_fields, converters) if converters else None
    if isinstance(feature, list):
        feature = {"_type": "List", "feature": next(iter(feature), None)}
    feature = feature if isinstance(feature, dict) else {}
    if types.is_list(kind) or types.is_large_list(kind) or types.is_fixed_size_list(kind):
        convert = _converter(kind.value_type, feature.get("feature", feature))
        return partial(_convert_items, convert) if convert else None
    if types.is_integer(kind) and feature.get("_type") == "ClassLabel" and isinstance(feature.get("names"), list):
        return partial(_class_name, feature["names"])
    if types.is_float32(kind) or types.is_float16(kind):
        return partial(_shortest_float, np.float32 if types.is_float32(kind) else np.float16)
    return None


def _convert_fields(converters: dict[str, _Convert], fields: dict[str, Any]) -> dict[str, Any]:
    return fields | {
        name: convert(fields[name]) for name, convert in converters.items() if fields.get(name) is not None
    }


def _convert_items(convert: _Convert, items: list[Any]) -> list[Any]:
    if len(items) > _MAX_CONVERTED_FLOATS and isinstance(items[0], float):
        return items
    return [None if item is None else convert(item) for item in items]


def _class_name(names: list[Any], index: int) -> ClassName:
    return ClassName.of(str(names[index]) if 0 <= index < len(names) else "", str(index))


def _shortest_float(dtype: type[np.floating[Any]], value: float) -> float:
    return float(str(dtype(value)))
