"""Learners on a GPU compute the same as on the CPU."""

import math
from pathlib import Path

import pytest
import torch

from model.architectures.activation_memory import mask_bytes
from model.architectures.streaming import place, shallow_copy
from model.formats.checkpoint import load_newest, save_checkpoint
from node.computing.compute import release_freed_memory
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.learners import CPU, learner_on, loss_of, stage_learner_on, train, train_a_round_together
from tests.gpu.scenarios import in_own_process, on
from tests.model.architectures.wrapped.families import run_of, trials_in_this_process
from tests.model.data.packed import as_batch, conversations
from tests.model.shapes import small_config, small_model
from tests.node.learners.learners import backend_of, batches_of, weights_of
from tests.node.pipeline.stages import microbatches, staged_manifest
from tests.node.pretrained import run_from
from tests.node.runs import Run, changed, tiny_run

pytestmark = [pytest.mark.net, pytest.mark.slow]


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return tiny_run(tmp_path_factory.mktemp("run"))


def live_beside_a_cpu(device: torch.device, run: Run, folder: Path, *, precision: str, saves_memory: bool) -> None:
    """Train and average, continue from checkpoints of both devices, adopt a snapshot, and recover from NaN."""
    on_cpu, on_gpu = (
        learner_on(target_device, run, precision=precision, saves_memory=saves_memory)
        for target_device in (CPU, device)
    )
    untrained = loss_of(on_gpu)
    assert untrained == pytest.approx(loss_of(on_cpu), rel=0.01)
    for round in (1, 2):
        train_a_round_together([on_cpu, on_gpu], run, round=round)
    assert loss_of(on_gpu) < untrained - 0.05
    assert loss_of(on_gpu) == pytest.approx(loss_of(on_cpu), rel=0.03)

    for number, (source, target) in enumerate([(on_gpu, device), (on_gpu, CPU), (on_cpu, device)]):
        save_checkpoint(folder / str(number), *source.state.checkpoint(), generation=0)
        saved = load_newest(folder / str(number))
        assert saved is not None
        restored = learner_on(target, run, precision=precision, saves_memory=saves_memory)
        restored.state.restore(saved.tensors, saved.meta)
        assert loss_of(restored) == pytest.approx(loss_of(source), rel=0.01)
        train(restored, run)

    on_gpu.state.adopt(weights_of(on_cpu), 3)
    assert loss_of(on_gpu) == pytest.approx(loss_of(on_cpu), rel=0.01)
    train(on_gpu, run)
    on_gpu.flat.theta[0] = math.nan
    on_gpu.state.end_round(4)
    assert on_gpu.state.num_divergences == 1
    assert loss_of(on_gpu) < untrained


@on(GpuSpec())
@pytest.mark.parametrize(
    ("optimizer", "precision", "saves_memory"),
    [("adamw", "fp32", False), ("muon", "int8", False), ("muon", "bf16", True)],
)
@in_own_process
def test_a_trainer_has_the_loss_of_the_cpu_and_frees_its_memory(
    gpu: Gpu, run: Run, tmp_path: Path, optimizer: str, precision: str, saves_memory: bool
) -> None:
    torch.manual_seed(0)
    run = changed(run, inner__optimizer=optimizer)
    live_beside_a_cpu(gpu.device, run, tmp_path, precision=precision, saves_memory=saves_memory)
    release_freed_memory()
    assert torch.accelerator.max_memory_allocated() > 0
    assert gpu.is_real or torch.accelerator.memory_allocated() == 0  # a real GPU's libraries keep their workspaces


@on(GpuSpec())
@in_own_process
def test_measuring_other_weights_during_a_step_keeps_the_weights_and_the_gradient(gpu: Gpu, run: Run) -> None:
    learner, reference = learner_on(gpu.device, run), learner_on(CPU, run)
    train(reference, run)
    reference.state.end_round(1)
    gradients, theta = backend_of(learner).gradients, learner.flat.theta.to("cpu", copy=True)
    sequences = batches_of(run[0].manifest, run[1]).next(4)
    gradients.micro_batch_size = gradients._max_micro_batch_size = 1
    gradients.compute(sequences)
    undisturbed = gradients.vector.to("cpu", copy=True)
    num_pauses = 0
    for _ in gradients.compute_in_parts(sequences, must_pause=lambda: True):
        assert learner.evaluate(weights_of(reference)) == pytest.approx(reference.evaluate(weights_of(reference)))
        num_pauses += 1
        torch.testing.assert_close(learner.flat.theta.cpu(), theta, rtol=0, atol=0)
    assert num_pauses > 0
    assert (gradients.vector.cpu() - undisturbed).norm() < 0.01 * undisturbed.norm()


@on(GpuSpec(has_bf16=False, has_float64=False))
@pytest.mark.parametrize(("precision", "saves_memory"), [("fp16", False), ("fp32", True)])
@in_own_process
def test_fp16_and_fp32_need_neither_bf16_nor_float64(
    gpu: Gpu, run: Run, tmp_path: Path, precision: str, saves_memory: bool
) -> None:
    torch.manual_seed(0)
    run = changed(run, inner__optimizer="muon")
    live_beside_a_cpu(gpu.device, run, tmp_path, precision=precision, saves_memory=saves_memory)


@on(GpuSpec())
@pytest.mark.parametrize(
    ("precision", "saves_memory"), [("int8", False), pytest.param("bf16", True, marks=pytest.mark.very_slow)]
)
@in_own_process
def test_adapters_have_the_loss_of_the_cpu(gpu: Gpu, tmp_path: Path, precision: str, saves_memory: bool) -> None:
    lora_run = run_from(tmp_path, inner__lora_rank=4, base_bits=4 if saves_memory else 16)
    torch.manual_seed(0)
    on_cpu, on_gpu = (
        learner_on(device, lora_run, precision=precision, saves_memory=saves_memory) for device in (CPU, gpu.device)
    )
    untrained = loss_of(on_gpu)
    train_a_round_together([on_cpu, on_gpu], lora_run, round=1)
    assert loss_of(on_gpu) < untrained
    assert loss_of(on_gpu) == pytest.approx(loss_of(on_cpu), rel=0.01)


@on(GpuSpec())
@pytest.mark.parametrize(
    ("family", "rank", "precision", "saves_memory"),
    [("gemma4_text", 0, "bf16", True), ("qwen3_5", 4, "fp16", False), ("qwen3_moe", 4, "int8", False)],
)
@in_own_process
def test_a_wrapped_model_has_the_loss_of_the_cpu(
    gpu: Gpu, tmp_path: Path, family: str, rank: int, precision: str, saves_memory: bool
) -> None:
    with trials_in_this_process():
        run = run_of(tmp_path, family, inner__lora_rank=rank)
    on_cpu, on_gpu = (
        learner_on(device, run, precision=precision, saves_memory=saves_memory) for device in (CPU, gpu.device)
    )
    untrained = loss_of(on_gpu)
    train_a_round_together([on_cpu, on_gpu], run, round=1)
    assert loss_of(on_gpu) < untrained
    assert loss_of(on_gpu) == pytest.approx(loss_of(on_cpu), rel=0.01)
    copied = shallow_copy(on_cpu.trainer.backend.model)
    place(copied, gpu.device)
    torch.testing.assert_close(
        copied.reader(3)([5, 6, 7]), on_cpu.trainer.backend.model.reader(3)([5, 6, 7]), atol=1e-2, rtol=0
    )


def loss_of_two_stages(device: torch.device, precision: str = "fp32", *, saves_memory: bool = False) -> float:
    """The loss of the third step. As in a swarm, tensors travel between the stages through RAM."""
    learners = [
        stage_learner_on(device, staged_manifest(2), stage=stage, precision=precision, saves_memory=saves_memory)
        for stage in range(2)
    ]
    first, second = (learner.trainer.worker for learner in learners)
    (tokens,) = microbatches(1)
    for _ in range(3):
        visits = [first.admit(tokens)]
        visits.append(second.admit(first.forward(visits[0]).cpu()))
        loss, gradient = first.loss(visits[0], second.forward(visits[1]).cpu())
        passed_back = second.backward(visits[1], gradient.cpu())
        assert passed_back is not None
        first.backward(visits[0], passed_back.cpu())
        for learner in learners:
            assert learner.end_iteration()
    for learner in learners:
        learner.state.apply(learner.state.end_round(1), [])
    return loss


@on(GpuSpec())
@in_own_process
def test_stages_have_the_loss_of_the_cpu(gpu: Gpu) -> None:
    for precision, saves_memory in [("fp16", False), ("int8", False), ("bf16", True), ("int8", True)]:
        loss = loss_of_two_stages(gpu.device, precision, saves_memory=saves_memory)
        assert loss == pytest.approx(loss_of_two_stages(CPU), rel=0.01)


@on(GpuSpec(), real=False)
@in_own_process
def test_all_layers_share_one_mask_for_conversations(gpu: Gpu) -> None:
    length = 1001  # not aligned
    model = small_model(small_config(context=length).model_copy(update={"num_layers": 6})).to(gpu.device)

    sizes = {}

    def note_mask(tensor: torch.Tensor) -> torch.Tensor:
        if tensor.shape[-2:] == (length, length):
            sizes[tensor.untyped_storage()] = tensor.untyped_storage().nbytes()
        return tensor

    with (
        torch.autocast(gpu.device.type, dtype=torch.bfloat16),
        torch.autograd.graph.saved_tensors_hooks(note_mask, lambda tensor: tensor),
    ):
        model.loss(as_batch(conversations(500, 400), length))
    assert 1.0 < sum(sizes.values()) / mask_bytes(length, value_bytes=2) < 1.5
