"""Connects the trainer of a full language model (model/training/trainer.py) to this peer's data and to the swarm."""

import asyncio
import contextlib
import functools
import logging
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from dataclasses import asdict, replace
from typing import Any

from blake3 import blake3
from torch import Tensor

from averaging.config import DEFAULT_CONFIG
from averaging.rule.replica import Allocator, zeros_in_memory
from model.data.batches import Windows
from model.data.shards import Tokens
from model.evaluate import LossSum
from model.training.privacy import PrivacyAccount
from model.training.trainer import FullModelTrainer, StepStats
from node.audits.proof import AuditModel, audited_span
from node.audits.prover import Prover
from node.computing.compute import Compute
from node.data.batches import BatchSource
from node.events import EventLog
from node.learners.own_site import OwnSite
from node.learners.training_started import report_training
from node.rounds.learner import HeldoutLoss, Learner, OnLoss
from node.swarm.run_state import RunState
from protocol.errors import UserError, is_out_of_memory
from protocol.helpers.time_account import spending
from protocol.run.loss_scale import damage_margin, guessing_loss
from protocol.run.sizes import exchange_plan
from protocol.run.step_rule import StepConditions

logger = logging.getLogger(__name__)

NUM_KNOWN_LOSSES = 16
MIN_SAMPLE_TOKENS, MAX_SAMPLE_TOKENS = 256, 2048
SAMPLE_FRACTION = 0.05
"""Within those limits, a loss check uses this fraction of the tokens that the peer trains on in a round. Three checks then take
about a twentieth of a round."""


class FullModelLearner(Learner):
    """Lets `trainer` take its steps on the batches of `source`. See `Replica` for `zeros`. All learners of a peer share
    one `privacy`, and with local data one `site`."""

    def __init__(
        self,
        trainer: FullModelTrainer,
        *,
        source: BatchSource,
        compute: Compute,
        run: RunState,
        zeros: Allocator = zeros_in_memory,
        privacy: PrivacyAccount | None = None,
        site: OwnSite | None = None,
    ) -> None:
        self.trainer = trainer
        self.recipe = trainer.backend.recipe
        super().__init__(
            trainer.manifest, trainer.backend.flat, compute=compute, keeps_ema=self.recipe.keeps_ema, zeros=zeros
        )
        self.gathers_state = trainer.backend.gathers_state
        self._source = source
        self._site = site
        self.local_heldout = source.local_heldout
        self._run = run
        self.conditions = StepConditions()
        """The conditions from which the current batch size was computed."""
        self.text: Windows | None = None
        """The text that this peer is reading. The loss check takes its sample from it."""
        self._sample_tokens = MIN_SAMPLE_TOKENS
        """The tokens of a loss check. It has at least one sequence."""
        self.privacy = privacy or PrivacyAccount()
        self.prover: Prover | None = None
        """Set on a public peer."""
        self._known_losses: deque[tuple[bytes, dict[str, LossSum]]] = deque(maxlen=NUM_KNOWN_LOSSES)
        """The last held-out losses, each with the hash of its weights."""

    @contextlib.asynccontextmanager
    async def running(self, data: dict[str, Any] | None) -> AsyncIterator[None]:
        self._source.resume(data)
        try:
            with self._site.training(self.state.round) if self._site else contextlib.nullcontext():
                yield
        finally:
            self._source.stop_downloads()

    def report_start(self, events: EventLog) -> None:
        devices = self.trainer.backend.devices
        report_training(events, self.manifest.inner, recipe=self.recipe, devices=devices, round=self.state.round)

    async def step(self, lr_scale: float) -> tuple[StepStats, float]:
        while (sequences := await self._next_batch()) is None:
            pass
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        try:
            stats, seconds = await self.compute.timed_in_parts(
                functools.partial(self.train, sequences, lr_scale=lr_scale)
            )
        finally:  # a cancelled step may have changed the weights too
            self.privacy.training_s += loop.time() - started_s
        if self.prover is not None:
            await self.prover.after_step(*self._source.public_position, self._source.public_leases)
        return stats, max(seconds, stats.device_s)

    async def _next_batch(self) -> Tensor | None:
        """Wait until the next step is due. None if a site may not train this batch; the next call then waits."""
        run_tokens = math.inf
        if self._site is not None:
            await self._site.rest()
            run_tokens = self._site.run_tokens
        tokens_per_s = self._run.tokens_per_s
        affordable = int(SAMPLE_FRACTION * tokens_per_s * self._run.round_s)
        self._sample_tokens = min(max(affordable, MIN_SAMPLE_TOKENS), MAX_SAMPLE_TOKENS)
        ignores_speed = self.manifest.inner.is_repeatable and self._run.speed_fraction == 1.0
        self.conditions = StepConditions(
            tokens_per_s=0.0 if ignores_speed else tokens_per_s,
            speed_fraction=self._run.speed_fraction,
            run_tokens=run_tokens if run_tokens < math.inf else self._run.expected_tokens,
            local_sequences=self._source.num_local_sequences,
        )
        settings = self.trainer.settings(self.conditions)
        sequences = await self._next_sequences(settings.batch_sequences)
        return sequences if self._site is None or self._site.begin_step(settings.batch_tokens) else None

    def train(
        self, sequences: Tensor, must_pause: Callable[[], bool] = lambda: False, *, lr_scale: float = 1.0
    ) -> Iterator[StepStats | None]:
        """The part of `step` that runs on the compute thread. See `Compute.timed_in_parts`."""
        conditions = replace(self.conditions, schedule=lr_scale, gains=self.state.gains)
        if self._site is not None:
            conditions = replace(conditions, site_ratio=self._site.size_ratio)
        rests = self.compute.duty < 1.0  # a rest's length comes from this thread's clock, so the step must be over
        stats = yield from self.trainer.step(sequences, conditions=conditions, must_pause=must_pause, waits=rests)
        self.privacy.count_step(noise=self.recipe.noise)
        if stats.tokens:
            self.state.count_step(stats.tokens)
        if self._site is not None:
            self._site.count_step(stats.tokens)
        yield stats

    async def _next_sequences(self, num_sequences: int) -> Tensor:
        while self._run.must_rest:
            await self._run.facts.changes.wait()
        while self.recipe.noise and self.privacy.is_spent(
            self.manifest
        ):  # the peer leaves, unless it has done its part
            if self._site is not None:
                self._site.update_progress()
            if self._run.facts.ledger.is_used_up:
                await self._source.next(num_sequences)  # proposes the end
            await self._run.facts.changes.wait()
        # Without data, wait until the run gets more or becomes longer. The round loop cancels this step when it ends.
        while not len(sequences := await self._source.next(num_sequences)):
            await self._run.facts.changes.wait()
        text = self.text = self._source.windows
        assert text is not None
        return await asyncio.to_thread(text.draw_secretly, num_sequences) if self.recipe.noise else sequences

    def evaluate(self, weights: Mapping[str, Tensor] | None = None) -> float:
        return LossSum.total(self._heldout_losses(weights).values()).mean

    def accuracy_at(self, loss: float) -> float | None:
        totals = (LossSum.total(losses.values()) for _, losses in self._known_losses if self.manifest.dpo_beta)
        return next((total.accuracy for total in totals if total.mean == loss), None)

    def local_loss(self, weights: Mapping[str, Tensor]) -> float | None:
        if self.local_heldout is None:
            return None
        return self._heldout_losses(weights, {"local": self.local_heldout.tokens})["local"].mean

    async def heldout_loss(self, on_loss: OnLoss | None = None) -> HeldoutLoss | None:
        try:
            losses = await self.compute.run_beside_steps(self._measure_result, on_loss)
            local = await self.measure_local_loss()
        except UserError as error:  # another program has taken the memory
            logger.warning("the loss of this round was not measured: %s", error)
            return None
        sources = {name: round(loss.mean, 4) for name, loss in losses.items()}
        return HeldoutLoss(LossSum.total(losses.values()).mean, sources if len(sources) > 1 else None, local)

    def _measure_result(self, on_loss: OnLoss | None) -> dict[str, LossSum]:
        losses = self._heldout_losses(self.flat.views(self.state.result))
        if on_loss is not None:
            total = LossSum.total(losses.values())
            on_loss(total.mean, total.num_tokens)
        return losses

    @spending("evaluation")
    def _heldout_losses(
        self, weights: Mapping[str, Tensor] | None, texts: Mapping[str, Tokens] | None = None
    ) -> dict[str, LossSum]:
        """Weights that were evaluated recently are not evaluated again, wherever they come from."""
        if weights is None:
            return self.trainer.heldout_losses()
        digest = blake3()  # of every value, because the loss decides whether another peer's weights are adopted
        for name in self.flat.shapes:
            digest.update(weights[name].detach().cpu().float().numpy().ravel().data.cast("B"))
        key = digest.digest() + "".join(texts or ()).encode()
        if (losses := dict(self._known_losses).get(key)) is None:
            measure = spending("evaluation")(self.trainer.heldout_losses)
            losses = self.compute.between_steps(measure, weights, texts=texts)
            self._known_losses.append((key, losses))
        return losses

    def sample_loss(self, span: slice, values: Tensor) -> float | None:
        """The loss on random sequences of this peer's text, which partners cannot predict."""
        if self.text is None or self.recipe.noise:  # with noise, the decision would tell something about the text
            return None
        num_sequences = max(1, self._sample_tokens // self.trainer.sequence_tokens)
        sample = self.text.sample(num_sequences, seed=self.state.secret_seed(span))
        self.num_checked_tokens += num_sequences * self.trainer.sequence_tokens
        try:
            loss = self.trainer.loss_with(sample, span=span, values=values)
        except RuntimeError as error:
            if is_out_of_memory(error):  # another program has taken it
                return None
            raise
        # The weights of other sites are expected to be worse on this site's data. So only damage may fail the check.
        return loss if self._site is None else max(loss, damage_margin(0.0, guessing_loss(self.manifest)))

    @spending("evaluation")
    def audit_model(self) -> AuditModel:
        """This peer's model, for audits of public peers."""
        span = audited_span(
            self.flat.shapes, num_slices=exchange_plan(self.manifest).num_slices, config=DEFAULT_CONFIG.defence.audit
        )
        return AuditModel(
            weights=self.state.replica.base[span].clone(),
            loss_with=lambda sequences, values: self.trainer.loss_with(sequences, span=span, values=values),
        )

    def read_weights(self, span: slice) -> None:
        self.trainer.backend.read_weights(span)

    @contextlib.contextmanager
    def changing(self, span: slice) -> Iterator[None]:
        with self.trainer.changing(span), self.prover.excluding(span) if self.prover else contextlib.nullcontext():
            yield

    def restart(self) -> None:
        self.trainer.restart()
        if self.prover is not None:
            self.prover.restart()

    def state_dict(self) -> dict[str, Tensor]:
        return self.trainer.optimizer.named_tensors()

    def load_state_dict(self, tensors: Mapping[str, Tensor]) -> None:
        self.trainer.optimizer.load_named_tensors(tensors)

    def saved_values(self) -> dict[str, Any]:
        values: dict[str, Any] = {"privacy": asdict(self.privacy), "data": self._source.state_dict()}
        if (local := self.local_heldout) is not None:
            values |= {"local_digest": local.digest, "local_losses": [*local.losses.items()]}
        if self._site is not None:
            values["site"] = self._site.state_dict()
        return values

    def continue_from(self, meta: Mapping[str, Any]) -> None:
        if (local := self.local_heldout) is not None and meta.get("local_digest") == local.digest and not local.losses:
            local.losses.update(meta["local_losses"])
        if self._site is not None:
            self._site.continue_from(meta["site"])
        self.privacy.continue_from(PrivacyAccount(**meta["privacy"]))
        if (earlier_noise := self.privacy.min_noise) and not self.recipe.noise:
            raise UserError(
                f"this peer has protected its text with noise; join with --noise {earlier_noise:g} again, or with another "
                "--home folder"
            )
