"""Fits the scaling law (averaging/scaling_law.py) to stored rows of `methods`, and checks it on the rows left out.

python -m tests.figures.law
"""

import json
import math
from typing import NamedTuple

from averaging.scaling_law import AVERAGES_PER_SPEEDUP, average_fraction, speedup
from tests import ROOT
from tests.benchmarks.methods_runs.rows import GRID, ROWS
from tests.benchmarks.results import PUBLISHED, Rows

FITTED = ("ours_2", "ours", "lora8", "fixed2", "equal8", "fixed32", *GRID)
LEFT_OUT = ("ours_4", "fixed4", "fixed16", "equal32", "tail", "spread", "trio", "halves", "dust")


class LawPoint(NamedTuple):
    """The speed-up of a row."""

    name: str
    is_fitted: bool
    num_averages: float
    measured: float
    predicted: float

    @property
    def error(self) -> float:
        return abs(self.predicted / self.measured - 1.0)


def law_points(rows: Rows, constant: float = AVERAGES_PER_SPEEDUP) -> list[LawPoint]:
    """The points of those rows that are stored."""
    points = []
    for name in FITTED + LEFT_OUT:
        row = rows.get(name, {})
        if row.get("speedup") and row.get("averages"):
            num_exchanges = sum(row["exchanges"].get(outcome, 0) for outcome in ("averaged", "clipped"))
            per_round = num_exchanges / row["peers"] / row["rounds"]
            num_averages = row["averages"] * average_fraction(per_round, num_peers=row["peers"])
            predicted = speedup(ROWS[name].speeds, num_averages=num_averages, averages_per_speedup=constant)
            points.append(LawPoint(name, name in FITTED, num_averages, row["speedup"], predicted))
    return points


def fit(rows: Rows) -> float:
    """The constant with the least squared error in the logarithm of the speed-up."""

    def squared_error(constant: float) -> float:
        points = law_points(rows, constant)
        return sum(math.log(point.predicted / point.measured) ** 2 for point in points if point.is_fitted)

    return min((tenths / 10 for tenths in range(1, 1000)), key=squared_error)


def main() -> None:
    rows = json.loads((ROOT / PUBLISHED / "methods.json").read_text())
    constant = fit(rows)
    points = {point.name: point for point in law_points(rows, constant)}
    print(f"AVERAGES_PER_SPEEDUP = {constant} fits best; averaging/scaling_law.py has {AVERAGES_PER_SPEEDUP}")
    for title, names in (("Fitted", FITTED), ("Left out", LEFT_OUT)):
        print(f"\n{title:24}{'measured':>10}{'law':>8}{'error':>8}")
        for name in names:
            point = points.get(name)
            figures = f"{point.measured:10.2f}{point.predicted:8.2f}{point.error:8.0%}" if point else "not stored"
            print(f"{name:24}{figures}")


if __name__ == "__main__":
    main()
