"""The choices that the owner of a peer makes on the command line."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from model.data.reading.options import DEFAULT_READING, ReadOptions
from model.hardware.devices import all_devices, has_fused_attention, num_cores
from model.hardware.memory import memory_for_training
from model.training.choose_precision import likely_precision
from model.training.memory_estimate import MemoryEstimate
from model.training.trainer import FullModelTrainer
from node.learners.cluster.commands import Cluster
from node.learners.cluster.memory import ClusterEstimate
from node.learners.script.channel import ScriptChannel
from node.status.page_address import PageAddress
from node.storage.home import Home
from protocol.run.manifest import Manifest


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerOptions:
    """Choices of the peer's owner.

    Args:
        name: shown on the status page.
        http: the address at which this peer serves the status page; None for no page.
        local_data: file or folder with the volunteer's local data, for runs whose data is of kind `local`.
        reading: the columns and the filter for `local_data`.
        threads: number of threads for training; 0 for one per CPU core.
        max_rounds: leave after this many rounds; 0 stays until the run ends.
        device: torch device.
        cluster: the ranks that train together; None if this process trains alone.
        memory_bytes: RAM that the command may use, with all its processes; 0 for all that is free.
        precision: of the matmuls: fp32, bf16, fp16, int8, or auto for the fastest one.
        micro_batch_size: see `Recipe`; 0 to choose by free memory.
        saves_memory: need as little memory as possible (see `MemoryOptimizations`), even if more is free.
        compiles: compile the layers if the device is a GPU.
        noise: strength of the noise that protects `local_data`; 0 for none.
        max_epochs: how often `local_data` may be trained in the run; 0 for `default_max_epochs`.
        follows: whether to go on to the organiser's next run. A peer with `local_data` never does.
        script: the connection to the user's script that trains a custom model; None if this process trains our decoder.
        limits_home: the home with the owner's limits, if it is not this peer's own.
        is_organisers_own: whether `llm-node train` runs this peer beside the bootstrap node.
        age_s: seconds since the command was started; they are part of the time to the first step.
        trainer_type: takes the steps and measures the losses of a full model. A simulation passes a fake one.
    """

    name: str = ""
    http: PageAddress | None = None
    local_data: Path | None = None
    reading: ReadOptions = DEFAULT_READING
    threads: int = 0
    max_rounds: int = 0
    device: str = "cpu"
    cluster: Cluster | None = None
    memory_bytes: int = 0
    precision: str = "fp32"
    micro_batch_size: int = 0
    saves_memory: bool = False
    compiles: bool = False
    noise: float = 0.0
    max_epochs: float = 0.0
    follows: bool = False
    script: ScriptChannel | None = None
    limits_home: Home | None = None
    is_organisers_own: bool = False
    age_s: float = 0.0
    trainer_type: Callable[..., FullModelTrainer] = FullModelTrainer

    def may_follow(self, manifest: Manifest) -> bool:
        """Whether this peer may go on to the run of `manifest` without asking its owner."""
        return self.follows and self.local_data is None and manifest.shard_index is not None

    def estimate_memory(
        self, manifest: Manifest, estimate_type: type[MemoryEstimate] = MemoryEstimate
    ) -> MemoryEstimate:
        """The memory that a run needs with these choices, and that is free now."""
        device = all_devices(self.device)[0]
        precision = likely_precision(device, self.precision)
        alone = estimate_type(
            manifest,
            memory_for_training(),
            device,
            precision=precision,
            has_fused_attention=has_fused_attention(device, precision.dtype),
            num_threads=self.threads or num_cores(),
            has_noise=self.noise > 0,
            has_bootstrap_node=self.is_organisers_own,
        )
        if self.cluster is None:
            return alone.within(self.memory_bytes)
        place = self.cluster.place
        together = ClusterEstimate.like(alone, num_ranks=place.num_ranks, num_local_ranks=place.num_local_ranks)
        return together.within(self.memory_bytes)
