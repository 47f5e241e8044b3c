"""A frozen base is uploaded while it is hashed, and then serves all models of a command."""

import sys
import threading
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import torch

from llm_node.cli.whole_run import train
from model.architectures.language_model import LanguageModel
from model.architectures.layers.precision import Precision
from model.architectures.streaming import frozen_matrices
from model.hardware.devices import free_on
from model.hardware.kept_weights import KEPT_WEIGHTS
from model.training.initial_model import mapped_initial_model, model_shapes
from model.training.memory_estimate import MemoryEstimate
from model.training.recipe import Recipe
from model.training.weight_files import WeightFiles
from node.computing.device_choice import Inference, InferenceDevice, keeping_weights_on_gpu
from protocol.blobs.store import BlobDamagedError
from protocol.identity import BlobId
from tests.benchmarks.gpu_runs.uploads import count_uploads
from tests.gpu.copies import UploadCounter
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.scenarios import in_own_process, on
from tests.model.architectures.streamed import TOKENS, backend_of, gradient_of
from tests.net.process import FORKS
from tests.node.pretrained import run_from
from tests.node.runs import Run

pytestmark = pytest.mark.slow


def check_files(run: Run, gpu: Gpu) -> Iterable[float]:
    manifest = run[0].manifest
    return WeightFiles(model_shapes(manifest, None), manifest, run[1]).check(upload_to=gpu.device)


def base_of(run: Run) -> set[torch.Tensor]:
    return frozen_matrices(mapped_initial_model(run[0].manifest, run[1]))


@pytest.mark.net
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
def test_train_uploads_its_base_only_while_it_is_hashed_and_merged() -> None:
    with ProcessPoolExecutor(1, mp_context=FORKS) as process:
        counts = process.submit(count_uploads).result()
    assert counts["base_for_merging"] < 1
    assert (counts["base_while_hashed"], counts["base_otherwise"]) == (1, 0)
    assert counts["export"] == 1


@on(GpuSpec())
@in_own_process
def test_early_uploads_change_no_gradient(gpu: Gpu, tmp_path: Path) -> None:
    plain = Recipe(device=gpu.device)
    int8 = replace(plain, precision=Precision(torch.bfloat16, int8=True))
    fp16 = replace(plain, precision=Precision(torch.float16))
    for bits, recipes in (4, [(plain, 0), (plain, 2)]), (16, [(int8, 0), (fp16, 0)]):
        run = run_from(tmp_path / str(bits), inner__lora_rank=4, base_bits=bits)
        for recipe, num_streamed in recipes:
            expected = gradient_of(backend_of(run, recipe, num_streamed=num_streamed))
            with keeping_weights_on_gpu():
                assert max(check_files(run, gpu)) == 1
                uploaded_bytes = KEPT_WEIGHTS.size_bytes(gpu.device)
                found = gradient_of(backend_of(run, recipe, num_streamed=num_streamed))
                is_all_used = not (num_streamed or recipe.precision.int8)
                assert (KEPT_WEIGHTS.size_bytes(gpu.device) == uploaded_bytes) == is_all_used
            assert (found - expected).norm() <= 1e-2 * gpu.is_real * expected.norm()


@on(GpuSpec(), real=False)
@in_own_process
def test_a_file_is_uploaded_while_the_next_one_is_hashed_and_never_before_its_own_check(
    gpu: Gpu, tmp_path: Path
) -> None:
    run = signed, store = run_from(tmp_path, inner__lora_rank=4)
    first, second, *_ = map(BlobId, signed.manifest.initial_state.files)
    is_hashing_second = threading.Event()
    overlaps = []
    gpu.recorder.observers.append(lambda _: overlaps.append(is_hashing_second.wait(60)))

    def checked_path(blob: BlobId) -> Path:
        if blob == second:
            is_hashing_second.set()
            raise BlobDamagedError("damaged")
        return store.path(blob)

    with keeping_weights_on_gpu(), mock.patch.object(store, "checked_path", checked_path):
        with pytest.raises(BlobDamagedError):
            max(check_files(run, gpu))
        assert 0 < KEPT_WEIGHTS.size_bytes(gpu.device) < store.path(first).stat().st_size
    assert {*overlaps} == {True}
    assert gpu.meter.allocated_bytes == 0


@on(GpuSpec(), real=False)
@in_own_process
def test_early_uploads_count_as_free_memory_and_leave_a_full_gpu_alone(gpu: Gpu, tmp_path: Path) -> None:
    run = run_from(tmp_path, inner__lora_rank=4)
    base = base_of(run)
    with keeping_weights_on_gpu():
        gpu.meter.foreign_bytes = 5 << 30
        max(check_files(run, gpu))
        assert gpu.meter.allocated_bytes == 0
        gpu.meter.foreign_bytes = 0
        max(check_files(run, gpu))
        assert KEPT_WEIGHTS.size_bytes(gpu.device) == sum(matrix.nbytes for matrix in base)
        assert free_on(gpu.device, 0) == pytest.approx(gpu.spec.memory_bytes, abs=512 * len(base))


@on(GpuSpec(), real=False)
@in_own_process
def test_the_weights_of_another_model_stay_only_if_there_is_room(gpu: Gpu, tmp_path: Path) -> None:
    runs = [run_from(tmp_path / str(bits), inner__lora_rank=4, base_bits=bits) for bits in (16, 4)]
    models = [(signed.manifest, mapped_initial_model(signed.manifest, store)) for signed, store in runs]
    first, other = (Inference(*pair, InferenceDevice(gpu.kind), needs_fp32=True) for pair in models)
    estimate = MemoryEstimate(first.manifest, device=gpu.device)
    needed_bytes = estimate.inference_bytes(first.model, num_streamed=0, num_tokens=TOKENS.numel())
    layers = [matrix for matrix in frozen_matrices(first.model) if len(matrix) != first.manifest.model.vocab_size]
    for free_bytes, num_uploads in (4 * needed_bytes, 1), (1.01 * needed_bytes, 2):
        gpu.meter.foreign_bytes = gpu.spec.memory_bytes - int(free_bytes)
        uploads = UploadCounter(gpu, layers)
        with keeping_weights_on_gpu():
            for inference in (first, other, first):
                found = inference.run(lambda model: float(model.loss(TOKENS)), num_tokens=TOKENS.numel())
                assert found == pytest.approx(float(inference.model.loss(TOKENS)), abs=1e-5)
        assert uploads.counts() == {num_uploads}
        assert gpu.meter.allocated_bytes == 0


@on(GpuSpec(), real=False)
@in_own_process
def test_running_out_of_memory_beside_another_model_releases_that_and_stays_on_the_gpu(
    gpu: Gpu, tmp_path: Path
) -> None:
    signed, store = run_from(tmp_path, inner__lora_rank=4)
    model = mapped_initial_model(signed.manifest, store)
    inference = Inference(signed.manifest, model, InferenceDevice(gpu.kind), needs_fp32=True)
    other = torch.zeros(4, 4)

    def work(model: LanguageModel) -> str:
        if KEPT_WEIGHTS.size_bytes(gpu.device, without=frozen_matrices(inference.model)):
            raise torch.OutOfMemoryError("out of memory")
        return model.device.type

    with keeping_weights_on_gpu():
        KEPT_WEIGHTS.upload(other, gpu.device)
        assert inference.run(work, num_tokens=16) == gpu.kind


@on(GpuSpec(), real=False)
@in_own_process
def test_a_new_run_keeps_only_a_frozen_base_that_leaves_room_for_the_trials(gpu: Gpu, tmp_path: Path) -> None:
    for rank, foreign_bytes, is_kept in (4, 0, True), (4, 5 << 30, False), (0, 0, False):
        run = run_from(tmp_path / f"{rank}-{foreign_bytes}", inner__lora_rank=rank)
        gpu.meter.foreign_bytes = foreign_bytes
        with keeping_weights_on_gpu(), mock.patch.object(train, "prepare_run", return_value=(run[0].manifest, [], [])):
            for matrix in base_of(run):  # as after the answers of --keep-skills
                KEPT_WEIGHTS.upload(matrix, gpu.device)
            train.LocalRun._prepare(mock.Mock(_peer=None), mock.Mock())
            assert (gpu.meter.allocated_bytes > 0) == is_kept
