"""How much shorter is an iteration if stages are skipped, and does the planner predict it? Real peers, unequal links.

Each peer is a process with the real pipeline, in a network namespace (which needs root). Its connection has 10, 25 or 50
Mbit/s in each direction, and the latency to other peers is 2 to 60 ms. Activations have a quarter of a megabyte, as
with a much larger model. The weights are tiny, and each pass has a given duration, for most of which the peer sleeps.
So a few cores are enough for all peers.

There are two swarms: one with four stages, of which a microbatch visits three, and one with six, of which it visits
four. Stage 0 has three peers, each other stage two. Each swarm is measured in several *worlds*, in which connections, regions
and speeds are drawn at random. There are four methods:

    full      all stages, with the planner's best plan
    random    a random order of the allowed stages, and a random peer of each; another plan for each iteration
    ours      the planner's best plan that skips stages
    live      the same, but planned as in a live swarm, only from the peers' records

The first three are planned with the true speeds, and with links measured one payload at a time. Except for the first
method that runs, the planner also uses the measured times of earlier iterations, as in a live swarm.

    python -m tests.benchmarks.pipeline [--json] [--worlds 3] [--iterations 2] [--planning 6] [--only NAME …]

The results per method:

    iteration_s, quartiles_s, worlds_s    median time per iteration, its quartiles, and the median of each world
    predicted_s, errors, error            time that the planner predicted, its relative errors, and their median size
    transfer_factor                       factor by which the planner assumes that links are slower than measured
    bound_s                               lower bound for all plans with this partition
    less_than_full, less_per_world        by which share an iteration is shorter than with `full`
    returned, lost                        number of microbatches
    cpu_busy_share                        share of the machine's CPU time that the peers used
    overruns                              share of passes that took longer than given. If it is not small, other
                                          programs used the cores, and the times mean little
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any, TypeVar

import numpy as np

from node.learners.pipeline.planning.live_problem import SPREAD, closing_s, live_case
from node.learners.pipeline.planning.live_search import make_plan, transfer_factor, with_slower_links
from node.learners.pipeline.planning.planner import search, solve
from node.learners.pipeline.planning.problem import Case, Plan, orders
from node.learners.pipeline.planning.variants import expected_s
from protocol.identity import PeerId
from protocol.run.manifest import PipelineSpec
from protocol.run.records import PeerRecord
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.sync_peers.driver import Json, PeerProcesses, running
from tests.net.namespaces import Namespaces, obstacle
from tests.node.learners.pipeline.planning.bounds import lower_bound
from tests.node.runs import tiny_run

T = TypeVar("T")

SWARMS = {"25 %": ((3, 2, 2, 2), 3), "33 %": ((3, 2, 2, 2, 2, 2), 4)}
"""By the share of stages that is skipped: number of peers per stage, and number of stages that a microbatch visits."""
METHODS = ("random", "full", "ours", "live")
SLOTS, MICROBATCHES = 3, 6
RATES_BITS_PER_S, FORWARD_S = (10_000_000, 25_000_000, 50_000_000), (0.04, 0.06, 0.09)
BACKWARD_MULTIPLIER, LOSS_MULTIPLIER = 2.0, 0.5
REGIONS_S = np.array([[0.002, 0.020, 0.045], [0.020, 0.002, 0.060], [0.045, 0.060, 0.002]])
"""One-way latency between peers of two regions."""
WARM_UP = 1
"""Iterations at the start that do not count, since new connections are slow."""
PROBES = 2
"""Number of payloads with which each link is measured."""
BOUND_S = 2.0
SETTINGS: dict[str, Any] = {
    "model__hidden_size": 64,
    "model__intermediate_size": 64,
    "inner__sequence_tokens": 64,
    "pipeline__microbatch_sequences": 32,
    "pipeline__codec": "bf16",
    "pipeline__slots": SLOTS,
    "pipeline__microbatches": MICROBATCHES,
}


@dataclass(frozen=True, slots=True)
class Planned:
    """The plans of one method.

    Args:
        case: the planning problem, with the measured links.
        factor: the planner assumed links that are slower by this factor.
        plans: one plan for all iterations, or one per iteration.
        peers: for each node of the case, the index of the peer.
    """

    case: Case
    factor: float
    plans: list[Plan]
    peers: Sequence[int]

    def counted(self) -> list[Plan]:
        """The plans of the iterations that count."""
        return self.plans[WARM_UP:] or self.plans


class RandomPeers:
    """Running peers whose connections, regions, speeds and stages are drawn at random.

    Args:
        stage_sizes: number of peers per stage.
        seed: seed of the random draws.
        stack: ends the peers when it is closed.
    """

    def __init__(self, stage_sizes: Sequence[int], seed: int, stack: ExitStack) -> None:
        rng, count = random.Random(seed), sum(stage_sizes)

        def deal(classes: Sequence[T]) -> list[T]:
            return rng.sample([classes[index % len(classes)] for index in range(count)], count)

        self.stages = [stage for stage, size in enumerate(stage_sizes) for _ in range(size)]
        self.num_stages, self._rates = len(stage_sizes), deal(RATES_BITS_PER_S)
        regions, self._forward_s = deal(range(3)), deal(FORWARD_S)
        self._latency_s = REGIONS_S[np.ix_(regions, regions)] * ~np.eye(count, dtype=bool)
        self.ran: list[tuple[Case, Plan, float]] = []
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="pipe-")))
        signed, _ = tiny_run(folder, model__num_layers=self.num_stages, pipeline__stages=self.num_stages, **SETTINGS)
        self._lines = stack.enter_context(Namespaces(self._rates, latency_s=self._latency_s.tolist()))
        self._pair = self._start(folder, stack)
        self.peers = [greeting["peer"] for greeting in self._pair.greetings]
        self._pair.ask("meet", peers={each["peer"]: each["addresses"] for each in self._pair.greetings})
        manifest, holders = signed.manifest.to_toml(), dict(zip(self.peers, self.stages, strict=True))
        options = [
            {"manifest": manifest, "stage": stage, "holders": holders, "durations_s": self._durations_s(index)}
            for index, stage in enumerate(self.stages)
        ]
        self._payload_bytes = self._pair.ask_each("prepare", options)[0]["payload_bytes"]
        self._probe()

    def _start(self, folder: Path, stack: ExitStack) -> PeerProcesses:
        arguments = [(str(folder / str(index)), host) for index, host in enumerate(self._lines.hosts)]
        for home, _ in arguments:
            Path(home).mkdir()
        prefixes = [self._lines.inside(index) for index in range(len(arguments))]
        return stack.enter_context(running("pipeline_peers.peer", arguments, prefixes=prefixes))

    def _durations_s(self, peer: int) -> dict[str, float]:
        factors = {"_run_forward": 1.0, "_run_loss": LOSS_MULTIPLIER, "_run_backward": BACKWARD_MULTIPLIER}
        return {name: factor * self._forward_s[peer] for name, factor in factors.items()}

    def _probe(self) -> None:
        """Measure all links, so that each connection carries at most one payload per direction at a time."""
        count = len(self.peers)
        self._link_s, before_bytes = np.zeros((count, count)), self._sent_bytes()
        for shift in range(1, count):
            receivers = [(peer + shift) % count for peer in range(count)]
            options = [{"peer": self.peers[receiver], "times": PROBES} for receiver in receivers]
            answers = self._pair.ask_each("probe", options)
            self._link_s[range(count), receivers] = [answer["link_s"] for answer in answers]
        self._wire_bytes = (self._sent_bytes() - before_bytes) / (PROBES * count * (count - 1))

    def _sent_bytes(self) -> int:
        return sum(self._lines.sent_bytes(index) for index in range(len(self.peers)))

    def _spec(self, path_length: int) -> PipelineSpec:
        skip_ratio = 1.0 - path_length / self.num_stages
        return PipelineSpec(stages=self.num_stages, skip_ratio=skip_ratio, slots=SLOTS, microbatches=MICROBATCHES)

    def case(self, path_length: int) -> Case:
        """The planning problem, with the true speeds and the measured links."""
        total, transmit_s = MICROBATCHES * self.stages.count(0), [8 * self._wire_bytes / rate for rate in self._rates]
        partition = [[p for p, held in enumerate(self.stages) if held == stage] for stage in range(self.num_stages)]
        fields = {
            "name": f"{path_length} of {self.num_stages} stages",
            "num_nodes": len(self.stages),
            "stage_sizes": [len(nodes) for nodes in partition],
            "path_length": path_length,
            "fixed_stages": self._spec(path_length).fixed_stages,
            "slots_per_node": SLOTS,
            "microbatches_per_node": MICROBATCHES,
            "max_visits": total,
            "forward_s": self._forward_s,
            "backward_multiplier": BACKWARD_MULTIPLIER,
            "loss_multiplier": LOSS_MULTIPLIER,
            "link_s": self._link_s.tolist(),
            "uplink_s": transmit_s,
            "downlink_s": transmit_s,
            "closing_s": closing_s(self._latency_s),
            "spread": SPREAD,
            "partition": partition,
        }
        return Case.model_validate(fields)

    def plan(self, method: str, path_length: int, *, seconds: float, iterations: int) -> Planned:
        """Make the plans of a method."""
        factor = transfer_factor(self.ran)
        if method == "live":
            answers = zip(self.peers, self._pair.ask("record"), strict=True)
            records = {PeerId(peer): PeerRecord.model_validate(record) for peer, record in answers}
            problem = live_case(records, spec=self._spec(path_length), payload_bytes=self._payload_bytes)
            assert problem is not None, "every stage must have a peer"
            case, members = problem
            plan, _ = make_plan(with_slower_links(case, factor), None, seed=1)
            return Planned(case, factor, [plan], [self.peers.index(peer) for peer in members])
        case = self.case(self.num_stages if method == "full" else path_length)
        slower = with_slower_links(case, factor)
        if method == "random":
            # In some random plans, microbatches wait for each other's slots forever. Those are left out.
            drawn = (random_plan(case, seed=seed) for seed in range(1000))
            finite = (plan for plan in drawn if expected_s(slower, plan) < float("inf"))
            plans = [next(finite) for _ in range(iterations)]
        else:
            first = solve(slower, seconds=seconds / 2).plan
            again, _ = search(slower, [first], time.time() + seconds / 2, seed=100)
            plans = [min((first, again), key=lambda plan: expected_s(slower, plan))]
        return Planned(case, factor, plans, range(case.num_nodes))

    def measure(self, method: str, path_length: int, options: argparse.Namespace) -> Json:
        """Run the iterations of one method in this world."""
        iterations = options.iterations + WARM_UP
        planned = self.plan(method, path_length, seconds=options.planning, iterations=iterations)
        names = [self.peers[peer] for peer in planned.peers]
        by_plan = [[[names[node] for node in path] for path in plan.paths] for plan in planned.plans]
        answers = self._pair.ask_each(
            "train",
            [
                {"iterations": iterations, "plans": [[path for path in paths if path[0] == peer] for paths in by_plan]}
                for peer in self.peers
            ],
        )
        ends_s = [max(answer["ends_s"][number] for answer in answers) for number in range(iterations)]
        seconds = [after - before for before, after in pairwise(ends_s)]
        counted = planned.counted()
        took = seconds if len(counted) > 1 else [statistics.median(seconds)]
        self.ran += [(planned.case, plan, each) for plan, each in zip(counted, took, strict=True)]
        slower = with_slower_links(planned.case, planned.factor)
        passes = [
            worked_s > durations_s[name]
            for peer, answer in enumerate(answers)
            for name, _, _, worked_s in answer["passes"]
            if name in (durations_s := self._durations_s(peer))
        ]
        wall_s = ends_s[-1] - min(each[1] for answer in answers for each in answer["passes"])
        return {
            "seconds": seconds,
            "predicted_s": statistics.median(expected_s(slower, plan) for plan in counted),
            "transfer_factor": planned.factor,
            "bound_s": None if method == "random" else lower_bound(slower, planned.plans[0], seconds=BOUND_S),
            "returned": sum(answer["returned"] for answer in answers),
            "lost": sum(answer["lost"] for answer in answers),
            "incomplete": sum(not answer["complete"] for answer in answers),
            "failed_hops": sum(answer["failures"] for answer in answers),
            "cpu_busy_share": sum(answer["cpu_s"] for answer in answers) / wall_s / (os.cpu_count() or 1),
            "overruns": sum(passes) / max(len(passes), 1),
            "load": os.getloadavg()[0],
        }


def random_plan(case: Case, *, seed: int) -> Plan:
    """A plan in which each microbatch visits stages in a random allowed order, and at each stage a random peer."""
    rng, partition = random.Random(seed), case.partition
    assert partition is not None
    choices = orders(case.num_stages, case.path_length, case.fixed_stages)
    starts = [node for node in partition[0] for _ in range(case.starts(node))]
    return Plan(
        partition,
        tuple((node, *(rng.choice(partition[stage]) for stage in rng.choice(choices)[1:])) for node in starts),
    )


def merged(worlds: Sequence[Json], full: Sequence[Json]) -> Json:
    """The results of one method in all worlds.

    Args:
        worlds: the method's results per world.
        full: those of the method `full` in the same worlds; empty if it was not measured.
    """
    middles = [statistics.median(world["seconds"]) for world in worlds]
    relative = [each / middle for world, middle in zip(worlds, middles, strict=True) for each in world["seconds"]]
    low, _, high = statistics.quantiles(relative, n=4)
    middle = statistics.median(middles)
    errors = [each / world["predicted_s"] - 1.0 for world, each in zip(worlds, middles, strict=True)]
    less = [1.0 - own / statistics.median(other["seconds"]) for own, other in zip(middles, full, strict=False)]

    def median(field: str) -> float | None:
        values = [world[field] for world in worlds]
        return None if None in values else round(float(statistics.median(values)), 3)

    found: Json = {
        "iteration_s": round(middle, 3),
        "quartiles_s": [round(low * middle, 3), round(high * middle, 3)],
        "worlds_s": [round(each, 3) for each in middles],
        "error": round(statistics.median(map(abs, errors)), 3),
        "errors": [round(each, 3) for each in errors],
        "iterations": sum(len(world["seconds"]) for world in worlds),
    }
    for name in ("predicted_s", "transfer_factor", "bound_s", "cpu_busy_share", "overruns", "load"):
        found[name] = median(name)
    for name in ("returned", "lost", "incomplete", "failed_hops"):
        found[name] = sum(world[name] for world in worlds)
    if less:
        found |= {"less_than_full": round(statistics.median(less), 3), "less_per_world": [round(e, 3) for e in less]}
    return found


def _end(*_: object) -> None:
    """End the benchmark and clean up. Further signals are ignored, so that they do not interrupt the clean-up."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, signal.SIG_IGN)
    sys.exit("pipeline: ended by a signal")


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    parser.add_argument("--worlds", type=int, default=3, help="number of random worlds per swarm")
    parser.add_argument(
        "--iterations", type=int, default=2, choices=range(2, 100), metavar="N", help="iterations that count"
    )
    parser.add_argument("--planning", type=float, default=6.0, help="seconds of planning per plan")
    parser.add_argument("--only", choices=[*SWARMS, *METHODS], nargs="+", default=[*SWARMS, *METHODS])
    options = parser.parse_args()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, _end)
    if reason := obstacle(with_latency=True):
        raise SystemExit(f"pipeline: {reason}")
    methods = [name for name in METHODS if name in options.only] or list(METHODS)
    results: dict[str, Json] = {}
    for name in [name for name in SWARMS if name in options.only] or SWARMS:
        sizes, path_length = SWARMS[name]
        worlds: list[dict[str, Json]] = []
        for seed in range(options.worlds):
            worlds.append({})
            with ExitStack() as stack:
                world = RandomPeers(sizes, seed, stack)
                for method in methods:
                    worlds[-1][method] = found = world.measure(method, path_length, options)
                    print(name, seed, method, merged([found], []), flush=True)
        full = [world["full"] for world in worlds if "full" in world]
        results[name] = {
            method: merged([world[method] for world in worlds], full if method != "full" else []) for method in methods
        }
    finish(results, options)


if __name__ == "__main__":
    main()
