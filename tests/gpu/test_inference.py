"""Inference on a GPU: its precision, its uploads, and the memory that the peer of `train` leaves for it."""

import contextlib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import torch

from bootstrap.checkpoints.auditing import checkpoint_weights
from llm_node.results.chat import Chat
from llm_node.results.evaluation import compare
from llm_node.results.objective_loss import mean_loss
from llm_node.results.trained_model import Sampling, load_trained
from model.architectures.layers.precision import Precision
from model.architectures.streaming import frozen_matrices, place
from model.training.initial_model import mapped_initial_model
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_policy import unconstrained_bytes
from node.computing.device_choice import Inference, InferenceDevice, keeping_weights_on_gpu
from node.peer.choose_recipe import choose_recipe
from node.peer.options import PeerOptions
from node.storage.home import Home
from protocol.blobs.store import BlobStore
from tests.gpu.copies import UploadCounter
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.scenarios import in_own_process, on
from tests.llm_node.results.exports import answer_of
from tests.model.architectures.wrapped.families import publish as publish_model
from tests.model.architectures.wrapped.families import run_of, trials_in_this_process
from tests.node.pipeline.stage_backups import MANIFEST, publish

pytestmark = pytest.mark.slow

TOKENS = torch.arange(5, 22)[None]


@contextlib.contextmanager
def equally_fast_dtypes() -> Iterator[None]:
    with mock.patch("model.training.recipe_trial.RecipeTrial.matmul_s", return_value=1.0):
        yield


def streaming_all_layers() -> contextlib.AbstractContextManager[object]:
    return mock.patch("node.computing.device_choice.unconstrained_bytes", return_value=1 << 50)


def dtype_and_loss(inference: Inference, gpu: Gpu) -> tuple[torch.dtype, object]:
    def dtype() -> torch.dtype:
        return torch.get_autocast_dtype(gpu.kind) if torch.is_autocast_enabled(gpu.kind) else torch.float32

    with equally_fast_dtypes(), streaming_all_layers():
        return inference.run(lambda model: (dtype(), float(model.loss(TOKENS.to(model.device)))), num_tokens=16)


@on(GpuSpec(), GpuSpec(has_bf16=False), GpuSpec(wrong_in="bf16"), real=False)
@pytest.mark.expects_warning("fails in bf16")
@in_own_process
def test_16_bits_are_used_unless_they_would_round_weights_or_a_printed_loss(gpu: Gpu, chat_home: Home) -> None:
    trained = load_trained(chat_home, None, device=gpu.kind)
    assert dtype_and_loss(trained.generator(), gpu)[0] == torch.float32
    for matrix in frozen_matrices(trained.model):
        matrix.data = matrix.data.bfloat16()
    exact = mean_loss(replace(trained, device="cpu"), [TOKENS])
    expected = torch.float32 if gpu.spec.wrong_in else torch.bfloat16 if gpu.spec.has_bf16 else torch.float16
    assert dtype_and_loss(trained.generator(), gpu) == (expected, pytest.approx(exact, rel=0.01))
    assert mean_loss(trained, [TOKENS]) == pytest.approx(exact, abs=1e-5)
    with contextlib.closing(Chat(trained, Sampling(max_tokens=8))) as chat:
        assert answer_of(chat, "Zebra c") == "Fine."
    assert trained.answer_all([[5, 6], [5, 7]], Sampling(max_tokens=2), deadline_s=float("inf"))


@on(GpuSpec(), GpuSpec(has_bf16=False), real=False)
@in_own_process
def test_near_ties_are_decided_in_fp32_and_only_fp16_uploads_again(gpu: Gpu, chat_home: Home) -> None:
    trained = load_trained(chat_home, None)
    for matrix in frozen_matrices(trained.model):
        matrix.data = torch.randn(matrix.shape, generator=torch.Generator().manual_seed(0)).bfloat16()
    prompts = [[token, 6] for token in range(5, 37)]
    expected = trained.answer_all(prompts, Sampling(max_tokens=4), deadline_s=float("inf"))
    on_gpu = replace(trained, device=gpu.kind)
    with equally_fast_dtypes(), mock.patch("node.computing.device_choice.place", wraps=place) as uploads:
        assert on_gpu.answer_all(prompts, Sampling(max_tokens=4), deadline_s=float("inf")) == expected
    assert uploads.call_count == (1 if gpu.spec.has_bf16 else 2)


@on(GpuSpec(has_bf16=False), real=False)
@pytest.mark.parametrize("family", ["gpt2", "qwen3_5"])
@pytest.mark.expects_warning("much faster on a GPU")
@in_own_process
def test_an_overflow_in_fp16_is_computed_again_in_fp32(gpu: Gpu, tmp_path: Path, family: str) -> None:
    with trials_in_this_process():
        signed, store = run_of(tmp_path, family, inner__lora_rank=4)
    model = mapped_initial_model(signed.manifest, store)
    inference = Inference(signed.manifest, model, InferenceDevice(gpu.kind, is_shared=True))
    assert dtype_and_loss(inference, gpu) == (torch.float16, pytest.approx(float(model.loss(TOKENS)), rel=0.01))
    with streaming_all_layers():
        logits = inference.run(lambda copy: [*map(copy.reader(3), ([5, 6], [7]))], num_tokens=3)
    torch.testing.assert_close(logits[-1], model.reader(3)([5, 6, 7]), atol=0.05, rtol=0.05)
    next(parameter for name, parameter in model.named_parameters() if name.endswith("lora_B"))[0].fill_(1e5)
    assert dtype_and_loss(inference, gpu) == (torch.float32, pytest.approx(float(model.loss(TOKENS)), rel=0.01))


@on(GpuSpec())
@in_own_process
def test_chat_uploads_the_model_once(gpu: Gpu, chat_home: Home) -> None:
    chat = Chat(load_trained(chat_home, None, device=gpu.kind), Sampling(max_tokens=4))
    with contextlib.closing(chat), mock.patch("node.computing.device_choice.place", wraps=place) as uploads:
        next(chat.ask("Zebra a"))  # as after Ctrl-C
        assert all(answer_of(chat, "Again") for _ in range(2))
    assert uploads.call_count == 1


@on(GpuSpec(), real=False)
@in_own_process
def test_an_evaluation_uploads_each_model_once_and_then_frees_it(gpu: Gpu, chat_home: Home) -> None:
    trained = load_trained(chat_home, None)
    start = replace(trained, model=mapped_initial_model(trained.manifest, BlobStore(gpu.folder / "blobs")))

    def evaluation(device: str) -> tuple[list[float], list[list[str]]]:
        before, after = (replace(model, device=device) for model in (start, trained))
        with keeping_weights_on_gpu():
            compared = compare(before, after, {"a": TOKENS[0].numpy(), "b": TOKENS[0].numpy() + 1})
            sampling = Sampling(max_tokens=3)
            answers = [after.answer_all([[token, 6]], sampling, deadline_s=float("inf")) for token in (5, 7)]
        return [loss.mean for pair in compared for loss in (pair.start, pair.trained)], answers

    losses, answers = evaluation("cpu")
    uploads = UploadCounter(gpu, frozen_matrices(start.model) | frozen_matrices(trained.model))
    gpu_losses, gpu_answers = evaluation(gpu.kind)
    assert gpu_losses == pytest.approx(losses, abs=1e-5)
    assert gpu_answers == answers
    assert uploads.counts() == {1}
    assert gpu.meter.allocated_bytes == 0


@on(GpuSpec(), real=False)
@in_own_process
def test_the_bootstrap_node_of_train_streams_layers_only_if_its_peer_may_need_their_memory(
    gpu: Gpu, chat_home: Home
) -> None:
    trained = load_trained(chat_home, None)
    estimate = MemoryEstimate(trained.manifest, device=gpu.device, precision=Precision(torch.bfloat16))
    own_bytes = int(estimate.inference_bytes(trained.model, num_streamed=0, num_tokens=16))
    inference = Inference(trained.manifest, trained.model, InferenceDevice(gpu.kind, is_shared=True), needs_fp32=True)
    with mock.patch("node.computing.device_choice.place", wraps=place) as uploads:
        for spare_bytes in (2 * own_bytes, 0):
            gpu.meter.foreign_bytes = gpu.spec.memory_bytes - unconstrained_bytes(estimate) - spare_bytes
            inference.run(lambda model: float(model.loss(TOKENS)), num_tokens=16)
    assert [call.kwargs["num_streamed"] for call in uploads.call_args_list] == [0, len(trained.model.layers)]


@on(GpuSpec(memory_bytes=512 << 20), real=False)
@in_own_process
def test_the_peer_of_train_leaves_memory_free_unless_it_could_not_train_then(gpu: Gpu, chat_home: Home) -> None:
    manifest = load_trained(chat_home, None).manifest
    options = PeerOptions(device=gpu.kind, is_organisers_own=True)
    choose_recipe(options, estimate := options.estimate_memory(manifest))
    assert estimate.bytes_for_steps() < 112 << 20
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(112 << 20, dtype=torch.uint8, device=gpu.device)
    gpu.meter.foreign_bytes = 200 << 20
    choose_recipe(options, options.estimate_memory(manifest))
    torch.empty(112 << 20, dtype=torch.uint8, device=gpu.device)


@on(GpuSpec())
@in_own_process
def test_the_bootstrap_node_audits_on_its_device(gpu: Gpu, tmp_path: Path) -> None:
    node = mock.Mock(store=BlobStore(tmp_path / "blobs"), facts=mock.Mock(manifest=MANIFEST))
    parts = [publish(node.store, stage, round=1).snapshots[0] for stage in MANIFEST.stages]

    def loss_drops(device: str) -> list[float]:
        machine = mock.Mock(device=lambda: InferenceDevice(device, is_shared=True))
        model = checkpoint_weights(node, mock.Mock(newest_checked=mock.Mock(parts=parts)), machine=machine).model()
        return model.loss_drops(TOKENS, 0.1 * torch.arange(len(model.weights)).sin())

    expected = loss_drops("cpu")
    assert gpu.meter.num_launches == 0
    assert abs(expected[0]) > 1e-4
    assert loss_drops(gpu.kind) == pytest.approx(expected, abs=1e-5)
    assert gpu.meter.num_launches > 30


@on(GpuSpec(), real=False)
@in_own_process
def test_the_planned_memory_is_enough_for_capped_logits(gpu: Gpu, tmp_path: Path) -> None:
    publish_model(tmp_path / "model", "gemma4_text", vocab_size=32_768)
    with trials_in_this_process():
        signed, store = run_of(tmp_path, "gemma4_text", inner__lora_rank=4)
    model = mapped_initial_model(signed.manifest, store)
    inference = Inference(signed.manifest, model, InferenceDevice(gpu.kind, is_shared=True), needs_fp32=True)
    with streaming_all_layers():
        inference.run(lambda copy: float(copy.loss(TOKENS.repeat(16, 1).to(copy.device))), num_tokens=256)
    estimate = MemoryEstimate(signed.manifest, device=gpu.device)
    planned_bytes = estimate.inference_bytes(model, num_streamed=len(model.layers), num_tokens=256)
    assert 0.8 * planned_bytes < gpu.meter.peak_bytes <= planned_bytes
    assert gpu.meter.allocated_bytes == 0


@on(GpuSpec(), real=False)
@in_own_process
def test_a_growing_conversation_streams_layers_only_when_it_needs_their_memory(gpu: Gpu, chat_home: Home) -> None:
    trained = load_trained(chat_home, None, device=gpu.kind)
    estimate = MemoryEstimate(trained.manifest, device=gpu.device)
    needed_bytes = estimate.inference_bytes(trained.model, num_streamed=0, num_tokens=1000, generates=True)
    gpu.meter.foreign_bytes = gpu.spec.memory_bytes - int(1.5 * needed_bytes)
    generator = trained.generator()
    with mock.patch("node.computing.device_choice.place", wraps=place) as uploads:
        for num_tokens in (900, 1000, 10_000, 11_000):
            next(generator.stream(lambda model: iter([1]), num_tokens=num_tokens))
    assert [call.kwargs["num_streamed"] for call in uploads.call_args_list] == [0, len(trained.model.layers)]
