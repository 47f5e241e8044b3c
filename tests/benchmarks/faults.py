"""Random fault schedules: how many seeds break an invariant of a whole run (tests/faults).

python -m tests.benchmarks.faults                    300 seeds from 0, in about 10 minutes
python -m tests.benchmarks.faults --kind stages      only runs of one kind; also needed to replay their seeds
python -m tests.benchmarks.faults --replay 17        one seed or JSON file, with its trace
python -m tests.benchmarks.faults --shrink 17        the shortest story that fails in the same way
python -m tests.benchmarks.faults --plant            after how many seeds each planted fault is found
"""

import argparse
import itertools
import math
import os
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future
from functools import partial
from pathlib import Path

from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.results import Figures, Results
from tests.faults.generator import RUN_KINDS, story_of
from tests.faults.planted import PLANTED
from tests.faults.playing import Played, Players, players
from tests.faults.shrinking import shrink
from tests.faults.story import Story

PUBLISHED_SEED = 3_201_000
"""The first of the seeds whose results are published. Choose new ones after these have led to fixes."""


def main() -> None:
    parser = arguments_for(__doc__)
    parser.add_argument("--first-seed", type=int, default=0)
    parser.add_argument("--kind", choices=list(RUN_KINDS), help="by default, each seed chooses its kind of run")
    parser.add_argument("--seeds", type=int, default=300, help="stop after this many seeds")
    parser.add_argument("--minutes", type=float, default=math.inf, help="begin no seed after this time")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="processes, one core each")
    parser.add_argument("--replay", nargs="+", metavar="STORY", help="print the trace of a seed or a JSON file")
    parser.add_argument("--shrink", nargs="+", metavar="STORY", help="print a shorter story with the same violation")
    parser.add_argument("--plant", nargs="*", choices=list(PLANTED), help="plant these faults, or each of them in turn")
    arguments = parser.parse_args()
    planted = arguments.plant[0] if arguments.plant else None
    with players(arguments.jobs) as pool:
        if arguments.replay or arguments.shrink:
            for name in arguments.replay or arguments.shrink:
                if name.isdecimal():
                    story = story_of(int(name), kind=arguments.kind)
                else:
                    story = Story.model_validate_json(Path(name).read_text())
                replay(pool, shrunk(pool, story, planted=planted) if arguments.shrink else story, planted=planted)
            return
        row, measure = (arguments.kind or "mixed", search) if arguments.plant is None else ("planted", find_planted)
        results = Results("faults", parser, arguments, published=[f"--first-seed={PUBLISHED_SEED}"])
        results.measure({row: partial(measure, pool, arguments)})
        finish(results[row], arguments)
        if results[row].get("failures"):
            raise SystemExit("Some seeds have failed; --replay SEED shows a trace, and --shrink SEED a shorter story")


def played_seeds(
    pool: Players, arguments: argparse.Namespace, *, minutes: float, planted: str | None = None
) -> Iterator[tuple[int, Played]]:
    """The results in the order of their seeds."""
    deadline_s = time.monotonic() + 60 * minutes
    pending: deque[tuple[int, Future[Played]]] = deque()
    for seed in itertools.islice(itertools.count(arguments.first_seed), arguments.seeds):
        if time.monotonic() >= deadline_s:
            break
        pending.append((seed, pool.submit(story_of(seed, kind=arguments.kind), planted=planted)))
        if len(pending) > 4 * (arguments.jobs - 1):  # so that a slow seed leaves no process idle
            oldest, result = pending.popleft()
            yield oldest, result.result()
    yield from ((seed, result.result()) for seed, result in pending)


def search(pool: Players, arguments: argparse.Namespace) -> Figures:
    """Play the seeds, and print each one that fails."""
    failed: list[int] = []
    num_seeds, virtual_s, cpu_s = 0, 0.0, 0.0
    for seed, played in played_seeds(pool, arguments, minutes=arguments.minutes):
        num_seeds += 1
        virtual_s += played.virtual_s
        cpu_s += played.cpu_s
        failed += [seed] * bool(played.violations)
        for kind, text in played.violations.items():
            print(f"seed {seed} ({story_of(seed, kind=arguments.kind).run}): {kind}: {text}", flush=True)
    print(
        f"{len(failed)} of {num_seeds} seeds failed; {virtual_s / 3600:.1f} virtual hours in {cpu_s:.0f} s of CPU time"
    )
    return {
        "seeds": num_seeds,
        "failures": len(failed),
        "virtual_hours": round(virtual_s / 3600, 2),
        "first_seed": arguments.first_seed,
        "failed_seeds": failed,
    }


def find_planted(pool: Players, arguments: argparse.Namespace) -> Figures:
    """A seed finds a planted fault only if it passes without it."""
    names = arguments.plant or list(PLANTED)
    found: dict[str, int | None] = dict.fromkeys(names)
    for name in names:
        for seed, played in played_seeds(pool, arguments, minutes=arguments.minutes / len(names), planted=name):
            if played.violations and not pool.play(story_of(seed, kind=arguments.kind)).violations:
                found[name] = seed - arguments.first_seed + 1
                print(f"{name}: found after {found[name]} seeds, by seed {seed}: {played.violations}", flush=True)
                break
        else:
            print(f"{name}: not found", flush=True)
    return {"first_seed": arguments.first_seed, "found_after_seeds": found}


def shrunk(pool: Players, story: Story, *, planted: str | None) -> Story:
    """The story itself if it does not fail."""
    if (kind := next(iter(pool.play(story, planted=planted).violations), None)) is None:
        return story
    return shrink(story, fails=lambda simpler: kind in pool.play(simpler, planted=planted).violations)


def replay(pool: Players, story: Story, *, planted: str | None) -> None:
    """Print the trace, the story in words and as JSON, and its violations."""
    played = pool.play(story, planted=planted)
    print(*played.trace, story, story.model_dump_json(exclude_defaults=True), sep="\n")
    print("\n".join(f"{kind}: {text}" for kind, text in played.violations.items()) or "No invariant is violated")


if __name__ == "__main__":
    main()
