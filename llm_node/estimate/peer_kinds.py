"""The machines that `llm-node estimate` can assume."""

from dataclasses import dataclass

from model.architectures.layers.precision import Precision
from model.hardware.devices import TYPICAL_GPU, all_devices, free_on, num_cores
from model.hardware.memory import memory_for_training
from model.training.choose_precision import allow_triton
from model.training.speed_trial import measure_speed
from node.computing.device_choice import usable_device
from node.data.traffic_estimate import SMALL_CPU_FLOPS
from protocol.run.manifest import Manifest


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerKind:
    """A kind of machine.

    Attributes:
        flops: operations per second in training.
        source: where `flops` comes from, for the user.
        dtype: for which its memory is estimated.
        memory_bytes: the memory of the device; None if it is not known.
        host_bytes: the free RAM that is assumed when optimizations are chosen.
    """

    name: str
    flops: float
    source: str
    device: str = "cpu"
    dtype: str = "bf16"
    num_threads: int = 2
    memory_bytes: int | None = None
    host_bytes: int = 12 << 30


def _gpu(name: str, *, peak_tflops: float, fraction: float, gibibytes: int) -> PeerKind:
    """`peak_tflops` is for bfloat16 with sums in fp32, without sparsity. A faster GPU reaches a smaller `fraction` of it."""
    source = f"assumed: {100 * fraction:.0f} % of NVIDIA's {peak_tflops:g} TFLOPS; this GPU was never measured"
    flops = fraction * peak_tflops * 1e12
    return PeerKind(name=name, flops=flops, source=source, device=TYPICAL_GPU, memory_bytes=gibibytes << 30)


_CPU_SOURCE = "assumed: 2 cores with bf16 reached 0.10 to 0.18 in our `training` benchmark; models below 10m reach less"
PEER_KINDS = {
    kind.name: kind
    for kind in (
        PeerKind(name="cpu", flops=SMALL_CPU_FLOPS, source=_CPU_SOURCE),
        _gpu("rtx3060", peak_tflops=25.5, fraction=0.48, gibibytes=12),
        _gpu("rtx4090", peak_tflops=165, fraction=0.32, gibibytes=24),
    )
}


def this_machine(manifest: Manifest) -> PeerKind:
    """Measure the device that `--device auto` stands for, for a run.

    Raises:
        UserError: the device cannot train.
    """
    device = all_devices(usable_device("auto"))[0]
    allow_triton(device)
    flops, precision = measure_speed(device, manifest)
    return PeerKind(
        name="this",
        flops=flops,
        source=f"measured just now on this machine's {device}, with one layer in {precision}",
        device=str(device),
        dtype=str(Precision(precision.dtype)),
        num_threads=num_cores(),
        memory_bytes=free_on(device, memory_for_training()),
        host_bytes=memory_for_training(),
    )
