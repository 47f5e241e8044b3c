"""Measures the memory of a whole peer, from its recipe check to the end of its first step. Linux only.

A child process imports the program once, and forks for each peer. So no peer reuses memory that another has freed.
"""

import asyncio
import contextlib
import os
import resource
import traceback
import warnings
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NoReturn
from unittest import mock

from torch import Tensor

from model.training.device_backend import DeviceBackend
from node.computing.compute import reuse_freed_memory
from protocol.blobs.store import BlobStore
from protocol.errors import LlmNodeError, UserError, first_leaf, is_out_of_memory
from protocol.helpers.child_main import receive, reply, set_limits
from protocol.helpers.denormals import flushing_denormals
from protocol.run.kinds import manifest_from_canonical
from protocol.run.signed_manifest import SignedManifest
from protocol.simulated.virtual_time import run_virtual
from tests.node.virtual_swarm import VirtualSwarm
from tests.own_memory import own_memory_bytes, watching_memory
from tests.protocol.samples import ORGANISER

_NUM_MICRO_BATCHES = 2
"""A full model computes only this many of each step or evaluation. The others would need the same memory."""


def serve() -> NoReturn:
    """Reply to each call with the result of `_measure`, or with a traceback."""
    set_limits({resource.RLIMIT_DATA: 4 << 30})
    reuse_freed_memory()
    # The only other thread waits for the parent to end. It holds no lock, so forking is safe.
    warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning, __name__)
    while True:
        arguments = receive()
        if child := os.fork():
            if status := os.waitpid(child, 0)[1]:
                reply({"crash": f"wait status {status}"})
            continue
        try:
            set_limits({resource.RLIMIT_CPU: 120})
            reply(_measure(*arguments))
        except Exception:
            reply({"crash": traceback.format_exc()})
        os._exit(0)


@flushing_denormals()
def _measure(canonical: str, folder: str, options: dict[str, Any]) -> dict[str, Any]:
    try:
        signed = SignedManifest.sign(manifest_from_canonical(canonical.encode()), ORGANISER)
    except UserError as invalid:  # a peer reads a denormal setting as zero, which may be out of range
        return {"peak_bytes": own_memory_bytes(), "refusal": str(invalid), "tokens": 0}
    swarm = VirtualSwarm((signed, BlobStore(Path(folder, "blobs"))), Path(folder))
    _shorten_computations()
    refusal = ""
    before_bytes = own_memory_bytes()
    with watching_memory() as samples:
        try:
            run_virtual(_train(swarm, options))
        except* LlmNodeError as errors:
            if is_out_of_memory(error := first_leaf(errors)):
                raise
            refusal = str(error)
    tokens = sum(summary.tokens for summary in swarm.summaries.values())
    return {"peak_bytes": before_bytes + max(samples), "refusal": refusal, "tokens": tokens}


def _shorten_computations() -> None:
    real_gradient = DeviceBackend.compute_gradient
    real_loss = DeviceBackend.loss

    def gradient(backend: DeviceBackend, sequences: Tensor, *arguments: Any) -> object:
        return real_gradient(backend, sequences[: _NUM_MICRO_BATCHES * backend.loss_batch_size], *arguments)

    def loss(backend: DeviceBackend, batches: Iterable[Tensor]) -> object:
        listed = [*batches]
        return real_loss(backend, listed[:_NUM_MICRO_BATCHES])

    mock.patch.multiple(DeviceBackend, compute_gradient=gradient, loss=loss).start()


async def _train(swarm: VirtualSwarm, options: dict[str, Any]) -> None:
    living = asyncio.create_task(swarm.live("a", step_s=0.2, **options))
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(100.0):
            while not (living.done() or (swarm.peers and swarm.peers["a"].shown.progress.tokens)):
                await asyncio.wait([living], timeout=0.1)
    swarm.stop()
    await living
