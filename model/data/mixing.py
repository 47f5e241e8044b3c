"""Decides how many tokens each source gives to training, so that weights hold in tokens."""

from collections.abc import Sequence

MAX_EPOCHS = 4
"""A small source with a high weight is repeated at most this often. Up to four epochs are almost as good as new text
(Muennighoff et al., arXiv 2305.16264)."""


def training_sizes(available: Sequence[int], weights: Sequence[float], *, sampled: Sequence[int] = ()) -> list[int]:
    """The number of training tokens of each source, in the ratio of the weights.

    Small sources are repeated until all text is used. If that needs more than MAX_EPOCHS, a part of the large sources is
    left out instead.

    Args:
        sampled: the indexes of sources of which only a sample is available. They are never repeated.
    """
    totals = [size / weight for size, weight in zip(available, weights, strict=True)]
    total = min(max(totals), MAX_EPOCHS * min(totals), *(totals[index] for index in sampled))
    return [round(total * weight) for weight in weights]
