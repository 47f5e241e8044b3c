"""Generating on a GPU in replayed steps. The CPU's tokens are the reference, and other tests compare those with transformers."""

from dataclasses import replace
from typing import Any
from unittest import mock

import pytest
import torch

from llm_node.results.trained_model import Sampling, load_trained
from model.architectures.lora import add_adapters
from model.architectures.streaming import frozen_matrices, place, shallow_copy
from model.architectures.transformer import Transformer
from model.generate import generate, generate_batch
from node.storage.home import Home
from tests.gpu.emulated.meter import Activity
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.scenarios import in_own_process, on
from tests.model.shapes import sensitive_model

pytestmark = pytest.mark.slow


def replaying(model: Transformer, gpu: Gpu) -> Transformer:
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
