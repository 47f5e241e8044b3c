"""Does a swarm of real processes keep averaging while its nodes are killed?

Of six peers, two are public, two are behind routers that allow hole punching, and two behind routers that do not. Every
30 s, one of them is killed at a random moment, and started again 5 s later. The last peer is spared, to watch its memory.
Half-way, the bootstrap node is killed for good. A round later, a newcomer behind a router that allows no hole punching joins
through a public peer, and leaves after its first average. A second swarm, the control, trains at the same time without kills.
Without root or nftables, all nodes use the loopback interface, and `has_routers` is false.

    averaged_fraction   the fraction of rounds in which a running peer averaged, from the first average after its start
    rejoin_median_s     from a restart to the peer's first average; `rejoin_max_s` is the longest
    newcomer_s          from the start of the newcomer's process to its first average
    deadlocks           processes that ended by themselves, or went without a step or an exchange for six rounds
    loss_over_control   the mean held-out loss of the last five rounds, divided by that of the control
    rss_growth_mb       the largest growth of a peer's anonymous memory, with its p2pd, after the peer's first minute
    refusals            updates and snapshots that a peer refused
"""

import asyncio
import contextlib
import math
import random
import statistics
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest import mock

from tests.benchmarks.results import Figures
from tests.benchmarks.size_runs.meter import tree_bytes
from tests.net.internet import HostKind, Internet, obstacle
from tests.net.process import NodeProcess, has_averaged, main_with_pauses
from tests.net.swarm import LISTEN, RUN_SETTINGS, RealSwarm
from tests.node.runs import with_settings

PEERS: tuple[HostKind, ...] = ("public", "ipv4", "home", "strict", "home", "strict")
RUN_S = 600.0
ROUND_S = 10.0
KILL_INTERVAL_S = 30.0
DOWN_S = 5.0
STUCK_S = 6 * ROUND_S
WARM_UP_S = 60.0


def slow_peer() -> None:
    """`llm-node` with long pauses between steps, so that twelve peers do not compete for the CPU."""
    with mock.patch("tests.net.process.PAUSE_S", 1.0):
        main_with_pauses()


@dataclass
class PeerProcessLife:
    """One process of a peer. The times are Unix times."""

    node: NodeProcess
    started_s: float = field(default_factory=time.time)
    ended_s: float = math.inf
    has_crashed: bool = False
    rss_bytes: list[int] = field(default_factory=list)

    def events(self, name: str) -> list[dict[str, Any]]:
        return [event for event in self.node.events if event["event"] == name]

    def end(self) -> None:
        self.has_crashed = not self.node.is_alive
        self.ended_s = time.time()
        self.node.kill()

    def sample_memory(self) -> None:
        if self.node.is_alive and time.time() > self.started_s + WARM_UP_S:
            self.rss_bytes.append(tree_bytes(self.node.process.pid))

    def averaged_by_round(self) -> list[bool]:
        """For each round after the first average. The last round is left out, because the kill may have cut it short."""
        averaged = {event["round"] for event in self.events("exchange") if has_averaged(event)}
        last = max((event["round"] for event in self.events("exchange")), default=0)
        return [round in averaged for round in range(min(averaged, default=last) + 1, last)]

    def rejoin_s(self) -> float | None:
        """If the process never averaged, its whole life; None if that was too short to tell."""
        first = next(filter(has_averaged, self.events("exchange")), None)
        life_s = self.ended_s - self.started_s
        return first["t"] - self.started_s if first else life_s if life_s > 3 * ROUND_S else None

    def is_stuck(self) -> bool:
        times = (
            [self.started_s, *(event["t"] for event in self.events(name)), self.ended_s]
            for name in ("step", "exchange")
        )
        return self.has_crashed or any(
            later - earlier > STUCK_S for series in times for earlier, later in pairwise(series)
        )


class ChurnSwarm:
    """A bootstrap node and the peers. `lives` has all processes so far, and `current` the newest one of each peer."""

    def __init__(self, swarm: RealSwarm, internet: Internet | None) -> None:
        self._swarm = swarm
        self._internet = internet
        self.bootstrap = self._start(len(PEERS), "bootstrap", "bootstrap", str(swarm.folder / "run.toml"))
        self.lives: list[PeerProcessLife] = []
        self.current: dict[int, PeerProcessLife] = {}
        self.newcomer: PeerProcessLife | None = None
        for index in range(len(PEERS)):
            self.join(index)

    def join(self, index: int) -> None:
        self.current[index] = self._start_peer(index)
        self.lives.append(self.current[index])

    def add_newcomer(self) -> PeerProcessLife:
        """Start a new peer that knows the invitation, and the address of the public peer that has run longest."""
        public = min(self.current[0], self.current[1], key=lambda life: (not life.node.is_alive, life.started_s))
        self.newcomer = self._start_peer(len(PEERS) + 1, f"--peer={public.node.address}")
        return self.newcomer

    def _start_peer(self, index: int, *options: str) -> PeerProcessLife:
        usual = f"--peer={self.bootstrap.link}", "--threads=1", "--no-compile", "--precision=fp32"
        return PeerProcessLife(self._start(index, f"peer-{index}", "join", *usual, *options))

    def _start(self, index: int, name: str, *arguments: str) -> NodeProcess:
        if self._internet is None:
            return self._swarm.start(name, *arguments, LISTEN, program=slow_peer)
        return self._swarm.start(name, *arguments, program=self._internet.program(index, slow_peer))

    def averaged_fraction(self) -> float:
        return round(statistics.mean(averaged for life in self.lives for averaged in life.averaged_by_round()), 3)

    def final_loss(self) -> float:
        found = [event for life in self.lives for event in life.events("heldout_loss")]
        last = max(event["round"] for event in found)
        return float(statistics.mean(event["loss"] for event in found if event["round"] > last - 5))


@contextlib.contextmanager
def prepared(*, has_routers: bool) -> Iterator[tuple[RealSwarm, Internet | None]]:
    with (
        tempfile.TemporaryDirectory() as folder,
        Internet([*PEERS, "public", "strict"]) if has_routers else contextlib.nullcontext() as internet,
        RealSwarm(Path(folder), with_settings(RUN_SETTINGS, sync__round_s=ROUND_S)) as swarm,
    ):
        yield swarm, internet


async def disturb(swarm: ChurnSwarm) -> None:
    """Kill and restart the nodes. No peer is killed in the first and the last interval."""
    chance = random.Random(0)

    async def restart(index: int, after_s: float) -> None:
        await asyncio.sleep(after_s)
        swarm.current[index].end()
        await asyncio.sleep(DOWN_S)
        swarm.join(index)

    async def lose_bootstrap_node() -> None:
        await asyncio.sleep(RUN_S / 2)
        swarm.bootstrap.kill()
        await asyncio.sleep(ROUND_S)
        newcomer = swarm.add_newcomer()
        for _ in range(int(2 * STUCK_S)):
            if any(map(has_averaged, newcomer.events("exchange"))):
                break
            await asyncio.sleep(1.0)
        newcomer.end()

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(lose_bootstrap_node())
        for interval in range(1, int(RUN_S / KILL_INTERVAL_S) - 1):
            after_s = interval * KILL_INTERVAL_S + chance.uniform(0.0, KILL_INTERVAL_S - DOWN_S)
            tasks.create_task(restart(chance.randrange(len(PEERS) - 1), after_s))
        for _ in range(int(RUN_S / DOWN_S)):
            await asyncio.sleep(DOWN_S)
            for life in swarm.current.values():
                life.sample_memory()


def summarise(swarm: ChurnSwarm, control: ChurnSwarm) -> Figures:
    assert swarm.newcomer is not None
    newcomer_s = swarm.newcomer.rejoin_s()
    lives = swarm.lives
    rejoins_s = [seconds for life in lives[len(PEERS) :] if (seconds := life.rejoin_s()) is not None]
    growths = [life.rss_bytes[-1] - life.rss_bytes[0] for life in lives if life.rss_bytes]
    refused = [event for life in lives for event in life.events("exchange") if event["outcome"] == "refused"]
    return {
        "kills": len(lives) - len(PEERS),
        "averaged_fraction": swarm.averaged_fraction(),
        "control_averaged_fraction": control.averaged_fraction(),
        "rejoin_median_s": round(statistics.median(rejoins_s), 1),
        "rejoin_max_s": round(max(rejoins_s), 1),
        "newcomer_s": newcomer_s and round(newcomer_s, 1),
        "has_newcomer_averaged": any(map(has_averaged, swarm.newcomer.events("exchange"))),
        "deadlocks": sum(life.is_stuck() for life in lives),
        "loss_over_control": round(swarm.final_loss() / control.final_loss(), 4),
        "rss_growth_mb": round(max(growths) / 1e6, 1),
        "refusals": len(refused) + sum(len(life.events("snapshot_refused")) for life in lives),
    }


def measure() -> Figures:
    if reason := obstacle():
        print(f"Without routers: {reason}")
    with prepared(has_routers=not reason) as first, prepared(has_routers=not reason) as second:
        swarm, control = ChurnSwarm(*first), ChurnSwarm(*second)
        asyncio.run(disturb(swarm))
        for life in [*swarm.current.values(), *control.current.values()]:
            life.end()
        return {"has_routers": not reason, **summarise(swarm, control)}
