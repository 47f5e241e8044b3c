"""The least memory and the most disk space that `join` needs for adapters of rank 16, by the formulas of `estimate`."""

import json
from pathlib import Path
from typing import Any

from bootstrap.creation.new_run import planned_run
from llm_node.estimate.forecast import Budget, peer_needs
from llm_node.estimate.peer_kinds import PEER_KINDS
from protocol.run.kinds import manifest_from_fields
from tests.benchmarks.results import Figures
from tests.cuda.steps import LARGE, SHARED_BY_LARGE

SHAPES: dict[str, dict[str, Any]] = {
    "1.7b": {
        "model_type": "llama", "vocab_size": 49152, "hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 24,
        "num_attention_heads": 32, "num_key_value_heads": 32, "head_dim": 64, "tie_word_embeddings": True,
    },
    "8b": LARGE["70b"] | {"hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32, "num_attention_heads": 32},
    **LARGE,
}  # fmt: skip
"""SmolLM2-1.7B, Llama 3 8B, Qwen 3 32B and Llama 3 70B."""
SETTINGS = {"inner.lora_rank": 16, "inner.sequence_tokens": 1024}


def needs(model: str, *, bits: int, folder: Path) -> Figures:
    """A peer needs either `cpu_ram_gib`, or both `vram_gib` and `gpu_ram_gib`."""
    (folder / "config.json").write_text(json.dumps(SHARED_BY_LARGE | SHAPES[model]))
    fields = planned_run(str(folder), base_bits=bits, overrides=SETTINGS).model_dump(exclude_none=True)
    fields["initial_state"]["pretrained"]["name"] = "owner/model"  # a download from the Hub needs more disk space
    manifest = manifest_from_fields(fields)
    cpu, gpu = (peer_needs(manifest, Budget(kind=PEER_KINDS[kind])) for kind in ("cpu", "rtx3060"))
    return {
        "cpu_ram_gib": round(cpu.saving_memory_bytes / 2**30, 2),
        "vram_gib": round(gpu.saving_memory_bytes / 2**30, 2),
        "gpu_ram_gib": round(gpu.min_host_bytes / 2**30, 2),
        "weights_gb": round(manifest.initial_state.stored_bytes / 1e9, 2),
        "disk_gb": round(cpu.disk_bytes / 1e9, 2),
    }
