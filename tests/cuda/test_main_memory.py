"""With a GPU, `1b` needs no more RAM than a peer has estimated.

The stub's VRAM is never touched, and its copies to RAM fill that with zeros. So the process's own memory is
what a real peer would have, without the driver's. This writes up to 12 GB to the disk.
"""

import functools
import sys
from concurrent.futures import Executor
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from averaging.rule.replica import zeros_in_memory
from averaging.rule.slice import RemoteUpdate
from bootstrap.creation.new_run import planned_run
from model.architectures.layers.precision import Precision
from model.formats.checkpoint import save_checkpoint
from model.formats.quantized_weights import QuantizedWeights, encode_quantized
from model.hardware.mapped_memory import zeros_on_disk
from model.training.device_backend import DeviceBackend
from model.training.memory_estimate import MEMORY_MARGIN, MemoryEstimate
from model.training.recipe import Recipe
from model.training.trainer import FullModelTrainer
from node.computing.compute import release_freed_memory, reuse_freed_memory
from node.learners.full_model_learner import FullModelLearner
from protocol.blobs.store import BlobStore
from tests.cuda.stub import RTX_4090
from tests.node.pipeline.records import peer_id
from tests.node.virtual_swarm import VirtualCompute
from tests.own_memory import watching_memory


def peak_and_estimate(folder: Path, *, is_on_disk: bool) -> tuple[int, float]:
    """Build a learner, average, measure the loss, start from a snapshot, and save a checkpoint."""
    reuse_freed_memory()
    release_freed_memory()
    manifest = planned_run("1b")
    unchecked = manifest.initial_state.model_copy(update={"sha256": None})  # a planned run has no real hash
    manifest = manifest.model_copy(update={"initial_state": unchecked})
    store = BlobStore(folder)
    device = torch.device("cuda", 0)
    recipe = Recipe(device=device, precision=Precision(torch.bfloat16), micro_batch_size=1)
    estimate = MemoryEstimate(manifest, device=device)
    needed_bytes = estimate.min_host_bytes() if is_on_disk else estimate.host_bytes()
    with watching_memory() as samples:
        heldout = np.zeros(manifest.inner.sequence_tokens + 1, dtype=np.uint16)
        trainer = FullModelTrainer(manifest, DeviceBackend(manifest, recipe=recipe), heldout=heldout)
        release_freed_memory()
        zeros = functools.partial(zeros_on_disk, folder=folder) if is_on_disk else zeros_in_memory
        state = FullModelLearner(
            trainer,
            source=Mock(local_heldout=None),
            compute=VirtualCompute(seconds_per_call=0.0),
            run=Mock(),
            zeros=zeros,
        ).state
        for round in (1, 2):
            own = state.end_round(round)
            payload = memoryview(bytearray(own.payload))
            state.apply(own, [RemoteUpdate(peer=peer_id(1), round=own.round, tokens=1, payload=payload)])
        state.result_loss()
        blob = store.put_chunks(encode_quantized(state.flat.views(state.result)))
        weights = QuantizedWeights(store.mapped(blob), state.flat.shapes)
        trainer.heldout_losses(weights)
        state.adopt(weights, 3)
        save_checkpoint(folder / "checkpoints", state.weights_only_checkpoint()[0], {}, generation=0)
    return max(samples), MEMORY_MARGIN * needed_bytes


@pytest.mark.parametrize("is_on_disk", [False, True], ids=["in memory", "on disk"])
@pytest.mark.parametrize("machine", [RTX_4090], ids=str, indirect=True)
def test_the_ram_of_1b_fits_the_estimate(
    machine: Executor, is_on_disk: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    peak_bytes, estimate_bytes = machine.submit(peak_and_estimate, tmp_path, is_on_disk=is_on_disk).result()
    with capsys.disabled():
        sys.stdout.write(f"\n1b, RAM: peak {peak_bytes / 2**30:.2f} GiB, estimate {estimate_bytes / 2**30:.2f} ")
    assert 0.7 * estimate_bytes < peak_bytes < estimate_bytes
