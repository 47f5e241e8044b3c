"""A peer's steps compile for five generations of NVIDIA's GPUs, and need the memory that it has estimated.

Nothing is compiled again for other batches, and the steps can be captured as graphs. Compiling takes up to a minute.
So each card gets every precision and every feature once, but not all combinations.
"""

import math
import sys
from concurrent.futures import Executor
from pathlib import Path

import pytest

from tests.cuda.steps import FREE_HOST_BYTES, LARGE, Case, take_steps
from tests.cuda.stub import H100, RTX_3060, RTX_4090, RTX_5060, T4, compiled_architectures

CASES = {
    T4: [
        Case("1b", "fp16", lora_bits=16),
        Case("8b", "fp16", lora_bits=4),
        Case("granite", "fp16", int8=True, lora_bits=16, is_packed=True),
        Case("300m", "fp32", is_packed=True),
    ],
    RTX_4090: [
        Case("1b", "bf16", is_uneven=True),
        Case("1b", "bf16", int8=True, is_packed=True),
        Case("1b", "bf16", int8=True, lora_bits=16),
        Case("1b", "fp32", lora_bits=16),
        Case("phi3", "fp16", lora_bits=4, is_packed=True),
    ],
    RTX_5060: [
        Case("1b", "bf16", lora_bits=4, is_packed=True),
        Case("300m", "bf16", int8=True, lora_bits=16),
        Case("granite", "fp16", is_packed=True),
        Case("300m", "fp32", lora_bits=16),
        Case("32b", "bf16", lora_bits=4, is_packed=True),
        Case("experts", "bf16", lora_bits=4, is_packed=True),
    ],
    RTX_3060: [
        Case("70b", "bf16", lora_bits=4),
        Case("full_3b", "bf16", is_packed=True, free_host_bytes=28 << 30, num_built_layers=4),
        Case("qwen3_5_text", "bf16", lora_bits=16),
    ],
    H100: [Case("1b", "bf16", is_packed=True)],
}
MIN_RATIO = 0.97
"""The lowest ratio of the estimate to the peak. The peer adds a margin of a tenth, most of which fragmentation needs."""
MAX_RATIO = 1.4
"""Only without compiling. Compiled layers keep less, but the estimate must also hold if compiling fails."""


@pytest.mark.parametrize("compiles", [False, True], ids=["eager", "compiled"])
@pytest.mark.parametrize(
    ("machine", "architecture", "case"),
    [pytest.param(card, card.architecture, case, id=f"{card}-{case}") for card in CASES for case in CASES[card]],
    indirect=["machine"],
    scope="module",  # one process for each card
)
def test_steps_compile_and_fit_the_estimate(
    machine: Executor, architecture: int, case: Case, compiles: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    report = machine.submit(take_steps, case, tmp_path, compiles=compiles).result()
    with capsys.disabled():
        sys.stdout.write(
            f"\nsm_{architecture} {case}, {'compiled' if compiles else 'eager'}: peak {report.peak_bytes / 2**30:.2f} GiB, "
            f"reserved {report.reserved_bytes / 2**30:.2f}, estimate {report.estimate_bytes / 2**30:.2f}, "
            f"RAM {report.host_bytes / 2**30:.1f}; {report.choice} "
        )
    assert not report.problems
    is_compiled = compiles and case.model in ("phi3", "granite", "experts")
    assert report.num_compilations == is_compiled
    assert not report.num_late_kernels
    assert report.is_replayed == (compiles and not report.num_streamed_layers)
    if compiles:
        assert machine.submit(compiled_architectures).result() == {architecture}
    assert case.model not in LARGE or report.host_bytes < FREE_HOST_BYTES
    assert report.pinned_bytes == pytest.approx(report.offloaded_bytes, abs=1 << 20)
    assert report.num_out_of_memory == 0
    assert MIN_RATIO < report.estimate_bytes / report.peak_bytes < (math.inf if compiles else MAX_RATIO)
