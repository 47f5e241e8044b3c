"""Is a run with a public invitation link ever slower than its trusted peers alone? Real peers train the small model of `speedup`.

    python -m tests.benchmarks.attack [--json] [--rows NAME …] [--jobs 2]

The run has the default settings, a bootstrap node without a GPU, and scaled home links, so two partners and five slices. It
lasts 80 periods, and all rows take about an hour of CPU time. All public peers use the same link. In `rows`, two peers
are trusted and three attack. The attacks are in tests/benchmarks/attack_runs/attackers.py.
The last line is one JSON object:

    trusted_alone    `loss` (held-out, of the first peer) and `speedup` over one peer, for two trusted peers
    clean            the same with seven honest public peers
    all_trusted      the same for nine trusted peers
    public_only      the same for eight public peers, and a length in tokens; `speedup` allows for its `periods`
    rows[name]       the same with attackers, and:
        kept             its speed-up, divided by that of `trusted_alone`
        attacks_used     the updates of attackers that were used, per round and honest peer
        honest_refused   the fraction of the honest public peers' updates that was refused
        honest_shut_out  the number of honest public peers whose updates no trusted peer used in the second half
    honest_refused   the largest of all rows
"""

import tempfile
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import torch

from protocol.run.sizes import exchange_plan
from tests.benchmarks.attack_runs.attackers import ATTACKS
from tests.benchmarks.attack_runs.swarm import AttackedSwarm, Cast
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.speedup import speedup
from tests.benchmarks.speedup_runs.peers import train_peers, train_swarm
from tests.benchmarks.speedup_runs.rows import CURVES, FAST, PERIODS, Row
from tests.benchmarks.speedup_runs.setup import Setup

SINGLES = CURVES["single"]
BASELINES = {
    "public_only": Cast(num_trusted=0, num_public=8),
    "clean": Cast(num_public=7),
    "all_trusted": Cast(num_trusted=9),
    "trusted_alone": Cast(),
}
ROWS = {f"{attack}_only": Cast(num_attackers=3, attack=attack) for attack in ATTACKS}


def train(name: str) -> dict[str, float]:
    """Train one row on one core."""
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        if name in SINGLES:
            row = {"loss": round(train_peers(Setup(SINGLES[name], Path(folder))).loss, 4)}
        else:
            row = train_cast((BASELINES | ROWS)[name], Path(folder))
    print(name, row, flush=True)
    return row


def train_cast(cast: Cast, folder: Path, *, periods: int = PERIODS) -> dict[str, float]:
    """The fields of a swarm's row, without those that compare it with others."""
    speeds = (FAST,) * (cast.num_honest + cast.num_attackers)
    setup = Setup(Row(speeds=speeds, periods=periods, finds_pace=True, counts_tokens=not cast.num_trusted), folder)
    result = train_swarm(swarm := AttackedSwarm(setup, cast))
    used, attacks = (each["averaged"] + each["clipped"] for each in (swarm.of_honest, swarm.of_attackers))
    num_rounds = result.periods * result.pace * exchange_plan(setup.manifest).num_slices
    return {
        "loss": round(result.loss, 4),
        "periods": round(result.periods, 1),
        "attacks_used": round(attacks / (num_rounds * cast.num_honest), 3),
        "honest_refused": round(swarm.of_honest["refused"] / max(used + swarm.of_honest["refused"], 1), 4),
        "honest_shut_out": swarm.num_shut_out,
    }


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", choices=list(ROWS), default=list(ROWS))
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time, one core each")
    arguments = parser.parse_args()
    names = [*BASELINES, *reversed(SINGLES), *arguments.rows]
    with ProcessPoolExecutor(arguments.jobs, mp_context=get_context("spawn")) as pool:
        rows = dict(zip(names, pool.map(train, names), strict=True))
    single_losses = [rows.pop(name)["loss"] for name in SINGLES]
    for row in rows.values():
        row["speedup"] = round(speedup(row["loss"], single_losses) * PERIODS / row["periods"], 2)
    print(f"\n{'row':20}{'loss':>8}{'speed-up':>10}{'kept':>8}")
    for name, row in rows.items():
        if name in ROWS:
            row["kept"] = round(row["speedup"] / rows["trusted_alone"]["speedup"], 2)
        print(f"{name:20}{row['loss']:8.4f}{row['speedup']:10.2f}{row.get('kept', ''):>8}")
    refused = max(row["honest_refused"] for row in rows.values())
    baselines = {name: rows.pop(name) for name in BASELINES}
    finish({**baselines, "rows": rows, "honest_refused": refused, "single_losses": single_losses}, arguments)


if __name__ == "__main__":
    main()
