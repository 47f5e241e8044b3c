"""Prints the memory of two compiled steps on a 4-bit base: `python -m tests.benchmarks.size_runs.cuda_stub MODEL FOLDER`.

The GPU is the stub in tests/cuda, so the figures lack the driver's memory.
"""

import json
import sys
from pathlib import Path

from tests.cuda import stub

CARDS = {"32b": stub.RTX_5060, "70b": stub.RTX_3060}


def main(model: str, folder: Path) -> None:
    stub.build(folder)
    stub.plug_in(CARDS[model], folder)
    from tests.cuda.steps import LARGE, Case, take_steps  # the stub must be loaded before torch

    report = take_steps(Case(model, "bf16", lora_bits=4, is_packed=model == "32b"), folder, compiles=True)
    assert not report.problems, report.problems
    figures = {
        "gpu_gib": CARDS[model].total_gib,
        "layers": LARGE[model]["num_hidden_layers"],
        "streamed_layers": report.num_streamed_layers,
        "vram_gib": round(report.peak_bytes / 2**30, 2),
        "ram_gib": round(report.host_bytes / 2**30, 2),
    }
    print(json.dumps(figures))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
