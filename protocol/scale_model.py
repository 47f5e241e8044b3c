"""Lets a simulation run hundreds of nodes with weights and data that are many times smaller.

A constant that counts weights, or bytes of bulk data, is divided by `scale()`. So a tiny model has as
many leaves and chunks as a large one, and the same deadlines. Messages keep their size. The scale
holds for the whole process, because it changes the ids of blobs. On real nodes it is always 1.
"""

import functools

_requested = 1


@functools.cache
def scale() -> int:
    """How many real bytes or weights each one in this process stands for."""
    return _requested


def use_scale(factor: int) -> None:
    """Set the scale. Call this before any module that uses it is imported."""
    global _requested
    _requested = factor
    assert scale() == factor, "some constants already have another scale"
