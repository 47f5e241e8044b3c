"""A scale model of full fine-tuning of Llama 8B on RTX 4090s at 50 Mbit/s, for real nodes in virtual time.

    as in the real run     the defaults of `train`; which stages fit; the time of each pass, optimizer step and payload;
                           rounds, heartbeats, polls and timeouts
    `compression` times    the time to send a stage's weights, and all that the nodes derive from it, such as the
    shorter                snapshot interval; the calendar (week.py)
    a quarter              the micro-batches of a held-out loss, which is measured at each start
    free                   small messages, the DHT, downlinks, disks, copies within a machine, and loss checks

The model is NARROWING times narrower. Uplinks are slowed until its weights take the right time, and payloads are padded
until they do too. So the nodes' own measurements and estimates agree with the simulated durations.
The times of passes are calculated with the speed that `llm-node estimate` assumes. No GPU was measured.
"""

import asyncio
import contextvars
import json
import pkgutil
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast
from unittest import mock

import torch
from torch import Tensor

from bootstrap.creation.defaults import fit_to_length
from bootstrap.creation.new_run import planned_run
from llm_node.estimate.peer_kinds import PEER_KINDS
from model.architectures.layers.precision import Precision
from model.architectures.presets import PRESETS
from model.architectures.transformer import Stage
from model.formats.huggingface_export import model_settings
from model.training.memory_estimate import MemoryEstimate
from node.computing.compute import Compute
from node.limits.monitor import WIRE_OVERHEAD
from node.pipeline.advice import suitable_split
from node.pipeline.memory import StageRecipes
from node.pipeline.passes.codec import ActivationCodec, ActivationFormat, FloatFormat, PayloadFormat, Shape
from node.pipeline.passes.stage_trainer import StageTrainer
from node.pipeline.passes.worker import StageWorker
from protocol.run.manifest import Manifest
from tests.faults.machines import patch
from tests.node.runs import Run, tiny_run
from tests.node.virtual_swarm import unbound

GPU = PEER_KINDS["rtx4090"]
FREE_VRAM_BYTES = int(23.3 * 2**30)
FREE_RAM_BYTES = 56 << 30
UPLINK_BYTES_PER_S = 50e6 / 8 / WIRE_OVERHEAD
OPTIMIZER_S_PER_WEIGHT = 1e-10
"""Assumed: a step reads and writes 100 bytes per weight, at 1 TB/s."""
WEEK_TOKENS = 360_000_000
"""The length for which `train` chooses its defaults."""
NARROWING = 128
SEQUENCE_TOKENS = 16
SCALED_BYTES = (
    "protocol.wire.messages.MIN_BYTES_PER_S",
    "protocol.blobs.store.LEAF_BYTES",
    "protocol.blobs.transfer.LEAF_BYTES",
    "node.pipeline.passes.links.MIN_PROBE_BYTES",
    "node.pipeline.passes.links.MAX_PROBE_BYTES",
)
"""Constants that shrink with the uplink."""


class ScaleModel:
    """The real run, and the tiny one that stands for it."""

    def __init__(self, folder: Path, *, compression: float) -> None:
        self._folder = folder
        self.compression = compression
        llama = PRESETS["8b"].model_copy(update={"family": "llama"})
        (folder / "llama").mkdir()
        (folder / "llama" / "config.json").write_text(json.dumps(model_settings(llama, "bfloat16")))

        def draft(settings: dict[str, Any]) -> Manifest:
            return planned_run(str(folder / "llama"), overrides=settings)

        machine = MemoryEstimate(
            draft({}),
            FREE_RAM_BYTES,
            GPU.device,
            precision=Precision(torch.bfloat16),
            assumed_gpu_bytes=FREE_VRAM_BYTES,
        )
        self._estimate = suitable_split(draft, machine)
        planned = self._estimate.manifest
        sync = planned.sync.model_copy(update={"total_tokens": WEEK_TOKENS})
        self.real = fit_to_length(planned.model_copy(update={"sync": sync}), fixed={})
        self._codec = ActivationCodec.of_run(self.real)
        self._byte_ratio = compression / NARROWING**2
        self._microbatch_tokens = self.real.pipeline.microbatch_sequences * self.real.sequence_tokens
        self.token_ratio = SEQUENCE_TOKENS / self._microbatch_tokens
        self.uplink_bytes_per_s = UPLINK_BYTES_PER_S * self._byte_ratio
        self.limit_tokens_per_s = self._microbatch_tokens * UPLINK_BYTES_PER_S / (2 * self._codec.mean_bytes)
        """The real run's speed if each uplink always sent activations and gradients, once for each micro-batch."""
        self.gpu_s = 0.0
        """The time of all computations so far."""

    def run(self, *, real_tokens: float) -> Run:
        """The tiny run. Call `install` first."""
        real = self.real
        sizes = {
            f"model__{name}": getattr(real.model, name) // NARROWING
            for name in ("vocab_size", "hidden_size", "intermediate_size")
        }
        pipeline = {**real.pipeline.model_dump(), "microbatch_sequences": 1}
        return tiny_run(
            self._folder / "run",
            **sizes,
            **{f"pipeline__{name}": value for name, value in pipeline.items()},
            model__num_layers=real.model.num_layers,
            model__num_heads=4,
            model__tie_embeddings=False,
            inner__lr=0.002,
            inner__step_sequences=real.pipeline.microbatches,
            sync__planned_round_s=real.sync.planned_round_s,
            sync__snapshot_interval_s=real.sync.snapshot_interval_s / self.compression,
            sync__uplink_mbit=real.sync.uplink_mbit * self._byte_ratio,
            sync__total_s=0,
            sync__total_tokens=round(real_tokens * self.token_ratio),
        )

    def install(self) -> None:
        """Patch this process for good."""
        for name in SCALED_BYTES:
            mock.patch(name, round(pkgutil.resolve_name(name) * self._byte_ratio)).start()
        mock.patch("node.checkpoints.own_checkpoints.Checkpoints._has_room_for_full", return_value=False).start()
        mock.patch("node.pipeline.steps.NUM_HELDOUT", 1).start()
        memory = self._estimate.offer
        patch(type(self._estimate), "stage_memory", lambda *_: memory)
        patch(ActivationCodec, "named", lambda _, name, shape: self._padded_codec(shape))
        # One multiplication replaces the layers, which would take most of the CPU time.
        patch(Stage, "forward_batch", lambda _, stage, hidden, tokens: hidden * stage.layers[0].input_layernorm.weight)
        head_s = self._forward_s(self.real.model.vocab_size * self.real.model.hidden_size)
        self._charge(StageWorker, "forward", lambda worker: self._layers_s(worker.stage))
        self._charge(StageWorker, "run_layers", lambda worker: self._layers_s(worker.stage))
        self._charge(StageWorker, "backward", lambda worker: 3 * self._layers_s(worker.stage))  # with checkpointing
        self._charge(StageWorker, "loss", lambda _: 3 * head_s)
        self._charge(StageWorker, "evaluate", lambda _: head_s)
        self._charge(StageTrainer, "step", lambda own: OPTIMIZER_S_PER_WEIGHT * NARROWING**2 * len(own.flat.theta))
        patch(StageTrainer, "measure_forward", lambda _, trainer: self._layers_s(trainer.worker.stage))

    def _charge(self, owner: type, method: str, seconds: Callable[[Any], float]) -> None:
        def charged[T](original: Callable[..., T], instance: object, *args: Any, **kwargs: Any) -> T:
            self.gpu_s += seconds(instance)
            return original(instance, *args, **kwargs)

        patch(owner, method, charged)

    def _layers_s(self, stage: Stage) -> float:
        return self._forward_s(len(stage.layers) * self.real.decoder.layer_parameters)

    def _forward_s(self, num_weights: int) -> float:
        return 2 * num_weights * self._microbatch_tokens / GPU.flops

    def _padded_codec(self, shape: Shape) -> ActivationCodec:
        tokens_bytes = ActivationFormat(PayloadFormat(shape, 0)).num_bytes
        activations = _PaddedFormat(shape, round(self._codec.activations.num_bytes * self._byte_ratio) - tokens_bytes)
        gradients = _PaddedFormat(shape, round(self._codec.gradients.num_bytes * self._byte_ratio))
        return ActivationCodec(ActivationFormat(activations), gradients)


class _PaddedFormat(FloatFormat):
    def __init__(self, shape: Shape, num_bytes: int) -> None:
        super().__init__(shape, torch.bfloat16)
        self._used_bytes = self.num_bytes
        self.num_bytes = num_bytes
        if num_bytes < self._used_bytes:
            raise ValueError("the tiny model's payloads are too large; choose a higher compression")

    def _encode(self, rows: Tensor) -> Tensor:
        return torch.nn.functional.pad(super()._encode(rows), (0, self.num_bytes - self._used_bytes))

    def _decode(self, payload: Tensor) -> Tensor:
        return super()._decode(payload[: self._used_bytes])


class ScaledGpu(Compute):
    """One machine's compute thread. Its calls wait for each other, and take the time of the real run's."""

    def __init__(self, scale: ScaleModel) -> None:
        self._scale = scale
        self._busy = asyncio.Lock()

    async def run[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        if unbound(function) is StageRecipes.measure_flops:
            return cast(T, GPU.flops * self._scale.token_ratio / NARROWING**2)
        return (await self.timed(function, *args, **kwargs))[0]

    async def timed[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> tuple[T, float]:
        async with self._busy:
            before_s = self._scale.gpu_s
            result = function(*args, **kwargs)
            seconds = self._scale.gpu_s - before_s
            await asyncio.sleep(seconds)
        return result, seconds

    async def run_in_second_thread[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return function(*args, **kwargs)


class SharedUplink:
    """All transfers of one machine get equal shares. The simulated network alone has a separate link for each receiver."""

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._left_s: dict[asyncio.Future[None], float] = {}
        """The time that each transfer would still need alone."""
        self._updated_s = 0.0
        self._timer: asyncio.TimerHandle | None = None

    async def send(self, num_bytes: int) -> None:
        """Wait until these bytes have left."""
        self._update()
        sent: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._left_s[sent] = num_bytes / self._bytes_per_s
        self._update()
        await sent

    def _update(self) -> None:
        loop = asyncio.get_running_loop()
        for sent in self._left_s:
            self._left_s[sent] -= (loop.time() - self._updated_s) / len(self._left_s)
            if self._left_s[sent] < 1e-6 and not sent.done():
                sent.set_result(None)
        self._left_s = {sent: left_s for sent, left_s in self._left_s.items() if not sent.done()}
        self._updated_s = loop.time()
        if self._timer is not None:
            self._timer.cancel()
        if self._left_s:  # the timer has its own context, so that it outlives the sender's process
            next_s = min(self._left_s.values()) * len(self._left_s)
            self._timer = loop.call_later(next_s, self._update, context=contextvars.Context())
