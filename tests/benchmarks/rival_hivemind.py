"""Makes all of hivemind work with today's torch and numpy, for the benchmarks in which it is the rival."""

import warnings

import torch


def patch_hivemind() -> None:
    """Call this before hivemind is imported. Neither patch changes its speed."""
    vars(torch.jit).setdefault("script", lambda function: function)  # only its example layers use this
    with warnings.catch_warnings(action="ignore"):
        from hivemind.compression import quantization

    vars(quantization)["int"] = lambda array: array.item()  # numpy refuses `int` for an array with one element
