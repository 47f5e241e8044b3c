"""Extreme but valid values, made from the pydantic schemas. So a new field is tested without a change here.

`changed_settings` is a strategy for manifests, which hypothesis can shrink. `extremes` gives a source of any number of
records and messages. Those depend on the state of a live swarm, so hypothesis chooses only their seed.

The suite runs a few fixed examples. `HOSTILE_EXAMPLES=200 pytest tests/hostile -m ''` tries that many new ones per test.
"""

import math
import os
import re
import types
import typing
from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from random import Random
from typing import Any

from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from pydantic import BaseModel, ValidationError
from pydantic.fields import FieldInfo

from protocol.run.manifest import Manifest

TEXTS = [
    *("", " ", "a", "z" * 8, "0.0", "\0", "\u202e\n", "\U0001f600" * 60, "{0}%s", "[/bold]", "\x1b]0;title\x07"),
    *("../x", "/ip4/127.0.0.1/tcp/99999", "/p2p-circuit/", "http://localhost:0", "0" * 64, "12D3KooW" + "z" * 44),
]
_MAX_ITEMS = 4
_MAX_ATTEMPTS = 100


def examples(num_in_suite: int) -> settings:
    """The settings of a generated test."""
    requested = int(os.environ.get("HOSTILE_EXAMPLES", "0"))
    return settings(
        max_examples=requested or num_in_suite,
        derandomize=not requested,
        database=None,
        suppress_health_check=list(HealthCheck),
    )


@dataclass
class Extremes:
    """Draws values at the limits of their fields. `numbers` and `texts` are also drawn wherever they are valid.

    Set them to what the receiver knows, such as the round, the time, peer ids and blob ids. Otherwise it ignores most input.
    """

    random: Random
    numbers: Sequence[float] = ()
    texts: Sequence[str] = ()

    def instance[M: BaseModel](self, model: type[M], /, **given: Any) -> M:
        """A valid instance with the given fields."""
        for _ in range(_MAX_ATTEMPTS):
            with suppress(ValidationError):  # a rule about several fields
                return model(**self.fields(model, skip=given), **given)
        return model(**self.fields(model, skip=given), **given)

    def fields(self, model: type[BaseModel], *, skip: Container[str] = ()) -> dict[str, Any]:
        """All required fields, and most of the others."""
        return {
            name: self.value(field.annotation, field.metadata)
            for name, field in model.model_fields.items()
            if name not in skip and (field.is_required() or self.random.random() < 0.7)
        }

    def value(self, kind: Any, limits: Sequence[object] = ()) -> Any:
        """A value of this type. `limits` is the metadata of its field."""
        origin = typing.get_origin(kind)
        arguments = typing.get_args(kind)
        if origin is typing.Annotated:
            notes = (note.metadata if isinstance(note, FieldInfo) else [note] for note in arguments[1:])
            return self.value(arguments[0], [*limits, *(limit for note in notes for limit in note)])
        if origin in (typing.Union, types.UnionType):
            return self.value(self.random.choice([arguments[0], *arguments]), limits)
        if origin is list:
            return [self.value(arguments[0]) for _ in range(self._num_items(limits))]
        if origin is dict:
            return {self.value(arguments[0]): self.value(arguments[1]) for _ in range(self._num_items(limits))}
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            return self.instance(kind)
        return self.random.choice(arguments if origin is typing.Literal else self._scalars(kind, limits))

    def _num_items(self, limits: Sequence[object]) -> int:
        fewest = _limit(limits, "min_length", 0)
        return self.random.randint(fewest, max(fewest, min(_limit(limits, "max_length", _MAX_ITEMS), _MAX_ITEMS)))

    def _scalars(self, kind: type, limits: Sequence[object]) -> Sequence[object]:
        if kind in (int, float):
            return self._numbers(kind, limits)
        shortest = _limit(limits, "min_length", 0)
        longest = _limit(limits, "max_length", 256)
        if kind is bytes:
            return [bytes(shortest), b"\xff" * longest, self.random.randbytes(longest)]
        if kind is str:
            texts = (text[:longest] for text in [*TEXTS, *self.texts, *(text[-8:] for text in self.texts)])
            return [text for text in texts if len(text) >= shortest and re.search(_limit(limits, "pattern", ""), text)]
        assert kind in (bool, types.NoneType), kind
        return [False, True] if kind is bool else [None]

    def _numbers(self, kind: type, limits: Sequence[object]) -> list[float]:
        lowest = _limit(limits, "ge", 0)
        if (above := _limit(limits, "gt", None)) is not None:
            lowest = above + 1 if kind is int else math.nextafter(above, math.inf)
        below = _limit(limits, "lt", 2**63)
        highest = _limit(limits, "le", below - 1 if kind is int else math.nextafter(below, 0))
        between = [0, 1, 2, 2 ** self.random.randint(0, int(highest).bit_length()), *self.numbers]
        tiny = [5e-324, 1e-9] if kind is float else []
        candidates = [lowest, highest, highest, highest - 1, *between, *tiny]
        return [kind(number) for number in candidates if lowest <= number <= highest]


def _limit(limits: Iterable[object], name: str, default: Any) -> Any:
    return next((found for limit in limits if (found := getattr(limit, name, None)) is not None), default)


def extremes() -> st.SearchStrategy[Extremes]:
    """A source of values with a seed."""
    return st.builds(Extremes, st.randoms(use_true_random=True))


@st.composite
def changed_settings(draw: st.DrawFn, manifest: Manifest, sections: Sequence[str]) -> dict[str, Any]:
    """Extreme values for a few fields of these sections, named as for `tests.node.runs.changed`.

    Each value is valid alone. Together they may break a rule about several fields.
    """
    fields = {
        f"{section}__{name}": field
        for section in sections
        for name, field in type(getattr(manifest, section)).model_fields.items()
    }
    source = Extremes(draw(st.randoms(use_true_random=False)), texts=manifest.blobs)
    names = draw(st.lists(st.sampled_from(sorted(fields)), min_size=1, max_size=4, unique=True))
    return {name: source.value(fields[name].annotation, fields[name].metadata) for name in names}
