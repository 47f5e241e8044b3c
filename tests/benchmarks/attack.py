"""How much can public attackers harm a run? Real peers in virtual time train the small model of `speedup`.

    python -m tests.benchmarks.attack [--json] [--rows NAME …]

Nine peers are honest: two trusted and seven public. Three attackers use the same public link. The attacks are in
tests/benchmarks/attack_runs/attackers.py. The last line is one JSON object:

    clean_loss         held-out loss of the nine honest peers alone
    rows[attack]       `loss` of the first trusted peer's final model, `over_clean` (its share above clean_loss),
                       `attacks_accepted` (the attackers' share of the updates that honest peers used), and the next two
    honest_refused     share of the honest peers' updates that honest peers refused; the largest of all rows
    check_share        computation for loss checks divided by that for training; the largest of all rows. A check is a
                       forward pass, and training costs three forward passes.
"""

import tempfile
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import torch

from tests.benchmarks.attack_runs.attackers import ATTACKS
from tests.benchmarks.attack_runs.swarm import NUM_ATTACKERS, NUM_HONEST, AttackedSwarm
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.speedup_runs.peers import train_swarm
from tests.benchmarks.speedup_runs.rows import FAST, Row
from tests.benchmarks.speedup_runs.setup import Setup

CLEAN = "clean"


def train(name: str) -> dict[str, float]:
    """Train the swarm with one kind of attacker, or with none, on one core."""
    torch.set_num_threads(1)
    num_peers = NUM_HONEST + (0 if name == CLEAN else NUM_ATTACKERS)
    with tempfile.TemporaryDirectory() as folder:
        setup = Setup(Row(speeds=(FAST,) * num_peers), Path(folder))
        swarm = AttackedSwarm(setup, ATTACKS.get(name))
        loss = train_swarm(swarm).loss
    used, attacks = (each["averaged"] + each["clipped"] for each in (swarm.of_honest, swarm.of_attackers))
    row = {
        "loss": round(loss, 4),
        "honest_refused": round(swarm.of_honest["refused"] / (used + swarm.of_honest["refused"]), 4),
        "attacks_accepted": round(attacks / (used + attacks), 4),
        "check_share": round(swarm.checked_tokens / (3 * swarm.num_tokens), 4),
    }
    print(name, row, flush=True)
    return row


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", choices=list(ATTACKS), default=list(ATTACKS))
    parser.add_argument("--jobs", type=int, default=2, help="runs at a time, one core each")
    arguments = parser.parse_args()
    names = [*arguments.rows, CLEAN]
    with ProcessPoolExecutor(arguments.jobs, mp_context=get_context("spawn"), max_tasks_per_child=1) as pool:
        rows = dict(zip(names, pool.map(train, names), strict=True))
    largest = {field: max(row[field] for row in rows.values()) for field in ("honest_refused", "check_share")}
    clean = rows.pop(CLEAN)
    for row in rows.values():
        row["over_clean"] = round(row["loss"] / clean["loss"] - 1.0, 4)
    finish({"clean_loss": clean["loss"], "clean": clean, "rows": rows, **largest}, arguments)


if __name__ == "__main__":
    main()
