"""One process of a cluster, which runs the commands of rank 0.

The ranks are connected twice. Commands travel through gloo. Ranks wait for them without a time limit and without using
a GPU, because rank 0 may download, average or pause for any time. Tensors travel through the GPUs' own
library, such as NCCL, and through gloo between CPUs. That happens only within a command, so it has a time limit.
gloo raises an error at once if another rank has ended. NCCL waits until that limit, unless `Rank.abort` is called.
"""

import signal
import sys
import threading
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any, cast

import torch
from torch import distributed as dist

from model.hardware.devices import all_gpus, is_cpu, select_device
from model.training.choose_precision import allow_triton, check_optional_kernels, recipe_problem, replay_problem
from model.training.recipe_trial import RecipeTrial
from node.computing.compute import lower_priority, release_freed_memory, reuse_freed_memory
from node.learners.cluster.rank_model import RankModel, RankPlan
from node.learners.cluster.replicated_model import ReplicatedModel
from node.learners.cluster.torchrun import RankPlace
from protocol.errors import OutOfMemoryError, UserError, VersionError, is_out_of_memory, one_line
from protocol.helpers.denormals import flushing_denormals
from protocol.version import VERSION

PATIENCE = timedelta(minutes=10)
"""How long a rank waits for another at the start, and within a command."""
_FOREVER = timedelta(days=3650)


class RankLostError(UserError):
    """Another rank has ended or does not answer."""


class Rank:
    """This process as a part of a cluster. The constructor waits for all other ranks. A process can have only one at a time.

    Raises:
        UserError: the ranks cannot reach each other, or have different versions.
    """

    def __init__(self, place: RankPlace) -> None:
        self._place = place
        self._group: dist.ProcessGroup | None = None
        self._model: RankModel | None = None
        self._is_aborted = False
        self._aborting = threading.Lock()
        try:
            dist.init_process_group(
                "gloo", init_method=place.address, rank=place.rank, world_size=place.num_ranks, timeout=PATIENCE
            )
            versions = [""] * place.num_ranks
            dist.all_gather_object(versions, VERSION)
            self.command_group = _group_of_all("gloo", timeout=_FOREVER if place.rank else PATIENCE)
        except RuntimeError as error:
            raise UserError(
                f"rank {place.rank} cannot reach the other ranks ({_first_sentence(error)}); if they have printed no error, set "
                "GLOO_SOCKET_IFNAME to the network interface that connects the machines"
            ) from None
        if len(set(versions)) > 1:  # commands name functions of the code
            dist.destroy_process_group()
            raise VersionError(
                f"the ranks of a cluster need the same llm-node, but they have {' and '.join(sorted(set(versions)))}; "
                "install one version on all machines"
            )

    def load(self, plan: RankPlan) -> None:
        """Make room for this rank's copy or shard of a model."""
        device = torch.device("cpu")
        if not is_cpu(plan.device_type):
            if self._place.gpu >= (num_gpus := len(all_gpus())):
                raise UserError(
                    f"rank {self._place.rank} has no GPU, because its machine has only {num_gpus}; "
                    "lower --nproc-per-node"
                )
            device = torch.device(plan.device_type, self._place.gpu)
            select_device(device)
            self._check_device(plan, device)
        torch.set_num_threads(plan.num_threads)
        if self._group is None:
            self._connect_devices(device)
        assert self._group is not None
        kind: type[RankModel] = ReplicatedModel
        if plan.is_sharded:
            # FSDP takes seconds to load, and few peers need it.
            from node.learners.cluster.sharded_model import ShardedModel

            kind = ShardedModel
        self._model = kind(plan, device=device, group=self._group)

    def _connect_devices(self, device: torch.device) -> None:
        """NCCL connects in its first collective, which cannot be aborted. So that comes before memory can run out."""
        dist.barrier()  # through gloo, which notices a rank whose GPU has failed its check
        self._group = _group_of_all(dist.get_default_backend_for_device(device), timeout=PATIENCE)
        dist.all_reduce(torch.zeros(1, device=device), group=self._group)

    def _check_device(self, plan: RankPlan, device: torch.device) -> None:
        """Rank 0 has chosen the precision on its own GPU. The others must compute correctly in it, too."""
        if not self._place.rank or self._group is not None:
            return
        if plan.uses_triton:
            allow_triton(device)
        check_optional_kernels(plan.manifest.model, device, plan.precision.dtype)
        trial = replace(RecipeTrial.of_run(plan.manifest, device), base_bits=16)
        recipe = replace(plan.recipe(device), compiles_layers=False)  # that is checked when it begins
        if problem := recipe_problem(trial, recipe) or (plan.replays and replay_problem(trial, recipe)):
            raise UserError(
                f"the GPU of rank {self._place.rank} cannot train in {recipe.mode} ({problem}); join without "
                "that GPU, or with another --precision and --no-compile"
            )

    def call(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call a method of `RankModel` as the loaded model's class defines it, or another function with that model."""
        result = getattr(type(self._model), method.__name__, method)(self._model, *args, **kwargs)
        if self._is_aborted:  # an aborted collective of NCCL raises nothing, and leaves wrong values
            raise dist.DistError("the transfer between the GPUs was aborted")
        return result

    def abort(self) -> None:
        """End the transfers between the GPUs, because another rank has ended. Any thread may call this."""
        with self._aborting:
            if not self._is_aborted:
                self._is_aborted = True
                if (group := self._group) is not None:
                    group.abort()

    def unload(self) -> None:
        """Delete the model, and give its memory back."""
        self._model = None
        release_freed_memory()

    def leave(self) -> None:
        """Disconnect. NCCL wants all ranks to do this together."""
        self._model = self._group = None
        dist.destroy_process_group()

    def explain(self, error: Exception) -> Exception:
        """The error for the owner if a command has failed with `error`; `error` itself if it is a bug."""
        if is_out_of_memory(error):
            return OutOfMemoryError(
                f"memory ran out on rank {self._place.rank} ({_first_sentence(error)}); join again with a smaller "
                "--micro-batch-size, with --save-memory, or with more GPUs (with torchrun, --max-restarts starts it again)"
            )
        is_from_gloo = isinstance(error, RuntimeError) and "gloo" in str(error).lower()
        if self._is_aborted or is_from_gloo or isinstance(error, dist.DistError):
            return RankLostError(
                f"another rank of this peer has ended or does not answer ({_first_sentence(error)}); start all ranks again, and "
                "the peer continues from its last checkpoint"
            )
        return error


def _first_sentence(error: Exception) -> str:
    """The first sentence of an error of torch, without the name of the source file before it."""
    line = one_line(error)
    if line.startswith("["):
        line = line.partition("] ")[2]
    return line.partition(". ")[0]


@flushing_denormals()
def follow(place: RankPlace) -> None:
    """Run the commands of rank 0 until it leaves. This is all that the other ranks do.

    Raises:
        UserError: this rank has failed, or another rank was lost. Only the first rank of each machine reports a lost
            rank; the others exit with code 1.
    """
    lower_priority()
    reuse_freed_memory()
    rank = Rank(place)
    ignore_stop_signals()
    try:
        while dist.is_initialized():
            command: list[Any] = [None, None]
            dist.broadcast_object_list(command, 0, group=rank.command_group)
            method, args = command
            method(rank, *args)
    except (RuntimeError, MemoryError) as error:
        explained = rank.explain(error)
        if isinstance(explained, RankLostError) and place.gpu:
            sys.exit(1)  # one line for each machine is enough
        raise explained from None


def ignore_stop_signals() -> None:
    """Ctrl-C, torchrun and Slurm send signals to all ranks, but rank 0 still needs the others to save a checkpoint."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)


def _group_of_all(backend: str, *, timeout: timedelta) -> dist.ProcessGroup:
    """`new_group` returns a number only to the ranks that it leaves out."""
    return cast(dist.ProcessGroup, dist.new_group(backend=backend, timeout=timeout))
