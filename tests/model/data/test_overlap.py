"""Held-out text stays out of data that is added later."""

import numpy as np

from model.data.encoding import Encoded
from model.data.overlap import HeldoutFilter


def test_a_heldout_document_is_dropped_even_if_it_is_shorter_than_a_passage() -> None:
    tokens = np.arange(100, dtype=np.int16)
    heldout = HeldoutFilter(tokens[:50])
    assert heldout.apply(Encoded(tokens[10:30], b"", 20)) is None
    assert heldout.apply(new := Encoded(tokens[60:65], b"", 5)) is new
