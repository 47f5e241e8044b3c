"""Draws the plot of a benchmark into docs.

The pixels depend on matplotlib's version and the fonts. So a picture stores a hash of its results, and only that is checked.
"""

from __future__ import annotations

import hashlib
import json
from pathlib import Path
from typing import TYPE_CHECKING

from tests.benchmarks.results import Rows

if TYPE_CHECKING:
    from matplotlib.figure import Figure


def _clock(figure: Figure, rows: Rows) -> None:
    """The loss of each exported model over the minutes that it took, with a panel for each task."""
    tasks = ("scratch", "1m from scratch", "bits per byte"), ("adapters", "LoRA for SmolLM2-135M", "nats per answer")
    for axes, (task, title, unit) in zip(figure.subplots(ncols=2), tasks, strict=True):
        lone = rows[f"{task}_shorter"], rows[f"{task}_one"]
        pair = rows[f"{task}_two"]
        minutes = [run["seconds"] / 60 for run in lone]
        axes.plot(minutes, [run["loss"] for run in lone], "o-", color="grey", label="1 peer")
        axes.plot(pair["seconds"] / 60, pair["loss"], "s", markersize=8, label="2 peers")
        axes.margins(0.15)
        axes.set(title=title, xlabel="minutes to the exported model", ylabel=f"loss ({unit})", xlim=(0, None))


def _methods(figure: Figure, rows: Rows) -> None:
    """Loss curves of each method with eight peers, and of ours with fewer."""
    by_method, by_peers = figure.subplots(ncols=2, sharey=True)
    for name, title in {"ours": "ours", "noloco": "NoLoCo", "diloco": "DiLoCo", "synchronous": "synchronous"}.items():
        tokens, losses = zip(*rows[name]["curve"], strict=True)
        label = f"{title}: {rows[name]['mb_per_peer']:,.0f} MB per peer"
        by_method.plot([count / 1e6 for count in tokens], losses, ".-", label=label)
    by_method.set(title="Eight peers", xlabel="million tokens of all peers", ylabel="held-out loss (nats per token)")
    for name, color in {"ours": "C0", "ours_4": "C9", "ours_2": "C4", "ours_1": "grey"}.items():
        row = rows[name]
        tokens, losses = zip(*row["curve"], strict=True)
        minutes = [count / row["tokens"] * row["seconds"] / 60 for count in tokens]
        by_peers.plot(minutes, losses, ".-", color=color, label=f"{row['peers']} peer{'s' * (row['peers'] > 1)}")
    by_peers.set(title="Our method", xlabel="minutes of training (simulated)")


PLOTS = {"clock": _clock, "methods": _methods}


def draw(root: Path, benchmark: str, rows: Rows) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.0, 3.3), layout="constrained")
    PLOTS[benchmark](figure, rows)
    for axes in figure.axes:
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.3)
        axes.legend(fontsize="small")
    figure.savefig(_path(root, benchmark), dpi=130, metadata={"Comment": _hash(rows)})


def is_drawn_from(root: Path, benchmark: str, rows: Rows) -> bool:
    path = _path(root, benchmark)
    return path.exists() and _hash(rows).encode() in path.read_bytes()


def _path(root: Path, benchmark: str) -> Path:
    return root / "docs" / f"{benchmark}.png"


def _hash(rows: Rows) -> str:
    return hashlib.sha256(json.dumps(rows, sort_keys=True).encode()).hexdigest()
