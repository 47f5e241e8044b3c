"""The command line that all benchmarks share, and the calculation of a speed-up.

Every benchmark is `python -m tests.benchmarks.<name> [--json]`. With `--json`, its last line is one JSON object.
results.py stores its rows.
"""

import argparse
import json
import math
import os
from collections.abc import Mapping, Sequence
from typing import Any


def arguments_for(description: str | None) -> argparse.ArgumentParser:
    """A parser with `--json` and `--resume`. It shows the first paragraph of `description`, the benchmark's docstring."""
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # as in llm-node; processes that a benchmark starts inherit it
    parser = argparse.ArgumentParser(description=(description or "").split("\n\n")[0])
    parser.add_argument("--json", action="store_true", help="end with one line of JSON")
    parser.add_argument(
        "--resume",
        action="store_true",
        help="skip the rows of the last commit that changed the code, even with other uncommitted changes",
    )
    return parser


def finish(result: Mapping[str, Any], arguments: argparse.Namespace) -> None:
    """Print the result as JSON if `--json` was given."""
    if arguments.json:
        print(json.dumps(result))


def cost_of_loss(loss: float, curve: Sequence[tuple[float, float]]) -> float:
    """The cost at which a curve reaches `loss`. It is linear in the logarithm of the cost, also beyond the curve's ends.

    Args:
        curve: at least two pairs of cost and loss, ordered by cost. The cost may be tokens or time.
    """
    first = min(sum(reached > loss for _, reached in curve[1:]), len(curve) - 2)
    (cost, before), (next_cost, after) = curve[first : first + 2]
    return cost * math.pow(next_cost / cost, (before - loss) / (before - after))
