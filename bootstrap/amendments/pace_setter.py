"""The bootstrap node amends the length of the rounds, so that it suits the trusted peers (averaging/pace.py)."""

import asyncio

from averaging.config import DEFAULT_CONFIG, PaceConfig
from averaging.pace import search_round_s, swarm_round_trip_s, target_round_s
from bootstrap.amendments.amending import first_amendable_round
from node.swarm.census import count_swarm
from node.swarm.control_file import ControlFile
from node.swarm.swarm_node import SwarmNode
from protocol.run.control import Control
from protocol.run.records import TrainerRecord
from protocol.run.round_times import PaceChange, with_change


class PaceSetter:
    """Watches what the trainers have measured. While this node is offline, the last pace holds."""

    def __init__(self, node: SwarmNode, file: ControlFile, config: PaceConfig = DEFAULT_CONFIG.pace) -> None:
        self._node = node
        self._facts = node.facts
        self._file = file
        self._config = config
        self._too_short_since_s: float | None = None
        self._is_pace_of_pair = False

    async def poll(self) -> None:
        """Sign a new pace if the present one is clearly too fast or too slow."""
        control = self._facts.control
        if self._may_change(control) and (change := self._next_change(control)) is not None:
            await asyncio.to_thread(self._sign, control, change)
            self._node.control_gossip.read_file()
            self._is_pace_of_pair = len(self._node.directory.trusted_trainers) == 2

    def _may_change(self, control: Control) -> bool:
        is_ending = control.last_round or self._facts.data_end_round
        return control.has_automatic_pace(self._facts.manifest) and not (is_ending or control.is_paused)

    def _next_change(self, control: Control) -> PaceChange | None:
        facts = self._facts
        times = facts.times
        config = self._config
        trainers = list(self._node.directory.trusted_trainers.values())
        time = self._node.run_time()
        position = time.position
        if not trainers or not time.is_running:
            return None
        # One or two peers have long rounds, and friends who join them should not have to wait for several of those.
        is_outgrown = times.newest_s == times.planned_s or (self._is_pace_of_pair and len(trainers) > 2)
        num_settling_rounds = 0 if is_outgrown else config.num_settling_rounds
        if control.pace_changes and position < control.pace_changes[-1].from_round + num_settling_rounds:
            return None
        from_round = first_amendable_round(times, max(position, time.round))
        if 0 < facts.total_rounds < from_round + config.num_settling_rounds:
            return None
        has_public_peers = self._node.membership.has_public_peers
        run_s = self._run_s(time.elapsed_s)
        round_s = target_round_s(
            facts.manifest,
            trainers,
            run_s=run_s,
            has_public_peers=has_public_peers,
            num_on_standby=self._num_on_standby(),
            config=config,
        )
        if round_s is not None and self._is_worth_it(round_s):
            self._too_short_since_s = None
            return PaceChange(from_round=from_round, round_s=round_s)
        # The time to find all partners needs no confirmation, unless the latency is so high that it may be congestion.
        round_trip_s = swarm_round_trip_s(trainers, has_public_peers=has_public_peers, config=config)
        round_trip_s = min(round_trip_s, config.assumed_round_trip_s)
        searching_s = search_round_s(facts.manifest, num_peers=len(trainers), round_trip_s=round_trip_s, config=config)
        is_too_short = searching_s >= config.min_change_factor * times.newest_s
        return PaceChange(from_round=from_round, round_s=searching_s) if is_too_short else None

    def _num_on_standby(self) -> int:
        peers = self._node.directory.peers.values()
        return sum(isinstance(r, TrainerRecord) and r.is_trusted and r.pause_reason == "standby" for r in peers)

    def _is_worth_it(self, round_s: float) -> bool:
        """Small changes are left out. Rounds grow only after a while, because each snapshot fills an uplink briefly."""
        config = self._config
        times = self._facts.times
        if round_s < config.min_change_factor * times.newest_s:
            self._too_short_since_s = None
            return config.min_change_factor * round_s <= times.newest_s
        now_s = asyncio.get_running_loop().time()
        if self._too_short_since_s is None:
            self._too_short_since_s = now_s
        return now_s >= self._too_short_since_s + config.congestion_factor * times.planned_s

    def _run_s(self, elapsed_s: float) -> float:
        """The expected duration of the whole run. One without end is assumed to be half done."""
        facts = self._facts
        directory = self._node.directory
        if facts.total_rounds:
            return facts.times.elapsed_s(facts.total_rounds)
        tokens_per_s = count_swarm(directory.trainers.values(), self._node.reputations).tokens_per_s
        if facts.ledger.used_fraction and tokens_per_s:
            return elapsed_s + facts.ledger.tokens_left / tokens_per_s
        return 2.0 * elapsed_s

    def _sign(self, seen: Control, change: PaceChange) -> None:
        identity = self._node.resources.identity
        with self._file.locked() as control:
            if control.number == seen.number:
                self._file.sign(
                    control.model_copy(update={"pace_changes": with_change(control.pace_changes, change)}), identity
                )
