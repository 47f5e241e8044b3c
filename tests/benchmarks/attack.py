"""Is a run with a public invitation link ever slower than its trusted peers alone? Real peers train the scale model of `methods`.

    python -m tests.benchmarks.attack [--json] [--rows NAME …] [--resume] [--jobs 2]

The run has the default settings, a bootstrap node without a GPU, and scaled home links, so two partners and five slices. It
lasts 80 periods, and all rows take about two hours of CPU time. All public peers use the same link. In `rows`, two peers
are trusted and three attack. The attacks are in tests/benchmarks/attack_runs/attackers.py.
The last line is one JSON object:

    trusted_alone    `loss` (held-out, of the first peer) and `speedup` over one peer, for two trusted peers
    clean            the same with seven honest public peers; its `kept` compares it with `all_trusted`
    all_trusted      the same for nine trusted peers
    public_only      the same for eight public peers, and a length in tokens; `speedup` allows for its `periods`
    rows[name]       the same with attackers, and:
        kept             its speed-up, divided by that of `trusted_alone`
        attacks_used     the updates of attackers that were used, per round and honest peer
        honest_refused   the fraction of the honest public peers' updates that was refused
        honest_shut_out  the number of honest public peers whose updates no trusted peer used in the second half
        last_attack_period   when the last update of an attacker was used; null if none was
    honest_refused   the largest of all rows
    audits[name]     see tests/benchmarks/attack_runs/audits.py
"""

from collections.abc import Callable
from functools import partial

from tests.benchmarks.attack_runs.attackers import ATTACKS
from tests.benchmarks.attack_runs.audits import AUDITS, measure_audits
from tests.benchmarks.attack_runs.swarm import AttackedSwarm, Cast
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.methods_runs.figures import measure_row, on_one_core, speedups
from tests.benchmarks.methods_runs.peers import train_swarm
from tests.benchmarks.methods_runs.rows import BASELINES, FAST, PERIODS, Row
from tests.benchmarks.methods_runs.setup import Setup
from tests.benchmarks.results import Figures, Results

SINGLES = BASELINES["single"]
HONEST = {
    "public_only": Cast(num_trusted=0, num_public=8),
    "clean": Cast(num_public=7),
    "all_trusted": Cast(num_trusted=9),
    "trusted_alone": Cast(),
}
ATTACKED = {f"{attack}_only": Cast(num_attackers=3, attack=attack) for attack in ATTACKS}
CASTS = HONEST | ATTACKED


def measure_cast(cast: Cast, *, scale: float) -> Figures:
    """The fields of a swarm's row, without those that compare it with others."""
    speeds = (FAST,) * (cast.num_honest + cast.num_attackers)
    row = Row(speeds=speeds, tokens=0 if cast.num_trusted else PERIODS * sum(speeds))
    with on_one_core() as folder:
        return train_swarm(AttackedSwarm(Setup(row.with_length(scale), folder), cast))


def compare(results: Results) -> None:
    """Add `speedup` and `kept` to the stored rows."""
    for name in CASTS.keys() & results.keys():
        results.derive(name, speedups(results[name], results, baseline="single"))
    for name, other in (dict.fromkeys(ATTACKED, "trusted_alone") | {"clean": "all_trusted"}).items():
        if name in results and other in results and results[other]["speedup"]:
            results.derive(name, {"kept": round(results[name]["speedup"] / results[other]["speedup"], 2)})


def main() -> None:
    """Run and print."""
    names = [*CASTS, *SINGLES, *AUDITS]
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", choices=names, default=names)
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time, one core each")
    parser.add_argument("--scale", type=float, default=1.0, help="factor for the length of all runs")
    arguments = parser.parse_args()
    runs: dict[str, Callable[[], Figures]] = {
        **{name: partial(measure_cast, cast, scale=arguments.scale) for name, cast in CASTS.items()},
        **{name: partial(measure_row, row.with_length(arguments.scale)) for name, row in SINGLES.items()},
        **{name: partial(measure_audits, name) for name in AUDITS},
    }
    results = Results("attack", parser, arguments)
    results.measure_in_processes({name: runs[name] for name in arguments.rows}, jobs=arguments.jobs)
    compare(results)
    honest, attacked, singles, audits = (
        {name: results[name] for name in group if name in results} for group in (HONEST, ATTACKED, SINGLES, AUDITS)
    )
    print(f"\n{'row':20}{'loss':>8}{'speed-up':>10}{'kept':>8}")
    for name, row in (honest | attacked).items():
        print(f"{name:20}{row['loss']:8.4f}{row['speedup'] or '':>10}{row.get('kept', ''):>8}")
    refused = max((row["honest_refused"] for row in (honest | attacked).values()), default=None)
    losses = [row["loss"] for row in singles.values()]
    finish(
        {**honest, "rows": attacked, "honest_refused": refused, "single_losses": losses, "audits": audits}, arguments
    )


if __name__ == "__main__":
    main()
