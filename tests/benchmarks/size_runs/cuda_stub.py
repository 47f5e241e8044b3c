"""Prints the memory of two compiled steps: `python -m tests.benchmarks.size_runs.cuda_stub MODEL FOLDER`.

The GPU is the stub in tests/cuda, so the figures lack the driver's memory.
"""

import json
import sys
from dataclasses import replace
from pathlib import Path

from tests.cuda import stub

CARDS = {
    "32b": stub.RTX_5060,
    "70b": stub.RTX_3060,
    "experts": stub.RTX_5060,
    "full_8b": stub.RTX_4090,
    "full_3b": stub.RTX_3060,
}
_OFFLOADING = {"full_8b": ("rtx4090", 56), "full_3b": ("rtx3060", 26)}
"""The `--kind` of `llm-node estimate`, and the peer's `--memory`."""
_BUILT_LAYERS = 2, 4


def with_adapters(model: str, folder: Path) -> dict[str, object]:
    """For the mixture of experts, `ram_gib` includes a page cache that holds the whole base."""
    from tests.cuda.steps import Case, manifest_of, take_steps

    case = Case(model, "bf16", lora_bits=4, is_packed=model != "70b")
    report = take_steps(case, folder, compiles=True)
    assert not report.problems, report.problems
    base_bytes = manifest_of(case, folder).initial_state.stored_bytes
    return {
        "streamed_layers": report.num_streamed_layers,
        "base_gb": round(base_bytes / 1e9, 1),
        "vram_gib": round(report.peak_bytes / 2**30, 2),
        "ram_gib": round((report.host_bytes + base_bytes * (model == "experts")) / 2**30, 2),
    }


def with_offloading(model: str, folder: Path) -> dict[str, object]:
    """The RAM is extrapolated from a few layers. That for the exchanges, and all times, are calculated."""
    from llm_node.estimate.forecast import optimization_cost
    from llm_node.estimate.peer_kinds import PEER_KINDS
    from model.training.memory_estimate import exchange_bytes
    from model.training.memory_policy import cheapest_optimizations
    from tests.cuda.steps import Case, estimate_of, manifest_of, take_steps

    kind, memory_gib = _OFFLOADING[model]
    case = Case(model, "bf16", is_packed=True, free_host_bytes=memory_gib << 30)
    manifest = manifest_of(case, folder)
    estimate = estimate_of(case, manifest)
    cost = optimization_cost(estimate, cheapest_optimizations(estimate), flops=PEER_KINDS[kind].flops)
    assert cost.optimizations.offloading
    few, more = (take_steps(replace(case, num_built_layers=number), folder, compiles=True) for number in _BUILT_LAYERS)
    assert not more.problems, more.problems
    per_layer = (more.host_bytes - few.host_bytes) / (_BUILT_LAYERS[1] - _BUILT_LAYERS[0])
    ram_bytes = more.host_bytes + per_layer * (manifest.model.num_layers - _BUILT_LAYERS[1])
    return {
        "measured_layers": _BUILT_LAYERS,
        "choice": more.choice.rpartition(",")[0],
        "vram_gib": round(more.peak_bytes / 2**30, 2),
        "ram_gib": round((ram_bytes + exchange_bytes(manifest) * manifest.num_trained) / 2**30, 1),
        "computing_s": round(cost.computing_s, 1),
        "copying_s": round(cost.reading_s, 1),
        "step_copies_s": round(cost.step_copies_s, 1),
        "slowdown": round(cost.slowdown, 2),
    }


def main(model: str, folder: Path) -> None:
    stub.build(folder)
    stub.plug_in(CARDS[model], folder)
    from tests.cuda.steps import LARGE  # the stub must be loaded before torch

    figures = (with_offloading if model in _OFFLOADING else with_adapters)(model, folder)
    print(json.dumps({"gpu_gib": CARDS[model].total_gib, "layers": LARGE[model]["num_hidden_layers"], **figures}))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
