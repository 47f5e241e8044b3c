"""Long conversations on a small GPU: tiles change no gradient, and the peak stays within the estimate."""

from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import torch

from kernels.operation import Operation
from model.architectures.layers.checkpointing import split_into_tiles
from model.architectures.layers.precision import Precision
from model.architectures.wrapped import tiling
from model.data.batch_format import START
from model.training.device_backend import DeviceBackend
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_optimizations import MemoryOptimizations
from model.training.memory_policy import cheapest_optimizations
from model.training.recipe import Recipe
from model.training.recipe_trial import RecipeTrial
from protocol.run.manifest import Manifest
from protocol.run.step_rule import StepSettings, with_sequence_tokens
from tests.cuda.steps import FREE_HOST_BYTES, Case, manifest_of, without_weights
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.learners import recipe_for
from tests.gpu.scenarios import in_own_process, on
from tests.model.architectures.streamed import TOKENS, backend_of, gradient_of
from tests.model.architectures.wrapped.families import run_of, trials_in_this_process
from tests.model.training.keeping_runs import keeping_run
from tests.model.training.pairs import batch_of, chat_model, dpo_run, polite_pairs
from tests.node.pretrained import run_from

pytestmark = pytest.mark.slow

TILING = MemoryOptimizations(checkpointing=True, tiling=True)
WIDE_GRANITE = {
    "hidden_size": 4096,
    "intermediate_size": 12_800,
    "num_attention_heads": 32,
    "num_hidden_layers": 2,
    "max_position_embeddings": 8192,
}
BF16 = Precision(torch.bfloat16)


@on(GpuSpec())
@in_own_process
def test_tiles_change_no_gradient_and_no_loss_of_a_4_bit_base(gpu: Gpu, tmp_path: Path) -> None:
    run = run_from(tmp_path, inner__lora_rank=4, base_bits=4)
    plain = backend_of(run, Recipe(device=gpu.device), num_streamed=0, recomputes=False)
    expected = gradient_of(plain)
    for num_streamed, replays in (0, True), (3, False):
        recipe = Recipe(device=gpu.device, optimizations=TILING, replays=replays)
        tiled = backend_of(run, recipe, num_streamed=num_streamed)
        assert (gradient_of(tiled) - expected).norm() < (1e-2 if gpu.is_real else 1e-5) * expected.norm()
        assert tiled.graphs.num_replays == replays
    with mock.patch("model.architectures.layers.feed_forward.TILE_TOKENS", 24):
        in_tiles = plain.loss([TOKENS])
    assert in_tiles.mean == pytest.approx(plain.loss([TOKENS]).mean, rel=1e-5)


@on(GpuSpec())
@in_own_process
def test_tiles_pass_the_check_of_a_peer_with_int8_and_with_offloading(gpu: Gpu, tmp_path: Path) -> None:
    trial = RecipeTrial.of_run(run_from(tmp_path)[0].manifest, gpu.device)
    offloading = replace(TILING, bf16_weights=True, num_streamed_layers=4)
    for precision, optimizations in ("int8", TILING), ("bf16", offloading):
        recipe = replace(recipe_for(gpu.device, precision, saves_memory=False), optimizations=optimizations)
        assert trial.check(recipe).problem == ""


@on(GpuSpec())
@in_own_process
def test_tiles_change_no_gradient_and_no_loss_of_a_wrapped_model(gpu: Gpu, tmp_path: Path) -> None:
    for family in ("gemma3", "qwen3_5", "gpt2"):
        with trials_in_this_process():
            run = run_of(tmp_path / family, family, inner__lora_rank=4)
        plain = backend_of(run, Recipe(device=gpu.device), num_streamed=0, recomputes=False)
        tiled = backend_of(run, Recipe(device=gpu.device, optimizations=TILING), num_streamed=0)
        expected = gradient_of(plain)
        with mock.patch.object(tiling, "split_into_tiles", wraps=split_into_tiles) as splits:
            assert (gradient_of(tiled) - expected).norm() < (1e-2 if gpu.is_real else 1e-5) * expected.norm()
            assert splits.call_count >= len(tiled.model.layers)
            with mock.patch.object(tiling, "TILE_TOKENS", 24):
                splits.reset_mock()
                in_tiles = plain.loss([TOKENS])
            assert splits.call_count >= len(tiled.model.layers)
        assert in_tiles.mean == pytest.approx(plain.loss([TOKENS]).mean, rel=1e-5)


@pytest.mark.parametrize("objective", ["dpo", "keeping"])
def test_tiles_change_no_gradient_of_the_other_objectives(objective: str, tmp_path: Path) -> None:
    if objective == "dpo":
        run = dpo_run(tmp_path, chat_model(tmp_path / "model"))
        sequences = batch_of(run, polite_pairs(3))
    else:
        run = keeping_run(tmp_path, inner__lora_rank=4)
        sequences = torch.arange(1, 82)[None]
    plain, tiled = (backend_of(run, recipe, num_streamed=0) for recipe in (Recipe(), Recipe(optimizations=TILING)))
    assert all(layer.tiling for layer in tiled.model.layers)
    assert tiled.gradients.compute(sequences) == pytest.approx(plain.gradients.compute(sequences), rel=1e-5)
    assert (tiled.gradients.vector - plain.gradients.vector).norm() < 1e-5 * plain.gradients.vector.norm()


def long_8b(folder: Path, **changes: int) -> Manifest:
    """Adapters on Llama 3 8B in 4 bits, with conversations of 8,192 tokens."""
    manifest = manifest_of(Case("full_8b", "bf16", lora_bits=4, is_packed=True), folder, **changes)
    return manifest.model_copy(update={"inner": manifest.inner.model_copy(update={"sequence_tokens": 8192})})


def peak_of_step(gpu: Gpu, manifest: Manifest, optimizations: MemoryOptimizations) -> int:
    """The most VRAM in a step and an evaluation, on one conversation that fills its sequence."""
    recipe = Recipe(device=gpu.device, precision=BF16, optimizations=optimizations, micro_batch_size=1)
    with without_weights(manifest):
        backend = DeviceBackend(manifest, store=mock.Mock(), recipe=recipe)
    tokens = torch.ones(1, manifest.sequence_tokens + 1).long()
    tokens[:, 0] = ~START
    settings = StepSettings(batch_sequences=1, batch_tokens=0, learning_rate=1e-3, weight_decay=0.0, smoothing=1)
    with (  # what is read from a GPU without values is arbitrary
        mock.patch.object(Operation, "error", return_value=0.0),
        mock.patch("torch.nn.functional.embedding", lambda ids, table, *_: table.new_zeros(*ids.shape, table.shape[1])),
    ):
        optimizer = backend.new_optimizer()
        optimizer.update(settings, torch.tensor(1.0))  # so that its state exists
        backend.gradients.compute(tokens)
        backend.loss([tokens])
    return int(gpu.meter.peak_bytes)


@on(GpuSpec(has_values=False, has_flash_attention=True), GpuSpec(has_values=False), real=False)
@in_own_process
def test_a_gpu_tiles_long_conversations_before_it_streams_and_stays_within_the_estimate(
    gpu: Gpu, tmp_path: Path
) -> None:
    manifest = long_8b(tmp_path, num_hidden_layers=2)
    estimate = MemoryEstimate(manifest, FREE_HOST_BYTES, gpu.device, precision=BF16, assumed_gpu_bytes=5 << 30)
    assert cheapest_optimizations(estimate) == TILING
    assert not cheapest_optimizations(replace(estimate, assumed_gpu_bytes=8 << 30)).tiling
    assert 0.7 < peak_of_step(gpu, manifest, TILING) / estimate.needed_bytes(TILING) < 1


@on(GpuSpec(has_values=False), real=False)
@in_own_process
def test_tiles_of_a_wrapped_model_save_memory_and_stay_within_the_estimate(gpu: Gpu, tmp_path: Path) -> None:
    with trials_in_this_process():
        manifest = manifest_of(Case("granite", "bf16", lora_bits=16, is_packed=True), tmp_path, **WIDE_GRANITE)
    manifest = with_sequence_tokens(manifest, 8192)
    estimate = MemoryEstimate(manifest, FREE_HOST_BYTES, gpu.device, precision=BF16)
    assert TILING in estimate.possible_optimizations()
    peak_bytes = peak_of_step(gpu, manifest, TILING)
    assert 0.5 < peak_bytes / estimate.needed_bytes(TILING) < 1
    assert peak_of_step(gpu, manifest, replace(TILING, tiling=False)) > 1.2 * peak_bytes


@pytest.mark.very_slow
@on(GpuSpec(memory_bytes=8 * 10**9, has_values=False, has_flash_attention=True), real=False)
@in_own_process
def test_8b_trains_on_conversations_of_8192_tokens_in_8_gb(gpu: Gpu, tmp_path: Path) -> None:
    estimate = MemoryEstimate(long_8b(tmp_path), FREE_HOST_BYTES, gpu.device, precision=BF16)
    optimizations = cheapest_optimizations(estimate)
    assert estimate.fits(optimizations)
    assert peak_of_step(gpu, estimate.manifest, optimizations) < estimate.needed_bytes(optimizations)
