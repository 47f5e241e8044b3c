"""Asks `llm-node estimate` for the preset and the length of the long run."""

import json
import re
import subprocess
from pathlib import Path
from typing import Any

from tests.benchmarks.long_run_parts.folder import Folder
from tests.benchmarks.long_run_parts.story import PEERS
from tests.net.process import ROOT

TRUSTED_SHARE = (len(PEERS) - 1) / len(PEERS)
"""The tokens of the public peer do not count towards the length."""
TRAINING_SHARE = 0.6
"""`estimate` times the layers. The optimizer, loss checks, exchanges and the bootstrap node need these cores too."""


def make_plan(folder: Folder, *, minutes: float, preset: str | None) -> dict[str, Any]:
    """The preset and the tokens with which the run takes about this long. All peers together count as one machine."""
    days = max(minutes / 1440, 0.01)  # the least that `estimate` takes

    def estimate(*options: str) -> Any:
        return json.loads(folder.llm_node("estimate", "--kind=this", "--peers=1", f"--days={days}", "--json", *options))

    preset = preset or estimate()["swarm"]["best_preset"]
    found = estimate(f"--model={preset}")
    tokens_per_s = found["swarm"]["tokens"] / (86_400 * found["budget"]["days"])
    tokens = round(TRUSTED_SHARE * TRAINING_SHARE * tokens_per_s * 60 * minutes)
    folder.note(f"Preset {preset}, estimated at {tokens_per_s:,.0f} tokens/s; the run gets {tokens:,} tokens")
    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    commit = subprocess.run(["git", "describe", "--always", "--dirty"], cwd=ROOT, capture_output=True, text=True)
    return {
        "preset": preset,
        "num_parameters": found["run"]["num_parameters"],
        "tokens": tokens,
        "minutes": minutes,
        "estimated_tokens_per_s": round(tokens_per_s),
        "cpu": cpu[1] if cpu else "",
        "num_cores": found["budget"]["kind"]["num_threads"],
        "commit": commit.stdout.strip(),
    }
