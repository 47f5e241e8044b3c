"""Layer streaming on a GPU: equal gradients, and copies that overlap with computing but overwrite nothing that is in use."""

from pathlib import Path
from unittest import mock

import pytest
import torch
from torch import Tensor

from model.architectures.layers.precision import Precision
from model.training.device_backend import DeviceBackend
from model.training.initial_model import mapped_initial_model
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_messages import shortage
from model.training.memory_policy import best_micro_batch_size, cheapest_optimizations
from model.training.recipe import Recipe
from node.computing.device_choice import Inference, InferenceDevice
from tests.cuda.steps import FREE_HOST_BYTES, large_run, without_weights
from tests.families.publishing import to_mxfp4
from tests.gpu.copies import CopyCounter, without_prefetch_thread
from tests.gpu.emulated.memory import host_of, is_on_gpu
from tests.gpu.emulated.meter import Activity
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.learners import CPU, recipe_for
from tests.gpu.scenarios import in_own_process, on
from tests.model.architectures.streamed import TOKENS, backend_of, gradient_of
from tests.model.architectures.wrapped.families import publish, run_of, trials_in_this_process
from tests.model.data.packed import as_batch, conversations
from tests.node.pretrained import run_from
from tests.node.runs import Run, changed

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def four_layers(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return run_from(tmp_path_factory.mktemp("streaming"), inner__lora_rank=4)


@on(GpuSpec())
@in_own_process
def test_streaming_does_not_change_the_gradient(gpu: Gpu, four_layers: Run, tmp_path: Path) -> None:
    in_4_bits = run_from(tmp_path, inner__lora_rank=4, inner__trained_tokens=[*range(0, 300, 3)], base_bits=4)
    for precision, run in {"fp16": four_layers, "bf16": in_4_bits, "int8": four_layers}.items():
        recipe = recipe_for(gpu.device, precision, saves_memory=precision == "bf16", has_adapters=True)
        fewest = int(precision == "int8")  # without streaming, the backward pass has int8 weights of its own
        resident, *others = (
            gradient_of(backend_of(run, recipe, num_streamed=num_streamed)) for num_streamed in (fewest, 3, 4)
        )
        for streamed in others:
            torch.testing.assert_close(streamed, resident, rtol=0, atol=1e-3 * gpu.is_real)


@on(GpuSpec())
@in_own_process
def test_streaming_does_not_change_the_gradient_of_wrapped_models(gpu: Gpu, tmp_path: Path) -> None:
    """In Gemma 4, later layers use the keys of earlier ones."""
    recipe = recipe_for(gpu.device, "bf16", saves_memory=True, has_adapters=True)
    for family, num_layers in {"gemma4": 4, "qwen3_moe": 2, "qwen3_5": 2, "gpt2": 2, "phi": 2}.items():
        with trials_in_this_process():
            run = run_of(tmp_path / family, family, inner__lora_rank=4, base_bits=4)
        resident, streamed = (
            gradient_of(backend_of(run, recipe, num_streamed=num_streamed)) for num_streamed in (0, num_layers)
        )
        torch.testing.assert_close(streamed, resident, rtol=0, atol=1e-3 * gpu.is_real)


@on(GpuSpec(), real=False)
@pytest.mark.parametrize("is_late", [False, True], ids=["copies at once", "copies when awaited"])
@in_own_process
def test_copies_overlap_with_computing_and_wait_for_the_last_use_of_their_buffer(
    gpu: Gpu, four_layers: Run, is_late: bool
) -> None:
    recipe = recipe_for(gpu.device, "bf16", saves_memory=False)
    expected = gradient_of(backend_of(four_layers, recipe, num_streamed=0))
    with without_prefetch_thread(is_late=is_late):
        backend = backend_of(four_layers, recipe, num_streamed=4)
    last_use = {address(layer.get_parameter("mlp.down_proj.weight")): 0 for layer in backend.model.layers}
    nums_overlapping: list[int] = []
    offloaded = []

    def watch(activity: Activity) -> None:
        now = gpu.recorder.meter.num_launches
        if activity.kind == "launch":
            last_use.update(dict.fromkeys(last_use.keys() & map(address, filter(is_on_gpu, activity.arguments)), now))
        elif activity.kind == "to_host":
            offloaded.append(activity.result.numel())
        elif activity.kind == "to_device" and address(activity.result) in last_use:
            num_awaited = torch.get_device_module(gpu.device).current_stream().num_awaited
            assert num_awaited >= last_use[address(activity.result)]
            nums_overlapping.append(now - num_awaited)

    gpu.recorder.observers.append(watch)
    assert torch.equal(gradient_of(backend), expected)
    assert len(last_use) == 2
    assert all(last_use.values())
    assert len(nums_overlapping) == 2 + 2 * 2 * len(TOKENS), "each pass finds its first two layers in the buffers"
    assert offloaded.count(32 * 32) == 4 * len(TOKENS), "the layers' inputs"
    if is_late:
        assert min(nums_overlapping[1:]) > 20, "a layer has more launches"


@on(GpuSpec(), real=False)
@in_own_process
def test_the_gpu_waits_only_for_the_embeddings_and_the_last_input(gpu: Gpu, four_layers: Run) -> None:
    with without_prefetch_thread():
        backend = backend_of(four_layers, recipe_for(gpu.device, "bf16", saves_memory=False), num_streamed=3)
    assert is_on_gpu(backend.model.head_weight)
    gradient_of(backend)
    gpu.recorder.observers.append((copies := CopyCounter(gpu.meter)).observe)
    backend.gradients.compute(TOKENS[:1])
    input_bytes = 4 * 32 * 32
    assert input_bytes <= copies.blocking_bytes < 2 * input_bytes


@on(GpuSpec(), real=False)
@in_own_process
def test_conversations_of_several_lengths_need_no_more_copies_than_one(gpu: Gpu, tmp_path: Path) -> None:
    publish(tmp_path / "model", "lfm2", num_hidden_layers=4, layer_types=["conv", "full_attention"] * 2)
    with trials_in_this_process():
        run = run_of(tmp_path, "lfm2", inner__lora_rank=4)
    recipe = recipe_for(gpu.device, "bf16", saves_memory=False)
    resident, streamed = (backend_of(run, recipe, num_streamed=number) for number in (0, 4))
    packed = as_batch(conversations(19, 8, 4), 32)
    assert len(streamed.model.passes(packed)) == 3
    nums_copies = []
    for tokens in (TOKENS[:1], TOKENS[:1], packed):
        with mock.patch("model.architectures.streaming.release_pages") as after_each_copy:
            streamed.gradients.compute(tokens)
        nums_copies.append(after_each_copy.call_count)
    assert nums_copies[2] == nums_copies[1]
    resident.gradients.compute(packed)
    assert torch.equal(streamed.gradients.vector.cpu(), resident.gradients.vector.cpu())


@on(GpuSpec(), real=False)
@in_own_process
def test_4_bit_experts_have_the_gradient_of_the_cpu_and_no_wait_for_each_expert(gpu: Gpu, tmp_path: Path) -> None:
    to_mxfp4(publish(tmp_path / "gpt_oss" / "model", "gpt_oss", num_local_experts=16))
    publish(tmp_path / "qwen3_moe" / "model", "qwen3_moe", num_experts=16)
    activities: list[Activity] = []
    gpu.recorder.observers.append(activities.append)
    for family in ("gpt_oss", "qwen3_moe"):
        with trials_in_this_process():
            run = run_of(tmp_path / family, family, inner__lora_rank=4, base_bits=4)
        on_cpu, on_gpu = (backend_of(run, Recipe(device=device), num_streamed=0) for device in (CPU, gpu.device))
        with mock.patch("kernels.grouped_matmul.GPU_CHUNK_VALUES", 3 * 64 * 64):
            torch.testing.assert_close(gradient_of(on_gpu), gradient_of(on_cpu))
        activities.clear()
        on_gpu.gradients.compute(TOKENS[:1])
        # Two layers have two matmuls in three passes.
        assert 12 <= sum(activity.kind == "sync" for activity in activities) < 12 + 8


@on(GpuSpec(), real=False)
@in_own_process
def test_a_failed_copy_is_repeated_in_the_next_pass(gpu: Gpu, four_layers: Run) -> None:
    recipe = recipe_for(gpu.device, "bf16", saves_memory=False)
    resident, streamed = (backend_of(four_layers, recipe, num_streamed=num_streamed).model for num_streamed in (0, 1))
    tokens = TOKENS
    with mock.patch("model.architectures.streaming.release_pages", side_effect=MemoryError), pytest.raises(MemoryError):
        streamed.loss(tokens)
    assert streamed.loss(tokens).item() == resident.loss(tokens).item()


def address(tensor: Tensor) -> int:
    return host_of(tensor).untyped_storage().data_ptr()


@on(GpuSpec(), real=False)
@pytest.mark.parametrize("rank", [0, 4])
@in_own_process
def test_inference_streams_the_layers_that_do_not_fit(gpu: Gpu, four_layers: Run, rank: int) -> None:
    signed, store = changed(four_layers, inner__lora_rank=rank)
    model = mapped_initial_model(signed.manifest, store)
    free_bytes = MemoryEstimate(signed.manifest, device=gpu.device).inference_bytes(model, num_streamed=3, num_tokens=8)
    with mock.patch("node.computing.device_choice.free_on", return_value=free_bytes):
        copied = Inference(signed.manifest, model, InferenceDevice(), needs_fp32=True).run(
            lambda copy: copy, num_tokens=8
        )
    assert len({address(layer.get_parameter("mlp.up_proj.weight")) for layer in copied.layers}) == 3
    on_gpu, on_cpu = copied.reader(4), model.reader(4)
    for tokens in ([5, 6, 7], [8]):
        torch.testing.assert_close(on_gpu(tokens), on_cpu(tokens))
    assert copied.loss(TOKENS).item() == pytest.approx(model.loss(TOKENS).item())


@pytest.mark.very_slow
@on(*(GpuSpec(memory_bytes=size_gib << 30, has_values=False) for size_gib in (8, 12)))
@in_own_process
def test_32b_fits_8_gib_and_70b_fits_12(gpu: Gpu, tmp_path: Path) -> None:
    manifest = large_run("32b" if gpu.spec.memory_bytes == 8 << 30 else "70b", tmp_path)
    gpu.meter.foreign_bytes = 1 << 30
    precision = Precision(torch.bfloat16)
    estimate = MemoryEstimate(manifest, 1 << 40, gpu.device, precision=precision).within(FREE_HOST_BYTES)
    assert shortage(estimate) is None
    optimizations = cheapest_optimizations(estimate)
    size = best_micro_batch_size(estimate, optimizations)
    recipe = Recipe(device=gpu.device, precision=precision, optimizations=optimizations, micro_batch_size=size)
    with without_weights(manifest):
        backend = DeviceBackend(manifest, store=mock.Mock(), recipe=recipe)
    backend.gradients.compute(torch.zeros(size, manifest.inner.sequence_tokens + 1).long())
    assert gpu.meter.peak_bytes < estimate.needed_bytes(optimizations, micro_batch_size=size)
