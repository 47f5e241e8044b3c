"""The peer of `llm-node train` and the bootstrap node's inference share one GPU."""

import sys
from concurrent.futures import Executor
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch

from bootstrap.checkpoints.model_check import initial_loss
from model.architectures.layers.precision import DTYPES, FP32, Precision
from model.generate import generate
from model.training.initial_model import mapped_initial_model
from model.training.memory_estimate import GPU_CONTEXT_BYTES
from node.computing.compute import release_freed_memory
from node.computing.device_choice import Inference, InferenceDevice
from tests.cuda.steps import Case, manifest_of, take_steps, without_values, without_weights
from tests.cuda.stub import RTX_3060, T4


def check_beside_peer(case: Case, folder: Path) -> str:
    """A named device raises an error instead of falling back to the CPU. One tensor stands for the peer's process."""
    report = take_steps(case, folder, compiles=False)
    assert report.num_out_of_memory == 0
    taken_bytes = torch.cuda.max_memory_reserved() + GPU_CONTEXT_BYTES
    release_freed_memory()
    torch.cuda.set_per_process_memory_fraction(1.0)
    peer = torch.empty(taken_bytes - torch.cuda.memory_reserved(), dtype=torch.uint8, device="cuda")
    left_bytes = torch.cuda.mem_get_info()[0]
    manifest = manifest_of(case, folder)
    tokens = np.zeros(manifest.inner.sequence_tokens + 1, dtype=np.int32)
    peaks = []
    # The stub has no values, so the hook that detects an overflow would always find one.
    with without_weights(manifest), without_values(), mock.patch("torch.nn.Module.register_forward_hook"):
        for is_shared, precision in [(True, Precision(DTYPES[case.dtype])), (True, FP32), (False, FP32)]:
            device = InferenceDevice("cuda", is_shared=is_shared)
            torch.cuda.reset_peak_memory_stats()
            with mock.patch("node.computing.device_choice.inference_precision", return_value=precision):
                initial_loss(manifest, mock.Mock(), tokens, device)
                sampler = Inference(manifest, mapped_initial_model(manifest, mock.Mock()), device, generates=True)
                sampler.run(
                    lambda model: next(generate(model, [0] * 100, max_tokens=80, temperature=0)), num_tokens=180
                )
            peaks.append(f"{(torch.cuda.max_memory_allocated() - peer.nbytes) / 2**30:.2f} in {precision}")
    return f"{report.choice}; {left_bytes / 2**30:.2f} GiB are left, and inference takes {', '.join(peaks)}"


@pytest.mark.parametrize(
    ("machine", "model", "dtype"),
    [(T4, "8b", "fp16"), (RTX_3060, "8b", "bf16"), (RTX_3060, "70b", "bf16")],
    ids=str,
    indirect=["machine"],
)
def test_the_check_of_a_4_bit_model_runs_on_the_gpu_beside_its_peer(
    machine: Executor, model: str, dtype: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    case = Case(model, dtype, lora_bits=4, is_packed=True, has_bootstrap_node=True)
    text = machine.submit(check_beside_peer, case, tmp_path).result()
    with capsys.disabled():
        sys.stdout.write(f"\n{case}: {text} ")
