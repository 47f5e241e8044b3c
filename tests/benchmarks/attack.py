"""Is a run with a public invitation link ever slower than its trusted peers alone? Real peers train the small model of `speedup`.

    python -m tests.benchmarks.attack [--json] [--rows NAME …] [--jobs 2]

The run has the default settings and scaled home links, so two partners and five slices. Two peers are trusted. All public
peers use the same link. In rows that end in `_only`, all of them attack; in the others, seven are honest. The attacks are in
tests/benchmarks/attack_runs/attackers.py. The last line is one JSON object:

    trusted_alone    `loss` (held-out, of the first trusted peer) and `speedup` over one peer, without public peers
    clean            the same with seven honest public peers
    rows[name]       the same with attackers, and:
        kept             the share of the honest public peers' gain in speed-up that is left
        attacks_used     the share of the exchanges with attackers whose update was used
        honest_refused   the share of the honest public peers' updates that was refused
        honest_shut_out  the number of honest public peers whose updates no trusted peer used in the second half
    honest_refused   the largest of all rows
"""

import functools
import tempfile
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from multiprocessing import get_context
from pathlib import Path

import torch

from tests.benchmarks.attack_runs.swarm import AttackedSwarm, Cast
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.speedup import speedup
from tests.benchmarks.speedup_runs.peers import train_peers, train_swarm
from tests.benchmarks.speedup_runs.rows import FAST, Row, alone
from tests.benchmarks.speedup_runs.setup import Setup

PERIODS = 20
SINGLES = alone(Row(speeds=(FAST,), periods=PERIODS), {1: 1e-2, 2: 1e-2, 4: 1e-2})
BASELINES = {"clean": Cast(num_public=7), "trusted_alone": Cast()}
ROWS = {
    **{
        attack: Cast(num_public=7, num_attackers=8 if attack == "silent" else 3, attack=attack)
        for attack in ("coarsen", "stale", "stall", "silent", "disguised", "flicker")
    },
    **{
        f"{attack}_only": Cast(num_attackers=3, attack=attack) for attack in ("coarsen", "stale", "hangup", "disguised")
    },
}


@functools.cache
def shared_setup(folder: Path) -> Setup:
    """The run of all swarms in this process. Making it takes as long as training a small swarm."""
    return Setup(Row(speeds=(), periods=PERIODS), Path(tempfile.mkdtemp(dir=folder)))


def train(name: str, folder: Path) -> dict[str, float]:
    """Train one row on one core, with its files in `folder`."""
    torch.set_num_threads(1)
    own_folder = Path(tempfile.mkdtemp(dir=folder))
    if name in SINGLES:
        loss = round(train_peers(Setup(SINGLES[name], own_folder)).loss, 4)
        print(name, loss, flush=True)
        return {"loss": loss}
    cast = (BASELINES | ROWS)[name]
    setup = shared_setup(folder)
    setup.row = replace(setup.row, speeds=(FAST,) * (cast.num_honest + cast.num_attackers))
    setup.folder = own_folder
    loss = train_swarm(swarm := AttackedSwarm(setup, cast)).loss
    used, attacks = (each["averaged"] + each["clipped"] for each in (swarm.of_honest, swarm.of_attackers))
    row = {
        "loss": round(loss, 4),
        "attacks_used": round(attacks / max(swarm.of_attackers.total(), 1), 3),
        "honest_refused": round(swarm.of_honest["refused"] / max(used + swarm.of_honest["refused"], 1), 4),
        "honest_shut_out": swarm.num_shut_out,
    }
    print(name, row, flush=True)
    return row


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", choices=list(ROWS), default=list(ROWS))
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time, one core each")
    arguments = parser.parse_args()
    names = [*BASELINES, *SINGLES, *arguments.rows]
    with (
        tempfile.TemporaryDirectory() as folder,
        ProcessPoolExecutor(arguments.jobs, mp_context=get_context("spawn")) as pool,
    ):
        rows = dict(zip(names, pool.map(functools.partial(train, folder=Path(folder)), names), strict=True))
    single_losses = [rows.pop(name)["loss"] for name in SINGLES]
    for row in rows.values():
        row["speedup"] = round(speedup(row["loss"], single_losses), 2)
    least, most = rows["trusted_alone"]["speedup"], rows["clean"]["speedup"]
    print(f"\n{'row':16}{'loss':>8}{'speed-up':>10}{'kept':>8}")
    for name, row in rows.items():
        if name in ROWS and ROWS[name].num_public:
            row["kept"] = round((row["speedup"] - least) / (most - least), 2)
        print(f"{name:16}{row['loss']:8.4f}{row['speedup']:10.2f}{row.get('kept', ''):>8}")
    refused = max(row["honest_refused"] for row in rows.values())
    baselines = {name: rows.pop(name) for name in BASELINES}
    finish({**baselines, "rows": rows, "honest_refused": refused, "single_losses": single_losses}, arguments)


if __name__ == "__main__":
    main()
