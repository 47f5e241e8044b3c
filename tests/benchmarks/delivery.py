"""Does the user get the model that the swarm has trained? Runs the real commands with all valid pairs of features.

    python -m tests.benchmarks.delivery [--json] [--cases pairs full qlora private int8 fp32 sites shifts wrapped,4bit,two]
    python -m tests.benchmarks.delivery --cases families | family:qwen3_5 family:gpt_oss+reasoning family:real_granite

`pairs` stands for the generated cases (delivery_runs/cases.py), which use a small trained base. Only transformers, peft,
llama.cpp judges the exports, so llama-server must be on PATH. So does Ollama, if a current version is there.
The files of a failing case stay in build/delivery.

The last line is one JSON object with the numbers of `cases` and `failures`, the named rows, and the other cases under
`generated`. `int8_cost` is the `exported_loss` of the row `int8` minus that of `fp32`. Each case has

    trained_loss     as the peer has measured it
    printed_loss     as the command has printed it for the merged export
    exported_loss    of that export in transformers, on the same conversations
    after            the accuracy of that export
    exports          these three for each format
    problems         empty if the case has passed (delivery_runs/checks.py)

The row `shifts` has `lost_steps` instead of the losses (delivery_runs/shifts.py). `sites`, `sites_fast_large` and
`sites_slow_large` have `worst_accuracy` and `pooled_worst_accuracy` (delivery_runs/sites.py).

The row `families` (delivery_runs/families.py) has `failures`, the names of the failing families, and for each family

    printed          the exact match that `train` has printed
    accuracy         that of each judge; null if that program does not know the family
"""

import os
import shutil
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context

from model.hardware.devices import cpu_description
from tests import ROOT
from tests.benchmarks.delivery_runs.cases import REAL_MODEL, ROWS, DeliveryCase, pairwise_cases
from tests.benchmarks.delivery_runs.checks import MAX_LOSS_GAP, check_case
from tests.benchmarks.delivery_runs.families import FAMILY_CASES, REAL_MODELS, check_family
from tests.benchmarks.delivery_runs.shifts import check_shifts
from tests.benchmarks.delivery_runs.sites import SITES_ROWS, check_sites
from tests.benchmarks.delivery_runs.small_base import NUM_LAYERS, small_base
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Figures, Results
from tests.model.formats.real_models import download

FOLDER = ROOT / "build" / "delivery"
SCENARIOS = *SITES_ROWS, "shifts"
"""The rows that have commands and checks of their own."""
FAMILY_PREFIX = "family:"
"""Each family is stored as a row of its own."""


def prepare_model(kind: str, num_layers: int) -> str:
    """The value of `--model`. `num_layers` is only for the small base."""
    if kind == "real":
        download(REAL_MODEL)
        return REAL_MODEL
    return str(small_base(kind, FOLDER / "bases", num_layers=num_layers))


def measure(name: str, check: Callable[..., Figures]) -> Figures:
    folder = FOLDER / name.replace(",", "_").replace(":", "_")
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    result = check(folder=folder)
    if result["problems"]:
        print(f"{name} FAILED, see {folder}", *result["problems"], sep="\n  ", flush=True)
    else:
        shutil.rmtree(folder)
    return result


def select_cases(names: list[str], *, seed: int) -> dict[str, DeliveryCase]:
    own = [
        name for name in names if name not in ("pairs", "families", *SCENARIOS) and not name.startswith(FAMILY_PREFIX)
    ]
    cases = {name: ROWS.get(name) or DeliveryCase.parse(name) for name in own}
    return cases | {str(case): case for case in pairwise_cases(seed) if "pairs" in names}


def select_families(names: list[str]) -> list[str]:
    named = [name.removeprefix(FAMILY_PREFIX) for name in names if name.startswith(FAMILY_PREFIX)]
    if unknown := {*named} - {*FAMILY_CASES, *REAL_MODELS}:
        raise ValueError(f"there is no family {min(unknown)}; choose from {' '.join([*FAMILY_CASES, *REAL_MODELS])}")
    return [*(FAMILY_CASES if "families" in names else ()), *named]


def summarize(results: dict[str, Figures]) -> Figures:
    """It also counts as a failure if int8 gives a clearly worse model."""
    summary: Figures = {"cases": len(results), "failures": sum(bool(result["problems"]) for result in results.values())}
    if all("exported_loss" in results.get(row, {}) for row in ("int8", "fp32")):
        summary["int8_cost"] = round(results["int8"]["exported_loss"] - results["fp32"]["exported_loss"], 4)
        summary["failures"] += summary["int8_cost"] > MAX_LOSS_GAP
    return summary


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    parser.add_argument(
        "--cases",
        nargs="+",
        default=[*ROWS, *SCENARIOS, "pairs", "families"],
        help="pairs, a row, family:NAME, or levels with commas",
    )
    parser.add_argument("--seed", type=int, default=0, help="chooses the cases that cover the pairs")
    parser.add_argument("--jobs", type=int, default=2, help="cases at a time")
    arguments = parser.parse_args()
    try:
        cases = select_cases(arguments.cases, seed=arguments.seed)
        families = select_families(arguments.cases)
    except ValueError as error:
        parser.error(f"--cases: {error}")
    os.environ.update(OMP_NUM_THREADS="1", HF_HUB_DISABLE_PROGRESS_BARS="1")
    if not shutil.which("llama-server"):
        parser.error("llama-server is not on PATH; run .ci/install-programs, and then `make bench NAMES=delivery`")
    sites = {name: row for name, row in SITES_ROWS.items() if name in arguments.cases}
    bases = {name: (case.model, case.num_layers) for name, case in cases.items()}
    bases |= {name: (row.model, NUM_LAYERS) for name, row in sites.items()}
    with ProcessPoolExecutor(arguments.jobs, mp_context=get_context("spawn")) as pool:
        prepared = {base: pool.submit(prepare_model, *base) for base in sorted({*bases.values()})}
    models = {name: prepared[base].result() for name, base in bases.items()}
    stored = Results("delivery", parser, arguments)
    checks = {name: partial(check_sites, row, model=models[name]) for name, row in sites.items()}
    checks |= {name: partial(check_case, case, model=models[name]) for name, case in cases.items()}
    checks |= {"shifts": partial(check_shifts)} if "shifts" in arguments.cases else {}
    checks |= {FAMILY_PREFIX + name: partial(check_family, name) for name in families}
    runs = {name: partial(measure, name, check) for name, check in checks.items()}
    stored.measure_in_processes(runs, jobs=arguments.jobs)
    results = {name: stored[name] for name in runs}
    summary = summarize(results)
    print(summary)
    rows = {name: results.pop(name) for name in (*ROWS, *SCENARIOS) if name in results}
    if by_family := {name: results.pop(FAMILY_PREFIX + name) for name in dict.fromkeys(families)}:
        rows["families"] = {"failures": [name for name, result in by_family.items() if result["problems"]], **by_family}
    finish({**summary, **rows, "generated": results, "cpu": cpu_description()}, arguments)
    if summary["failures"]:
        raise SystemExit("Some cases have failed")


if __name__ == "__main__":
    main()
