"""The bootstrap node amends a default length, so that the swarm reaches the loss that one peer would reach.

A token counts with the efficiency that the present swarm would have in a whole run
(averaging/scaling_law.py). The length is the tokens so far, plus those that this swarm needs for
the missing worth. So it grows when a crowd arrives, and shrinks when the crowd leaves.

Peers that vanish may still train, behind a network partition or with expired passes. A shorter length could
then end their run without a decay. So the run shrinks only after the time in which that crowd would finish it.

This node saves what it has measured, so a restart changes no decision, also during a partition. While it is offline, the last
length holds, and the wait for a crowd stands still. Each amendment also has the missing worth, for a lost home.
"""

import asyncio
import contextlib
import statistics
from collections import deque
from dataclasses import dataclass

from pydantic import TypeAdapter

from bootstrap.amendments.length_change import Length, Reached, signed_worth, with_length
from node.storage.layout import RunFile
from node.swarm.control_file import ControlFile
from node.swarm.scaling import SwarmScaling, swarm_scaling
from node.swarm.swarm_node import SwarmNode
from protocol.helpers.state_files import load_state, write_state
from protocol.run.amendments import MAX_LENGTH_CHANGES, TokenWorth
from protocol.run.control import Control
from protocol.run.ledger import COMPLETE_FRACTION

NUM_POLLS = 5
"""The efficiency is the median of this many heartbeats. Meanwhile the pace adapts to new peers."""
MIN_CHANGE = 0.1
"""An amendment must add or remove this fraction of the run's worth. It also leaves this much for the decay."""
NUM_EARLY_CHANGES = 6
"""The rest of MAX_LENGTH_CHANGES is spread over the run, so that early churn cannot use up all amendments."""
MIN_VISIBLE_FRACTION = 0.9
"""If the swarm's size falls below this fraction of its peak, the others may be out of sight, or wait for their audits."""


@dataclass(kw_only=True)
class _Measured:
    """What a restarted node goes on from."""

    version: tuple[int, int]
    """The `_length_version` for which `worth` holds."""
    worth: TokenWorth
    peak_size: float = 0.0
    peak_left_s: float = 0.0
    """The time that the swarm would still need for the run, if it had kept its peak size."""


_MEASURED = TypeAdapter(_Measured)


class LengthSetter:
    """Adds up what the tokens of the trusted and verified peers are worth."""

    def __init__(self, node: SwarmNode, file: ControlFile) -> None:
        self._node = node
        self._facts = node.facts
        self._manifest = node.facts.manifest
        self._file = file
        self._efficiencies: deque[float] = deque(maxlen=NUM_POLLS)
        self._sizes: deque[float] = deque(maxlen=NUM_POLLS)
        self._path = node.resources.folder / RunFile.LENGTH
        control = node.facts.control
        self._state = _Measured(version=_length_version(control), worth=signed_worth(self._manifest, control))
        with contextlib.suppress(OSError):
            consequence = "the run's length may change once more"
            self._state = (
                load_state(self._path, _MEASURED.validate_json, consequence=consequence, is_cache=True) or self._state
            )
        self._watched_at_s: float | None = None
        self._may_be_cut_off = False
        self._has_watched = False

    async def poll(self) -> None:
        """Sign a new length if the present one is clearly too short or too long."""
        control = self._facts.control
        ledger = self._facts.ledger
        if not self._may_change(control) or self._is_nearly_done(control) or (efficiency := self._measure()) is None:
            return
        state = self._state
        if state.version != _length_version(control):
            state.version = _length_version(control)
            state.worth = signed_worth(self._manifest, control)
        # The median lags, and a crowd that reappears after a partition brings all its tokens at once.
        worth = state.worth.advance(ledger.used_tokens, efficiency=min(efficiency, self._efficiencies[-1]))
        state.worth = worth.model_copy(update={"efficiency": efficiency})
        with contextlib.suppress(OSError):  # the node already warns of a full disk
            await asyncio.to_thread(write_state, self._path, _MEASURED.dump_json(state), is_cache=True)
        if (length := self._next_length(control)) is not None:
            await asyncio.to_thread(self._sign, length, Reached(self._node.run_time().round, ledger.state))
            self._node.control_gossip.read_file()

    def _may_change(self, control: Control) -> bool:
        is_ending = control.last_round or control.data_end_round or control.has_ended
        return control.has_automatic_length(self._manifest) and not (is_ending or control.is_paused)

    def _is_nearly_done(self, control: Control) -> bool:
        """Measured from the last amendment. After a large crowd has left, the few remaining tokens are worth a lot."""
        ledger = self._facts.ledger
        start = control.length_changes[-1].done_fraction if control.length_changes else 0.0
        return bool(self._facts.data_end_round) or ledger.used_fraction - start >= COMPLETE_FRACTION * (1.0 - start)

    def _measure(self) -> float | None:
        """The swarm's efficiency; None until it is known."""
        node = self._node
        swarm = swarm_scaling(node.directory.trainers.values(), self._facts, reputations=node.reputations)
        if swarm is None or not node.directory.sees_all:
            self._efficiencies.clear()
            self._watched_at_s = None
            return None
        efficiency = 1.0 / swarm.length_factor(self._manifest.sync.total_tokens)
        if not self._has_watched:
            self._has_watched = True
            self._assume_signed_crowd(swarm, efficiency=efficiency)
        self._watch_size(swarm)
        self._efficiencies.append(efficiency)
        return statistics.median(self._efficiencies) if len(self._efficiencies) == NUM_POLLS else None

    def _assume_signed_crowd(self, swarm: SwarmScaling, *, efficiency: float) -> None:
        """A node may start during a partition, and its file may be old or lost. So the crowd for which the length was
        signed may still train, and may have trained all tokens since the last poll."""
        state = self._state
        signed = signed_worth(self._manifest, self._facts.control).efficiency
        state.worth = state.worth.model_copy(update={"efficiency": min(state.worth.efficiency, signed)})
        ratio = efficiency / signed  # that crowd was at least so many times as large
        if ratio > 1.0 and ratio * swarm.num_peers > state.peak_size:
            state.peak_size = ratio * swarm.num_peers
            state.peak_left_s = self._facts.ledger.tokens_left / (ratio * swarm.tokens_per_s)

    def _watch_size(self, swarm: SwarmScaling) -> None:
        now_s = asyncio.get_running_loop().time()
        state = self._state
        state.peak_left_s -= 0.0 if self._watched_at_s is None else now_s - self._watched_at_s
        self._watched_at_s = now_s
        state.peak_size = max(state.peak_size, swarm.num_peers) if state.peak_left_s > 0.0 else swarm.num_peers
        self._sizes.append(swarm.num_peers)
        self._may_be_cut_off = min(self._sizes) < MIN_VISIBLE_FRACTION * state.peak_size
        if not self._may_be_cut_off:
            state.peak_left_s = self._facts.ledger.tokens_left / swarm.tokens_per_s

    def _max_tokens(self) -> int:
        """The manifest's limit, or less if a large dataset has turned out smaller than `init` estimated."""
        ledger = self._facts.ledger
        return int(self._manifest.sync.max_tokens * min(ledger.epoch_units / ledger.units.num_per_epoch, 1.0))

    def _next_length(self, control: Control) -> Length | None:
        sync = self._manifest.sync
        worth = self._state.worth
        present = control.length(self._manifest).total_tokens
        min_change = MIN_CHANGE * sync.total_tokens / worth.efficiency
        needed = worth.used_tokens + worth.missing_tokens / worth.efficiency
        tokens = min(max(needed, present) if self._may_be_cut_off else needed, self._max_tokens())
        must_grow = needed >= present + min_change and tokens > present
        if not must_grow:
            tokens = max(tokens, worth.used_tokens + min_change)
            if tokens > present - min_change:
                return None
        done = max(1.0 - worth.missing_tokens / sync.total_tokens, self._facts.ledger.used_fraction)
        num_allowed = NUM_EARLY_CHANGES + done * (MAX_LENGTH_CHANGES - NUM_EARLY_CHANGES)
        num_reserved = int(must_grow)  # the crowd may leave again
        return Length(total_tokens=round(tokens)) if len(control.length_changes) + num_reserved < num_allowed else None

    def _sign(self, length: Length, reached: Reached) -> None:
        with self._file.locked() as control:
            if self._may_change(control) and _length_version(control) == self._state.version:
                worth = self._state.worth
                changed = with_length(control, length, manifest=self._manifest, reached=reached, worth=worth)
                self._file.sign(changed, self._node.resources.identity)


def _length_version(control: Control) -> tuple[int, int]:
    return control.num_length_changes, control.num_rollbacks
