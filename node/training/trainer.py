"""The training state of a peer: weights, inner optimizer, averaging state and counters.

`Trainer` trains a whole model. The trainer of a pipeline stage is in node/pipeline/trainer.py. `TrainingState` is their
common base class. All methods are synchronous and run on the compute thread.

    step, step, …  ─►  end_round (packs the weights to send)  ─►  step, step, …  ─►  apply (between two steps, when the
    exchange is done)
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import math
import platform
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from averaging.admission import Admission
from averaging.replica import FlatParameters, Outcome, RemoteUpdate, Replica, Update
from kernels.compiled import Compiler
from kernels.native import in_threads
from model.data.shards import RoundBatches, Tokens, heldout_batches
from model.formats.weights import decode_weights, encode_weights, trained_parameters
from model.optim import (
    CLIP_NORM,
    MUON_MOMENTUM,
    InnerOptimizer,
    build_optimizer,
    learning_rate,
    set_learning_rate,
    set_weight_decay,
)
from model.transformer import Stage
from node.machine.compute import is_out_of_memory
from node.training.gradients import Gradients, SeveralDevices, in_bfloat16
from node.training.initial_model import initial_model
from node.training.privacy import NoisyGradient
from protocol.blobs import BlobStore
from protocol.errors import UserError
from protocol.manifest import Manifest

SAMPLE_TOKENS = 2048
"""A peer tests weights that are far from its own on at most this many tokens, or half a training step."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StepStats:
    """The result of one inner step: mean loss in nats per token (NaN if there is none), and number of tokens."""

    loss: float
    tokens: int


MEAN_SHARE, MOST_MEAN_ROUNDS = 1 / 8, 16
"""The mean covers about the last eighth of all rounds so far, but never more than 16 rounds."""


class TrainingState(ABC):
    """Weights, inner optimizer and averaging state of one peer.

    Args:
        manifest: the run.
        model: the whole model or a stage, with initial weights, on the device for training.
        saves_memory: use `StatelessOptimizer` instead of the optimizer of the run, unless only adapters are trained.
    """

    def __init__(self, manifest: Manifest, model: Stage, *, saves_memory: bool = False) -> None:
        self.manifest = manifest
        self._module = model
        self.optimizer_kind = "stateless" if saves_memory and not manifest.inner.lora_rank else manifest.inner.optimizer
        self._momentum = MUON_MOMENTUM if self.optimizer_kind == "stateless" else 0.0
        """Before each step, the last gradient is multiplied by this, and the new one is added (see `StatelessOptimizer`)."""
        self.flat = FlatParameters(model)
        self.optimizer = self._new_optimizer()
        self.replica = Replica(self.flat.theta, admission=Admission(), loss=self._sample_loss)
        self.position = 0.0
        """Time since the run began, in rounds. The learning rate depends on it."""
        self.round = 0
        self.steps_in_round = 0
        self.tokens_in_round = 0
        self.tokens = 0
        self.num_divergences = 0
        """Number of rounds whose training was discarded, because the weights were not finite."""
        self.least_noise = 0.0
        """The smallest noise of any training step in this run (node/training/privacy.py)."""
        self.is_shared = False
        """Whether these weights contain training of other peers, from this session or an earlier one."""
        self._mean: Tensor | None = None
        """See `Recipe.keeps_mean`."""

    @property
    def result(self) -> Tensor:
        """The weights that users and new peers get, fp32 [P] in main memory."""
        return self.replica.base if self._mean is None else self._mean

    def _new_optimizer(self) -> InnerOptimizer:
        return build_optimizer(self._module, self.optimizer_kind, weight_decay=self.manifest.inner.weight_decay)

    def _reset_optimizer(self) -> None:
        """Forget the state of the optimizer, because it belongs to other weights."""
        if self._momentum:
            self._module.zero_grad(set_to_none=False)
        self.optimizer = self._new_optimizer()

    @abstractmethod
    def evaluate(self, weights: Mapping[str, Tensor] | None = None) -> float | None:
        """Mean loss over the held-out set in nats per token.

        Args:
            weights: weights to evaluate instead of the current ones.

        Returns:
            The loss, or None for a pipeline stage, which cannot compute a loss alone.
        """

    def _sample_loss(self, weights: Tensor) -> float | None:
        """A quick measurement of the loss with other weights, [P]; None for a pipeline stage."""
        return None

    def take_step(self, tokens: int) -> None:
        """Take a step of the inner optimizer with the current gradients, which were computed from `tokens` tokens."""
        sync, inner = self.manifest.sync, self.manifest.inner
        rate = learning_rate(self.position, inner.lr, warmup=inner.warmup_rounds, total=sync.total_rounds)
        gains = self.replica.swarm_size.gains
        if inner.optimizer == "muon":
            rate *= gains.learning_rate * self.replica.swarm_size.slow_peer_factor
        else:  # AdamW learns much less if its learning rate is too high, so it gets only the outer momentum
            gains = replace(gains, learning_rate=1.0)
        set_learning_rate(self.optimizer, rate)
        set_weight_decay(self.optimizer, inner.weight_decay * gains.weight_decay)
        max_norm = CLIP_NORM / (1.0 - self._momentum)  # with momentum, this is the sum of many gradients of CLIP_NORM
        torch.nn.utils.clip_grad_norm_(self._module.parameters(), max_norm)
        self.optimizer.step()
        self.steps_in_round += 1
        self.tokens_in_round += tokens
        self.tokens += tokens

    def end_round(self, next_round: int) -> Update:
        """End the round: take the outer momentum step, and pack the weights to send. The next step belongs to `next_round`.

        The update gets the number `next_round - 1`. After missed rounds, this is the round for which the other peers
        exchange now. If the weights are not finite, the training of this round is discarded, and the weights from
        before it are packed.
        """
        self.replica.take_momentum_step()
        try:
            update = self.replica.pack(round=next_round - 1, tokens=self.tokens_in_round)
        except FloatingPointError:
            self.num_divergences += 1
            self.replica.undo_round()
            self._reset_optimizer()
            update = self.replica.pack(round=next_round - 1, tokens=0)
        self.round = next_round
        self.steps_in_round = 0
        self.tokens_in_round = 0
        return update

    def apply(self, partners: Sequence[RemoteUpdate]) -> Outcome:
        """Average the weights of the last round with those of the partners, if there are any."""
        outcome = self.replica.apply(partners)
        self.is_shared = self.is_shared or outcome.kind in ("averaged", "clipped")
        if self._mean is not None:
            self._mean.lerp_(self.replica.base, 1.0 / min(max(MEAN_SHARE * self.round, 1.0), MOST_MEAN_ROUNDS))
        return outcome

    def snapshot(self) -> bytes:
        """`result` as a safetensors file, from which new peers start."""
        return encode_weights(self.flat.views(self.result))

    def read_snapshot(self, data: bytes) -> dict[str, Tensor]:
        """Decode a snapshot of this run's model.

        Raises:
            CheckpointError: names, shapes or types do not fit the model, or values are not finite.
        """
        return decode_weights(data, {name: tuple(p.shape) for name, p in trained_parameters(self._module).items()})

    def distance(self, weights: Mapping[str, Tensor]) -> float:
        """The relative distance of `weights` from our own after the last round: ‖weights − own‖ / ‖own‖."""
        own = self.flat.views(self.replica.base)
        squares = sum(float((weights[name] - view).square().sum()) for name, view in own.items())
        return math.sqrt(squares) / max(float(torch.linalg.vector_norm(self.replica.base)), 1e-30)

    def adopt(self, weights: Mapping[str, Tensor], round: int) -> None:
        """Continue from another peer's weights in `round`. The optimizer state is reset, and the training of the current
        round is discarded."""
        for name, view in self.flat.views(self.replica.base).items():
            view.copy_(weights[name])
        self.replica.start_from(self.replica.base)
        if self._mean is not None:
            self._mean.copy_(self.replica.base)
        self._reset_optimizer()
        self.round = round
        self.tokens_in_round = 0

    def checkpoint(self, batches: RoundBatches | None) -> tuple[dict[str, Tensor], dict[str, Any]]:
        """Everything needed to continue later: tensors, and a JSON-compatible dict with the other values."""
        tensors = {f"replica.{key}": value for key, value in self.replica.state_dict().items()}
        tensors["theta"] = self.flat.theta
        if self._mean is not None:
            tensors["mean"] = self._mean
        for index, state in self.optimizer.state_dict().items():
            tensors |= {f"optimizer.{index}.{key}": value for key, value in state.items()}
        meta = {
            "round": self.round,
            "steps_in_round": self.steps_in_round,
            "tokens_in_round": self.tokens_in_round,
            "tokens": self.tokens,
            "is_shared": self.is_shared,
            "least_noise": self.least_noise,
            # Before the first step of a round, `batches` may still belong to the previous round.
            "cursor": batches.cursor if batches is not None and self.steps_in_round else None,
            "admission": self.replica.admission.state_dict(),
            "swarm_size": self.replica.swarm_size.state_dict(),
        }
        return tensors, meta

    def count_earlier(self, meta: Mapping[str, Any]) -> None:
        """Continue the count of tokens and the smallest noise of an earlier session.

        Args:
            meta: the values in its checkpoint.

        Raises:
            UserError: that session was protected by noise, and this one is not.
        """
        earlier_noise = float(meta.get("least_noise", 0.0))
        if meta["tokens"] and earlier_noise and not self.least_noise:
            raise UserError(
                f"this peer has protected its text with noise; join with --noise {earlier_noise:g} again, or with another "
                "--home folder"
            )
        self.tokens = max(self.tokens, int(meta["tokens"]))
        if self.tokens:
            self.least_noise = min(self.least_noise, earlier_noise)

    def restore(self, tensors: Mapping[str, Tensor], meta: Mapping[str, Any]) -> None:
        """Load a state that `checkpoint` returned.

        Raises:
            KeyError, ValueError, RuntimeError: the checkpoint belongs to another model.
        """
        self.replica.load_state_dict(
            {key.removeprefix("replica."): value for key, value in tensors.items() if key.startswith("replica.")}
        )
        self.replica.admission.load_state_dict(meta["admission"])
        self.replica.swarm_size.load_state_dict(meta["swarm_size"])
        self.flat.theta.copy_(tensors["theta"])
        if self._mean is not None:
            self._mean.copy_(tensors.get("mean", self.replica.base))  # none if that session had too little memory
        if not self._momentum:  # `StatelessOptimizer` has no state, even if the checkpoint contains one
            self._restore_optimizer(tensors)
        self.count_earlier(meta)
        self.round = int(meta["round"])
        self.steps_in_round = int(meta["steps_in_round"])
        self.tokens_in_round = int(meta["tokens_in_round"])
        self.is_shared = bool(meta["is_shared"])

    def _restore_optimizer(self, tensors: Mapping[str, Tensor]) -> None:
        states: dict[int, dict[str, Tensor]] = {}
        for key, value in tensors.items():
            if key.startswith("optimizer."):
                _, index, name = key.split(".", 2)
                states.setdefault(int(index), {})[name] = value.clone()
        self.optimizer.load_state_dict(states)


@dataclass(frozen=True, kw_only=True)
class Recipe:
    """How this machine trains.

    Args:
        devices: torch devices. The first also has the averaging state.
        formats: the number formats to compare (see `FastestFormat`).
        sequences_at_once: number of sequences that a device computes at once; None for all of a step. It is halved
            whenever memory runs out.
        saves_memory: see `initial_model` and `TrainingState`.
        keeps_mean: whether to compute the mean weights of the last rounds, for users and new peers. In a run without end the
            learning rate never falls, so the weights of a single round are noisy, and their mean has a much lower loss.
        noise: strength of the noise that protects the text (node/training/privacy.py); 0 for none. Noise needs the gradients of
            single sequences, and uses only the first device.
        compiler: None if nothing is compiled. `Trainer` runs it only in the processes of further devices. Its caller runs it
            in this process.
    """

    devices: Sequence[torch.device] = (torch.device("cpu"),)
    formats: Sequence[str] = ("fp32",)
    sequences_at_once: int | None = None
    saves_memory: bool = False
    keeps_mean: bool = False
    noise: float = 0.0
    compiler: Compiler | None = None


class Trainer(TrainingState):
    """Trains a whole model on this peer's own batches.

    Args:
        manifest: the run.
        heldout: held-out tokens [T].
        store: has the files with the initial weights, if the run continues from a published model.
        recipe: how this machine trains.
    """

    def __init__(
        self, manifest: Manifest, *, heldout: Tokens, store: BlobStore | None = None, recipe: Recipe = Recipe()
    ) -> None:
        self._device = recipe.devices[0]
        load_model = functools.partial(initial_model, manifest, None, store, saves_memory=recipe.saves_memory)
        self.model = load_model(device=self._device)
        super().__init__(manifest, self.model, saves_memory=recipe.saves_memory)
        self.least_noise = recipe.noise
        if recipe.keeps_mean:
            self._mean = self.replica.base.clone()
        self._noisy: NoisyGradient | None = None
        momentum = self._momentum
        if recipe.noise:
            trained = [*trained_parameters(self.model).values()]
            self._noisy, momentum = NoisyGradient(trained, noise=recipe.noise, momentum=momentum), 0.0
        at_once = recipe.sequences_at_once or manifest.inner.step_sequences
        self.gradients = Gradients(
            self.model, self.flat, formats=recipe.formats, sequences_at_once=at_once, momentum=momentum
        )
        self._several: SeveralDevices | None = None
        self.devices = recipe.devices[: 1 if recipe.noise else manifest.inner.step_sequences]
        """The devices that are used. Each needs at least one sequence per step."""
        if others := self.devices[1:]:
            self._several = SeveralDevices(
                self.gradients, self.flat, load_model=load_model, others=others, compiler=recipe.compiler
            )
        machine = platform.node(), platform.machine(), torch.__version__
        self._measured_with = f"{replace(recipe, compiler=None)}, {torch.get_num_threads()} threads, {machine}"
        self._heldout = heldout
        self._batches: RoundBatches | None = None

    def step(
        self, batches: RoundBatches, *, must_pause: Callable[[], bool] = lambda: False
    ) -> Iterator[StepStats | None]:
        """One inner step on the next sequences of `batches`; with noise, on random ones (`RoundBatches.draw_secretly`).

        On a slow machine a step can take minutes. So this pauses and yields None soon after `must_pause()` has become
        true. During a pause, the weights may be packed and averaged. If this peer takes over other weights meanwhile, the
        step is dropped, and has no tokens. The last value is the step's statistics.

        Raises:
            OutOfMemoryError: there is not enough memory for a single sequence, and the step can be repeated.
            UserError: the same, but it cannot be repeated.
        """
        self._batches, inner, optimizer = batches, self.manifest.inner, self.optimizer
        loss = math.nan
        if self._noisy is not None:  # the loss stays secret, since it would tell others something about the text
            for number, sequence in enumerate(batches.draw_secretly(inner.step_sequences)):
                if number:
                    yield None
                self.gradients.compute(sequence[None])
                self._noisy.add()
            self._noisy.finish(inner.step_sequences)
        elif self._several is not None:
            loss = self._several.compute(batches.next(inner.step_sequences))
        else:
            sequences = batches.next(inner.step_sequences)
            loss = yield from self.gradients.compute_in_parts(sequences, must_pause=must_pause)
        if self.optimizer is not optimizer:  # every replacement of the weights begins with a new optimizer
            if self._noisy is not None:
                self._noisy.forget()
            yield StepStats(loss=math.nan, tokens=0)
            return
        tokens = inner.step_sequences * inner.sequence_tokens
        self.take_step(tokens)
        yield StepStats(loss=loss, tokens=tokens)

    def checkpoint(self, batches: RoundBatches | None) -> tuple[dict[str, Tensor], dict[str, Any]]:
        tensors, meta = super().checkpoint(batches)
        seconds = {name: each for name, each in self.gradients.format.seconds.items() if each < math.inf}
        return tensors, meta | {"fastest_passes": seconds, "measured_with": self._measured_with}

    def count_earlier(self, meta: Mapping[str, Any]) -> None:
        """Also take over the measured speed of each number format, if that session trained here and in the same way."""
        super().count_earlier(meta)
        if meta.get("measured_with") == self._measured_with:
            self.gradients.format.seconds |= meta.get("fastest_passes", {})

    def close(self) -> None:
        """End the processes of the other devices."""
        if self._several is not None:
            self._several.close()

    def evaluate(self, weights: Mapping[str, Tensor] | None = None) -> float:
        sequence_tokens, num_sequences = self.manifest.inner.sequence_tokens, self.gradients.part_sequences
        batches = heldout_batches(self._heldout, sequence_tokens=sequence_tokens, num_sequences=num_sequences)
        return self._mean_loss(batches, weights)

    def _sample_loss(self, weights: Tensor) -> float | None:
        """The loss on random sequences of this peer's text.

        The seed is a hash of our exact weights. Partners receive them only rounded, so they cannot predict the sequences.
        """
        if self._batches is None or self._noisy is not None:  # the decision would tell something about the text
            return None
        inner = self.manifest.inner
        num_sequences = max(1, min(inner.step_sequences // 2, SAMPLE_TOKENS // inner.sequence_tokens))
        seed = int.from_bytes(hashlib.sha256(self.replica.base[:1024].numpy().tobytes()).digest(), "big")
        sample = self._batches.sample(num_sequences, seed=seed)
        try:
            return self._mean_loss(torch.split(sample, self.gradients.part_sequences), self.flat.views(weights))
        except RuntimeError as error:
            if is_out_of_memory(error):  # another program has taken it
                return None
            raise

    def _mean_loss(self, batches: Iterable[Tensor], weights: Mapping[str, Tensor] | None) -> float:
        found, most = [*batches], self.gradients.sequences_at_once // self.gradients.part_sequences
        with contextlib.nullcontext() if weights is None else self._using(weights):
            return sum(in_threads(self._summed_loss, found, most=most)) / sum(map(len, found))

    @torch.no_grad()  # in each thread
    def _summed_loss(self, batch: Tensor) -> float:
        with in_bfloat16(self.flat.theta):
            return float(self.model.loss(batch.to(self._device))) * len(batch)

    @contextlib.contextmanager
    def _using(self, weights: Mapping[str, Tensor]) -> Iterator[None]:
        """Use other weights inside the block. On a graphics card they are copied into the model, and its own weights are
        kept in main memory. A processor needs no copies."""
        own = {name: parameter.data.cpu() for name, parameter in trained_parameters(self.model).items()}
        try:
            self._put(weights)
            yield
        finally:
            self._put(own)

    def _put(self, weights: Mapping[str, Tensor]) -> None:
        for name, parameter in trained_parameters(self.model).items():
            if self._device.type == "cpu":
                parameter.data = weights[name]
            else:
                parameter.data.copy_(weights[name])
