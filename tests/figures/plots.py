"""Draws the plots of the benchmarks into docs.

The pixels depend on matplotlib's version and the fonts. So a picture stores a hash of its results, and only that is checked.
"""

import hashlib
import json
from pathlib import Path
from typing import TYPE_CHECKING

from averaging.scaling_law import efficiency, length_factor
from tests.benchmarks.results import Rows
from tests.figures.law import law_points

if TYPE_CHECKING:
    from matplotlib.figure import Figure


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


def _speedup(figure: Figure, rows: Rows) -> None:
    """The speed-up over the number of peers. The law's lines are for the task and the pace of `equal8`."""
    axes = figure.subplots()
    sizes = [2 ** (eighths / 8) for eighths in range(41)]
    axes.plot(sizes, sizes, ":", color="grey", label="linear")
    points = {point.name: point for point in law_points(rows)}
    if "equal8" in points:
        total = rows["equal8"]["peers"] * points["equal8"].num_averages
        given = [size * efficiency(size, num_averages=total / size) for size in sizes]
        grown = [size / length_factor(size, num_averages=total / size) for size in sizes]
        axes.plot(sizes, given, color="C0", label="law, given length")
        axes.plot(sizes, grown, color="C1", label="law, default length")
    for label, style, fill, names in (
        ("given length, fitted", "oC0", "full", ("fixed2", "equal8", "fixed32")),
        ("given length, left out", "oC0", "none", ("fixed4", "fixed16")),
        ("default length, left out", "sC1", "none", ("equal32",)),
    ):
        if stored := [rows[name] for name in names if name in points]:
            peers = [row["peers"] for row in stored]
            axes.plot(peers, [row["speedup"] for row in stored], style, fillstyle=fill, label=label)
    axes.set(xscale="log", yscale="log", xlabel="peers", ylabel="speed-up over one peer")
    for axis in (axes.xaxis, axes.yaxis):
        axis.set_ticks(sizes[::8], [f"{size:g}" for size in sizes[::8]])
    axes.minorticks_off()


PLOTS = {"methods": ("methods", _methods), "speedup": ("methods", _speedup)}
"""For each picture, its benchmark and the function that draws it."""


def draw(root: Path, name: str, rows: Rows) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.0, 3.3), layout="constrained")
    _, plot = PLOTS[name]
    plot(figure, rows)
    for axes in figure.axes:
        axes.spines[["top", "right"]].set_visible(False)
        axes.grid(alpha=0.3)
        axes.legend(fontsize="small")
    figure.savefig(_path(root, name), dpi=130, metadata={"Comment": _hash(name, rows)})


def is_drawn_from(root: Path, name: str, rows: Rows) -> bool:
    path = _path(root, name)
    return path.exists() and _hash(name, rows).encode() in path.read_bytes()


def _path(root: Path, name: str) -> Path:
    return root / "docs" / "images" / f"{name}.png"


def _hash(name: str, rows: Rows) -> str:
    shown = law_points(rows) if name == "speedup" else rows
    return hashlib.sha256(json.dumps(shown, sort_keys=True).encode()).hexdigest()
