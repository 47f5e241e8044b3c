"""The learner of a model that a user's script trains, in another process.

θ is a copy. The script trains on while the swarm works on it, so a change of θ goes back as a correction, which the script
adds to its newer weights. One call of `step` covers all that the script has done since its counters were last polled.
"""

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from typing import Any

from torch import Tensor

from model.training.flat_parameters import FlatWeights
from model.training.trainer import StepStats
from node.computing.compute import Compute
from node.data.work_unit_choice import WorkUnitChoice
from node.learners.script.channel import ScriptChannel
from node.rounds.learner import Learner
from node.rounds.training_state import ALL_WEIGHTS
from protocol.helpers.time_account import spending

logger = logging.getLogger(__name__)

_POLLS_PER_ROUND = 20
_MAX_POLL_S = 1.0
_NUM_SEEDS = 1 << 32
"""numpy accepts no larger one."""


class ScriptLearner(Learner):
    """Lets the script take the steps. The constructor waits for the script, so call it on the compute thread.

    Args:
        flat: the run's initial weights.
        frozen: the run's fingerprints of the other tensors, which the script checks.
        choice: counts the script's samples in the ledger.

    Raises:
        UserError: the script has ended, or its model does not match. All methods may raise the first.
    """

    def __init__(
        self, flat: FlatWeights, *, frozen: str, channel: ScriptChannel, choice: WorkUnitChoice, compute: Compute
    ) -> None:
        manifest = choice.run.manifest
        super().__init__(manifest, flat, compute=compute)
        self._run = choice.run
        self._channel = channel
        self._counters = channel.counters
        self._counting = threading.Lock()
        self._num_counted = self._num_reported = 0
        """The script's samples that the training state has counted, and those that `step` has returned."""
        self._num_counted_steps = 0
        self._is_running = False
        """Until then θ stays here, so a script that fails to join keeps its own weights."""
        self._is_just_replaced = False
        self._has_warned = False
        self._num_unmarked = 0.0
        """Samples for which no work unit is marked in the ledger yet."""
        self._choice = choice
        channel.wait()
        channel.open_window(len(flat.theta))
        channel.call("layout", tensors=[*flat.shapes.items()], frozen=frozen, needs_loss=manifest.has_loss)

    @contextlib.asynccontextmanager
    async def running(self, data: dict[str, Any] | None) -> AsyncIterator[None]:
        try:
            await self.compute.run(self._begin)
            yield
        finally:
            self._counters.may_train = False

    def _begin(self) -> None:
        self._num_counted = self._num_reported = int(self._counters.num_samples)
        self._num_counted_steps = int(self._counters.num_steps)
        self._replace()
        self._is_running = True

    def finish(self) -> None:
        """Tell the script that the work is done. After the run, it gets exactly the weights that the others have."""
        if self._is_over:
            self.flat.theta.copy_(self.state.result)
            self._replace()
            self._counters.progress = 1.0
        self._counters.round = self.state.round
        self._counters.has_ended = True

    @property
    def _is_over(self) -> bool:
        return self._run.is_over(self.state.round)

    async def step(self, lr_scale: float) -> tuple[StepStats, float]:
        loop, counters = asyncio.get_running_loop(), self._counters
        started_s = loop.time()
        try:
            while True:
                self._tell_script()
                self.compute.account.set_default("gradients" if counters.may_train else "waiting")
                await asyncio.sleep(min(self._run.round_s / _POLLS_PER_ROUND, _MAX_POLL_S))
                if num_samples := self._count_samples() - self._num_reported:
                    break
        except asyncio.CancelledError:  # for a pause, or for the final averaging
            counters.may_train = False
            raise
        finally:
            self.compute.account.set_default("waiting")
        self._is_just_replaced = False
        self._num_reported += num_samples
        self._mark_units(num_samples)
        return StepStats(loss=counters.loss, tokens=num_samples), loop.time() - started_s

    def _count_samples(self) -> int:
        """Count the script's new samples and steps, and return its total samples. Both threads call this."""
        with self._counting:
            if num_new := int(self._counters.num_samples) - self._num_counted:
                num_steps = int(self._counters.num_steps) - self._num_counted_steps
                self.state.count_step(num_new, num_steps=num_steps)
                self._num_counted_steps += num_steps
                self._num_counted += num_new
            return self._num_counted

    def _tell_script(self) -> None:
        counters = self._counters
        counters.duty = self.compute.duty
        counters.round = self.state.round
        counters.num_peers = self._run.swarm.num_trainers + (not self._run.member.is_trusted)
        ended_fraction = self._run.time_fraction_of(self._run.facts.total_rounds)
        counters.progress = min(max(self._run.planned_fraction_done, ended_fraction), 1.0)
        counters.lr_factor = self.state.gains.learning_rate
        counters.may_train = not self._run.must_rest

    def _mark_units(self, num_samples: int) -> None:
        """In a run with a length in samples, the ledger counts them (protocol/run/ledger.py)."""
        self._num_unmarked += num_samples if self._choice.units.total else 0
        while self._num_unmarked >= self._choice.units.mean_tokens and self._choice.take() is not None:
            self._num_unmarked -= self._choice.units.mean_tokens
        if self._choice.units.total:
            self._choice.renew_lease(step_tokens=num_samples, unread_tokens=0.0)
        if self._choice.units.total and self._run.facts.ledger.is_used_up:
            self._choice.propose_end()

    def read_weights(self, span: slice) -> None:
        if not self._is_running:
            return
        if self._is_over:  # the last round may have ended between two calls of `step`
            self._counters.may_train = False
        asked_s = time.monotonic()
        self._channel.call("read", **self._range(span))
        self.flat.theta[span] = self._channel.window[span]
        self._count_samples()
        if (waited_s := time.monotonic() - asked_s) > self.manifest.sync.planned_round_s / 2 and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "the script has not called Swarm.step for %.0f s, so this peer may miss exchanges; call it several times "
                "per round, if necessary with 0 samples",
                waited_s,
            )

    @contextlib.contextmanager
    def changing(self, span: slice) -> Iterator[None]:
        if not self._is_just_replaced:  # after a divergence, the script's next step may diverge again
            self.read_weights(span)
        theta = self.flat.theta[span]
        before = theta.clone()
        yield
        self._channel.wait()
        self._channel.window[span] = before.neg_().add_(theta)
        self._channel.post("add", **self._range(span))

    def restart(self) -> None:
        if self._is_running:
            self._replace()
            self._is_just_replaced = True

    def _replace(self) -> None:
        self._channel.wait()
        self._channel.window.copy_(self.flat.theta)
        self._channel.call("replace", **self._range(ALL_WEIGHTS))

    @spending("evaluation")
    def evaluate(self, weights: Mapping[str, Tensor] | None = None) -> float | None:
        if weights is None:
            return self._loss(slice(0, 0))
        self._channel.wait()
        for name, view in self.flat.views(self._channel.window).items():
            view.copy_(weights[name])
        return self._loss(ALL_WEIGHTS)

    def sample_loss(self, span: slice, values: Tensor) -> float | None:
        self._channel.wait()
        self._channel.window[span] = values
        return self._loss(span, seed=self.state.secret_seed(span) % _NUM_SEEDS)

    def _loss(self, span: slice, *, seed: int = 0) -> float | None:
        loss: float | None = self._channel.call("loss", seed=seed, **self._range(span))
        return loss

    def _range(self, span: slice) -> dict[str, int]:
        begin, end, _ = span.indices(len(self.flat.theta))
        return {"begin": begin, "end": end}
