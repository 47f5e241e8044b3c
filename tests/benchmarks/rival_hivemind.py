"""Makes all of hivemind work with today's Python, torch and numpy, for the benchmarks in which it is the rival."""

import multiprocessing
import warnings

import torch


def patch_hivemind() -> None:
    """Call this before hivemind is imported. No patch changes its speed."""
    multiprocessing.set_start_method("fork", force=True)  # its processes cannot be pickled
    vars(torch.jit).setdefault("script", lambda function: function)  # only its example layers use this
    with warnings.catch_warnings(action="ignore"):
        from hivemind.compression import quantization

    vars(quantization)["int"] = lambda array: array.item()  # numpy refuses `int` for an array with one element
