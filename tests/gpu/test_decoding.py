"""Generating on a GPU in replayed steps. The CPU's tokens are the reference, and other tests compare those with transformers."""

from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from llm_node.results.trained_model import Sampling, load_trained
from model.architectures.language_model import LanguageModel
from model.architectures.layers.precision import FP32
from model.architectures.lora import add_adapters
from model.architectures.streaming import frozen_matrices, place, shallow_copy
from model.generate import generate, generate_batch
from model.training.initial_model import mapped_initial_model
from model.training.recipe_trial import RecipeTrial
from node.computing.device_choice import Inference, InferenceDevice
from node.storage.home import Home
from tests.gpu.emulated.meter import Activity
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.scenarios import in_own_process, on
from tests.model.architectures.wrapped.families import model_of, run_of, trials_in_this_process
from tests.model.shapes import sensitive_model

pytestmark = pytest.mark.slow


def replaying(model: LanguageModel, gpu: Gpu) -> LanguageModel:
    copy = shallow_copy(model.requires_grad_(requires_grad=False))
    place(copy, gpu.device)
    copy.replays_decoding = True
    return copy


@on(GpuSpec())
@in_own_process
def test_replayed_steps_write_the_tokens_of_the_cpu_alone_and_in_a_batch(gpu: Gpu) -> None:
    torch.set_float32_matmul_precision("highest")
    adapted = sensitive_model(context=32, window=3)
    add_adapters(adapted, 4)
    adapted.train_token_rows([5, 7])
    for name, parameter in adapted.named_parameters():
        if "lora" in name:
            parameter.data.normal_(std=0.2, generator=torch.Generator().manual_seed(0))
    prompts = [[5, 9, 7, 1, 2, 3, 4, 6, 6, 2], [5, 9, 7], [5, 9, 7, 8]]
    with mock.patch.multiple("model.architectures.replayed_reader", _MAX_ROWS=4, _MIN_KEYS=1):
        for model, temperature in ((sensitive_model(context=32), 0.0), (adapted, 2.0)):
            copy = replaying(model, gpu)
            alone: dict[str, Any] = {"max_tokens": 28, "temperature": temperature, "seed": 3}  # beyond the context
            assert [*generate(copy, prompts[0], **alone)] == [*generate(model, prompts[0], **alone)]
            batch: dict[str, Any] = {
                "max_tokens": 9,
                "sampling": (temperature, 0.9),
                "is_done": lambda text, _: text == 1,
            }
            assert generate_batch(copy, prompts, **batch) == generate_batch(model, prompts, **batch)


@on(GpuSpec(), GpuSpec(has_bf16=False), real=False)
@in_own_process
def test_a_token_takes_one_graph_one_wait_and_a_few_bytes(gpu: Gpu, chat_home: Home) -> None:
    trained = load_trained(chat_home, None, device=gpu.kind)
    for matrix in frozen_matrices(trained.model):
        matrix.data = matrix.data.bfloat16()
    tokens = trained.generator().stream(lambda model: generate(model, [5, 6, 7], max_tokens=4), num_tokens=7)
    with mock.patch("model.training.recipe_trial.RecipeTrial.matmul_s", return_value=1.0):
        next(tokens)
        next(tokens)
    seen: list[Activity] = []
    gpu.recorder.observers.append(seen.append)
    next(tokens)
    assert [activity.name for activity in seen if activity.kind == "launch"] == ["graph", "copy_"]
    assert sum(activity.kind == "sync" for activity in seen) == 1
    assert sum(activity.result.nbytes for activity in seen if activity.kind in ("to_device", "to_host")) < 100


@on(GpuSpec(has_bf16=False), real=False)
@in_own_process
def test_an_overflow_in_a_replayed_step_is_noticed(gpu: Gpu) -> None:
    copy = replaying(sensitive_model(), gpu)
    with torch.autocast(gpu.kind, torch.float16):
        tokens = generate(copy, [5, 6, 7], max_tokens=4)
        next(tokens)
        next(tokens)
        copy.layers[0].get_parameter("mlp.up_proj.weight").fill_(6e4)
        with pytest.raises(FloatingPointError):
            next(tokens)


@on(GpuSpec(graphs="wrong"), real=False)
@pytest.mark.expects_warning("generating with graphs fails")
@in_own_process
def test_a_gpu_with_wrong_graphs_generates_without_them(gpu: Gpu, chat_home: Home) -> None:
    trained = load_trained(chat_home, None)
    sampling = Sampling(max_tokens=8, temperature=2.0)
    assert [*replace(trained, device=gpu.kind).sample("Zebra", sampling)] == [*trained.sample("Zebra", sampling)]


@on(GpuSpec())
@in_own_process
def test_replayed_steps_of_wrapped_models_write_the_tokens_of_the_cpu(gpu: Gpu, tmp_path: Path) -> None:
    torch.set_float32_matmul_precision("highest")
    prompts = [[5, 9, 7, 1, 2, 3, 4, 6, 6, 2], [5, 9, 7], [8]]
    for family, temperature in (("gemma3", 2.0), ("qwen3_5", 0.0), ("gpt2", 2.0)):  # windows, recurrence, positions
        with trials_in_this_process():
            model = model_of(run_of(tmp_path / family, family, inner__lora_rank=4))
        model.config = model.config.model_copy(update={"max_sequence_tokens": 32})
        copy = replaying(model, gpu)
        alone: dict[str, Any] = {"max_tokens": 28, "temperature": temperature, "seed": 3}  # beyond the context
        batch: dict[str, Any] = {"max_tokens": 14, "sampling": (temperature, 0.9), "is_done": lambda text, _: text == 1}
        with mock.patch("model.architectures.wrapped.replayed_rows._MIN_ROOM", 1):  # the cache must grow
            assert [*generate(copy, prompts[0], **alone)] == [*generate(model, prompts[0], **alone)]
            assert generate_batch(copy, prompts, **batch) == generate_batch(model, prompts, **batch)


@on(GpuSpec(), real=False)
@in_own_process
def test_a_token_of_a_wrapped_model_takes_one_graph_unless_it_waits_for_the_gpu(gpu: Gpu, tmp_path: Path) -> None:
    seen: list[Activity] = []
    gpu.recorder.observers.append(seen.append)
    for family, is_replayed in (("gemma3", True), ("qwen3_moe", False)):  # experts need a kernel of Triton
        with trials_in_this_process():
            signed, store = run_of(tmp_path / family, family)
        model = mapped_initial_model(signed.manifest, store)
        inference = Inference(signed.manifest, model, InferenceDevice(gpu.kind), generates=True)
        tokens = inference.stream(lambda model: generate(model, [5, 6, 7], max_tokens=4), num_tokens=7)
        written = [next(tokens) for _ in range(3)]
        seen.clear()
        assert [*written, next(tokens)] == [*generate(model, [5, 6, 7], max_tokens=4)]
        assert ([activity.name for activity in seen if activity.kind == "launch"] == ["graph", "copy_"]) == is_replayed


@on(GpuSpec(), real=False)
@in_own_process
def test_the_trial_notices_a_cache_that_counts_in_python(gpu: Gpu, tmp_path: Path) -> None:
    from transformers.cache_utils import StaticLayer

    with trials_in_this_process():
        trial = RecipeTrial.of_run(run_of(tmp_path, "phi3")[0].manifest, gpu.device)
    assert trial.check_decoding(FP32) == ""
    update = StaticLayer.update

    def counting(layer: Any, keys: torch.Tensor, *others: Any, **options: Any) -> Any:
        layer.cumulative_length.fill_(count := getattr(layer, "count", 0))
        layer.count = count + keys.shape[2]
        return update(layer, keys, *others, **options)

    with mock.patch.object(StaticLayer, "update", counting):
        assert "logits differ" in trial.check_decoding(FP32)
