"""Fills the Jinja templates in docs/templates with the results in docs/results.

A template sees each benchmark by its name, as in `{{ clock.scratch_two.speedup | fixed(2) }}`. It also has
`source("attack")`, a link to the stored rows, and `first_date` and `last_date`, between which all rows were measured.
The README sees only the rows that a release repeats.
`law_points` and `averages_per_speedup` describe the scaling law. `reference` is the module reference.py.
"""

import difflib
import fnmatch
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TypedDict

import jinja2

from averaging.scaling_law import AVERAGES_PER_SPEEDUP
from tests.benchmarks.release import README_ROWS
from tests.benchmarks.results import PUBLISHED, Rows, write_rows
from tests.figures import reference
from tests.figures.law import law_points
from tests.figures.plots import PLOTS, draw, is_drawn_from

PAGES = (
    "README.md",
    "docs/guides/models.md",
    *(f"docs/reference/{name}.md" for name in ("benchmarks", "commands", "settings", "variables", "api", "home")),
)
CURVES = PUBLISHED / "curves.json"
LOSS_TOLERANCE = 0.01
"""In nats per token. A smaller change of a curve is not stored, and does not fail the check."""
LR_SUM_TOLERANCE = 0.003
"""As a fraction of the sum. The losses alone would miss most changes to the limits of the step rule."""


class LossCurve(TypedDict):
    """The training loss in each part of a run, then the final held-out loss; and the sum of all steps' learning rates."""

    losses: list[float]
    lr_sum: float


def stored_curves(root: Path) -> dict[str, LossCurve]:
    curves: dict[str, LossCurve] = json.loads((root / CURVES).read_text())
    return curves


def publish(root: Path, *, curves: Mapping[str, LossCurve]) -> None:
    """Update the checkout in `root`. `curves` are some or all of those that its code gives."""
    stored = stored_curves(root)
    changed = {name: curve for name, curve in curves.items() if not _is_stored(name, curve, stored)}
    write_rows(root / CURVES, stored | changed)
    for page in PAGES:
        (root / page).write_text(_render(root, page), encoding="utf-8")
    for name, rows in _plots_to_draw(root).items():
        draw(root, name, rows)


def differences(root: Path, *, curves: Mapping[str, LossCurve]) -> list[str]:
    """A message for each curve, page and plot that must be published again."""
    stored = stored_curves(root)
    problems = [
        f"Learning has changed: the curve `{name}` is {curve} instead of {stored.get(name)}. "
        "If that is intended, run `make figures`. Later benchmarks must then repeat their baselines too."
        for name, curve in curves.items()
        if not _is_stored(name, curve, stored)
    ]
    for page in PAGES:
        written = (root / page).read_text(encoding="utf-8").splitlines()
        if diff := list(difflib.unified_diff(written, _render(root, page).splitlines(), n=0, lineterm="")):
            advice = f"{page} differs from its sources, such as {_template(page)}; `make figures` would change:"
            problems.append("\n".join([advice, *diff[2:]]))
    return problems + [f"The plot of `{name}` shows other results; run `make figures`" for name in _plots_to_draw(root)]


def _is_stored(name: str, curve: LossCurve, all_stored: Mapping[str, LossCurve]) -> bool:
    """Whether the curve equals the stored one within the tolerances. One with NaN never does."""
    stored = all_stored.get(name)
    if stored is None or len(curve["losses"]) != len(stored["losses"]):
        return False
    pairs = zip(curve["losses"], stored["losses"], strict=True)
    has_same_losses = all(math.isclose(new, old, abs_tol=LOSS_TOLERANCE) for new, old in pairs)
    return has_same_losses and math.isclose(curve["lr_sum"], stored["lr_sum"], rel_tol=LR_SUM_TOLERANCE)


def _results(root: Path) -> dict[str, Rows]:
    paths = sorted((root / PUBLISHED).glob("*.json"))
    return {path.stem: json.loads(path.read_text()) for path in paths if path != root / CURVES}


def _plots_to_draw(root: Path) -> dict[str, Rows]:
    results = _results(root)
    plots = {name: results[benchmark] for name, (benchmark, _) in PLOTS.items() if benchmark in results}
    return {name: rows for name, rows in plots.items() if not is_drawn_from(root, name, rows)}


def _template(page: str) -> str:
    return f"docs/templates/{Path(page).name}.jinja"


def _render(root: Path, page: str) -> str:
    results = _results(root)
    if page == "README.md":
        results = {name: _matching(results[name], rows) for name, rows in README_ROWS.items() if name in results}
    dates = [row["source"]["date"] for rows in results.values() for row in rows.values()]
    environment = jinja2.Environment(undefined=jinja2.StrictUndefined, trim_blocks=True, keep_trailing_newline=True)
    environment.filters["fixed"] = lambda number, digits=0: f"{+number:,.{digits}f}"
    environment.filters["percent"] = lambda fraction, digits=0: f"{100 * fraction:.{digits}f} %"
    text = environment.from_string((root / _template(page)).read_text(encoding="utf-8")).render(
        results,
        reference=reference,
        law_points=law_points,
        averages_per_speedup=AVERAGES_PER_SPEEDUP,
        source=lambda benchmark: f"[`{benchmark}`](../results/{benchmark}.json)",
        first_date=min(dates),
        last_date=max(dates),
    )
    return f"{text}\n<!-- `make figures` generates this file from {_template(page)}. -->\n"


def _matching(rows: Rows, patterns: Sequence[str]) -> Rows:
    """The rows whose names match a pattern; all rows without patterns."""
    found: Rows = {}
    for pattern in patterns or ["*"]:
        if not (names := fnmatch.filter(rows, pattern)):
            raise jinja2.UndefinedError(f"no stored row matches {pattern}")
        found |= {name: rows[name] for name in names}
    return found
