"""How much memory a peer expects to need, and which settings it chooses for the memory that is free."""

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from bootstrap.creation.new_run import planned_run
from model.architectures.layers.precision import DTYPES, Precision
from model.architectures.presets import PRESETS
from model.training.memory_estimate import MEMORY_MARGIN, MemoryEstimate
from model.training.memory_formulas import (
    payload_bytes_per_weight,
)
from model.training.memory_messages import shortage
from model.training.memory_optimizations import MemoryOptimizations
from model.training.memory_policy import all_optimizations, best_micro_batch_size, cheapest_optimizations, spare_tokens
from node.learners.cluster.memory import ClusterEstimate
from node.pipeline.memory import estimate_type
from protocol.run.manifest import Manifest, ModelSpec, SyncSpec
from tests.averaging.replicas import new_replica
from tests.model.architectures.wrapped.families import run_of, trials_in_this_process
from tests.node.pipeline.stages import staged_manifest
from tests.node.runs import Run, changed

LARGE_VOCABULARY = ModelSpec(
    vocab_size=151_936, hidden_size=128, intermediate_size=384, num_layers=2, num_heads=2, num_kv_heads=2
)


def manifest_of(config: ModelSpec, **inner: Any) -> Manifest:
    manifest = staged_manifest(1)
    return manifest.model_copy(update={"optional_model": config, "inner": manifest.inner.model_copy(update=inner)})


@pytest.mark.parametrize(("num_stages", "part"), [(1, "tiny"), (3, "a stage of tiny")])
def test_a_model_that_needs_more_memory_than_is_free_is_refused(num_stages: int, part: str) -> None:
    manifest = staged_manifest(num_stages, slots=2, microbatches=1)
    manifest = manifest.model_copy(update={"optional_model": PRESETS["10m"]})
    kind = estimate_type(manifest)
    needed = kind(manifest).min_bytes()
    assert num_stages == 1 or needed < 0.8 * MemoryEstimate(manifest).min_bytes()
    assert shortage(kind(manifest, 1 << 32)) is None
    line = str(shortage(kind(manifest, int(needed))))
    assert re.match(f"training {part} needs about [0-9.]+ GiB of memory and [0-9.]+ GiB are free", line)


@pytest.mark.parametrize(
    ("config", "precision", "tokens", "threads", "saves_memory", "measured"),
    [
        (PRESETS["10m"], "bf16", 1024, 1, False, 428),
        (PRESETS["10m"], "fp32", 1024, 2, False, 908),
        (PRESETS["25m"], "bf16", 1024, 4, False, 2209),
        (PRESETS["10m"], "int8", 1024, 2, False, 876),
        (PRESETS["50m"], "int8", 1024, 1, True, 1272),
        (PRESETS["50m"], "bf16", 2048, 1, False, 1811),
        (PRESETS["100m"], "bf16", 1024, 2, False, 4005),
        (LARGE_VOCABULARY, "fp32", 1024, 1, False, 683),
    ],
)
def test_the_expected_memory_is_close_to_measurements(
    config: ModelSpec, precision: str, tokens: int, threads: int, saves_memory: bool, measured: int
) -> None:
    """The largest memory of a training process without the program itself, in MiB, with one partner.

    The figures leave out the outer momentum, so its real size is added.
    """
    manifest = manifest_of(config, optimizer="muon", sequence_tokens=tokens).model_copy(
        update={"sync": SyncSpec(partners=1)}
    )
    momentum = new_replica().state_dict()["momentum"]
    measured += config.num_parameters * momentum.element_size() >> 20
    chosen = Precision(int8=True) if precision == "int8" else Precision(DTYPES[precision])
    estimate = MemoryEstimate(manifest, precision=chosen, num_threads=threads)
    optimizations = MemoryOptimizations(quantized_state=saves_memory, checkpointing=saves_memory)
    assert estimate.needed_bytes(optimizations, micro_batch_size=threads) / 2**20 == pytest.approx(measured, rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["10m", "1b"])
def test_the_micro_batch_size_fits_into_memory(name: str) -> None:
    manifest = manifest_of(PRESETS[name], optimizer="adamw", sequence_tokens=128, step_sequences=16)
    numbers = set()
    for optimizations in (MemoryOptimizations(), MemoryOptimizations(checkpointing=True)):
        least = MemoryEstimate(manifest).needed_bytes(optimizations) * MEMORY_MARGIN
        for factor in (0.5, 1.0, 1.1, 1.5, 9.0):
            estimate = MemoryEstimate(manifest, int(factor * least) + 1)
            numbers.add(number := best_micro_batch_size(estimate, optimizations))
            assert estimate.fits(optimizations, micro_batch_size=number) == (factor >= 1.0)
    assert (min(numbers), max(numbers)) == (1, 8), "a micro-batch has at most 1,024 tokens per thread"


def test_the_outer_momentum_and_all_payloads_are_expected(run: Run) -> None:
    manifest = run[0].manifest
    replica = new_replica(torch.zeros(manifest.num_trained))
    needed = (
        sum(tensor.nbytes for tensor in (replica.base, *replica.state_dict().values()))
        + (1 + 4) * replica.payload_bytes
    )
    expected = manifest.sync.state_bytes + payload_bytes_per_weight(manifest)
    assert expected * manifest.num_trained == pytest.approx(needed, rel=0.02)


def test_further_sequences_use_at_most_half_of_the_ram_that_is_left(run: Run) -> None:
    manifest = changed(run, inner__sequence_tokens=64, inner__step_sequences=100)[0].manifest
    for_one, for_three = (
        MemoryEstimate(manifest).needed_bytes(micro_batch_size=number) * MEMORY_MARGIN for number in (1, 3)
    )
    enough = int(2 * for_three - for_one) + 2
    assert [best_micro_batch_size(MemoryEstimate(manifest, free)) for free in (0, enough - 4, enough, 1 << 40)] == [
        1,
        2,
        3,
        16,
    ]


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_the_ema_is_kept_only_with_enough_memory_and_in_runs_without_end(run: Run, device: str) -> None:
    endless, ending = changed(run, sync__total_rounds=0)[0].manifest, run[0].manifest
    sizes = [MemoryEstimate(endless, free, device).ema_bytes() for free in (10**5, 1 << 30)]
    assert sizes == [0, 4 * endless.model.num_parameters]
    assert MemoryEstimate(ending, 1 << 30, device).ema_bytes() == 0


def test_a_gpu_and_ram_are_checked_separately(monkeypatch: pytest.MonkeyPatch) -> None:
    manifest, on_gpu = staged_manifest(1), 1 << 30
    monkeypatch.setattr("model.training.memory_estimate.free_on", lambda device, main: on_gpu)
    too_little_without_gpu = int(MemoryEstimate(manifest).min_bytes())
    assert shortage(MemoryEstimate(manifest, too_little_without_gpu, "cuda")) is None
    assert "of memory and" in str(shortage(MemoryEstimate(manifest, too_little_without_gpu)))
    assert "of RAM and" in str(shortage(MemoryEstimate(manifest, 1000, "cuda")))
    on_gpu = 1000
    assert "of memory on the GPU and" in str(shortage(MemoryEstimate(manifest, 1 << 30, "cuda")))


def test_a_cpu_streams_all_layers_or_none() -> None:
    estimate = MemoryEstimate(manifest_of(PRESETS["1b"], lora_rank=16), 1 << 40)
    assert cheapest_optimizations(estimate) == MemoryOptimizations()
    assert cheapest_optimizations(estimate.within(2 << 30)).num_streamed_layers == 22


def test_a_cpu_that_streams_checkpoints_only_what_does_not_fit() -> None:
    estimate = MemoryEstimate(manifest_of(PRESETS["1b"], lora_rank=16, sequence_tokens=256), 1 << 40)
    streaming = MemoryOptimizations(num_streamed_layers=22)
    enough = MEMORY_MARGIN * estimate.needed_bytes(streaming)
    assert cheapest_optimizations(replace(estimate, free_bytes=int(1.01 * enough))) == streaming
    short = replace(estimate, free_bytes=int(0.99 * enough))
    optimizations = cheapest_optimizations(short)
    assert optimizations == replace(streaming, checkpointing=True)
    assert 16 <= spare_tokens(short, optimizations, micro_batch_size=1) // 256 < 22


@pytest.mark.slow
def test_a_gpu_keeps_as_many_layers_as_fit_beside_a_busy_micro_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("model.training.memory_estimate.free_on", lambda device, main: 6 << 30)
    manifest = manifest_of(PRESETS["8b"], lora_rank=16, sequence_tokens=1024, step_sequences=8)
    estimate = MemoryEstimate(manifest, 1 << 34, "cuda", precision=Precision(torch.bfloat16))
    optimizations = cheapest_optimizations(estimate)
    assert 2 < optimizations.num_streamed_layers < 32
    assert best_micro_batch_size(estimate, optimizations) == 4
    assert not estimate.fits(
        replace(optimizations, num_streamed_layers=optimizations.num_streamed_layers - 1), micro_batch_size=4
    )


@pytest.mark.slow
def test_a_gpu_gives_up_half_of_its_micro_batch_before_its_head() -> None:
    manifest = manifest_of(PRESETS["8b"], lora_rank=16, sequence_tokens=1024, step_sequences=8)
    estimate = MemoryEstimate(manifest, 1 << 34, "cuda", precision=Precision(torch.bfloat16))
    with_head = MemoryOptimizations(checkpointing=True, num_streamed_layers=31)
    needed = MEMORY_MARGIN * estimate.needed_bytes(with_head, micro_batch_size=2)
    chosen = [
        cheapest_optimizations(replace(estimate, assumed_gpu_bytes=int(factor * needed))) for factor in (1.01, 0.99)
    ]
    assert [optimizations.num_streamed_layers for optimizations in chosen] == [31, 32]


def test_the_owners_limit_includes_the_program_and_the_bootstrap_node() -> None:
    alone = MemoryEstimate(staged_manifest(1), 1 << 40)
    assert "and 0.25 GiB are free" in str(shortage(alone.within(1 << 28)))
    assert shortage(alone.within(3 << 28)) is None
    assert shortage(replace(alone, has_bootstrap_node=True).within(3 << 28)) is not None


def test_a_cluster_shards_the_model_rather_than_take_the_memory_for_loss_checks() -> None:
    copies = ClusterEstimate(planned_run("1b"), 1 << 40, "cuda", num_ranks=8, is_sharded=False)
    optimizations = all_optimizations(copies)
    copies = replace(copies, assumed_gpu_bytes=int(MEMORY_MARGIN * copies.needed_bytes(optimizations)) + 1)
    assert copies.fits(optimizations)
    assert not replace(copies, has_bootstrap_node=True).fits(optimizations)


def test_adapters_on_a_gpu_also_need_enough_ram() -> None:
    estimate = MemoryEstimate(manifest_of(LARGE_VOCABULARY, lora_rank=4), device="cuda", assumed_gpu_bytes=8 << 30)
    assert "GiB of RAM" in str(shortage(estimate))
    assert shortage(replace(estimate, free_bytes=8 << 30)) is None


@pytest.mark.slow
def test_a_wrapped_model_in_16_bits_keeps_fewer_activations_with_adapters(tmp_path: Path) -> None:
    with trials_in_this_process():
        manifests = [run_of(tmp_path / str(rank), "phi3", inner__lora_rank=rank)[0].manifest for rank in (0, 2)]
        estimates = [MemoryEstimate(manifest, precision=Precision(torch.bfloat16)) for manifest in manifests]
        full, adapters = (estimate.formulas(MemoryOptimizations()).saved_bytes()[1] for estimate in estimates)
    assert 0.5 * full < adapters < full


@pytest.mark.parametrize("device", ["cpu", "cuda"])
@pytest.mark.parametrize(
    "settings", [{"inner__step_sequences": 65_536}, {"data__heldout_tokens": 1 << 22}, {"data__num_shards": 1 << 20}]
)
def test_the_data_of_a_tiny_model_must_fit_into_ram(run: Run, device: str, settings: dict[str, int]) -> None:
    estimate = MemoryEstimate(run[0].manifest, 16 << 20, device, assumed_gpu_bytes=(device == "cuda") << 33)
    assert shortage(estimate) is None
    assert shortage(replace(estimate, manifest=changed(run, **settings)[0].manifest)) is not None
