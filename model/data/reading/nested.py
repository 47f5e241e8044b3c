"""Finds the examples inside records, as in `{"instruction": …, "instances": [{"input": …, "output": …}]}`."""

from collections.abc import Iterator
from typing import Any

from model.data.reading.conversations import conversation_columns
from model.data.reading.messages import is_message_list


def examples_in(record: Any, named: set[str]) -> list[dict[str, Any]]:
    """The record if it is an example, or else each example in it together with the record's other fields.

    Args:
        named: the columns that an example must have, in lower case. Without any, an example is a conversation.
    """
    return [*_examples(record, {}, named)] if isinstance(record, dict) else []


def _examples(fields: dict[str, Any], outer: dict[str, Any], named: set[str]) -> Iterator[dict[str, Any]]:
    record = outer | fields
    if _is_example(record, named):
        yield record
        return
    groups = {key for key in fields if any(_is_example(item, named) for item in inner_objects({key: fields[key]}))}
    shared = {key: value for key, value in record.items() if key not in groups}
    for column in ["train"] if "train" in groups else fields:  # other splits must not be trained
        for item in _objects_in(fields[column]):
            yield from _examples(item, {key: value for key, value in shared.items() if key != column}, named)


def _is_example(record: dict[str, Any], named: set[str]) -> bool:
    return named <= set(map(str.lower, record)) if named else bool(conversation_columns(record))


def inner_objects(fields: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """The objects in these fields, at any depth."""
    for item in (item for value in fields.values() for item in _objects_in(value)):
        yield item
        yield from inner_objects(item)


def _objects_in(value: Any) -> list[dict[str, Any]]:
    """The value if it is an object, or the objects in a list. Messages do not count."""
    items = value if isinstance(value, list) and not is_message_list(value) else [value]
    return [item for item in items if isinstance(item, dict)]
