"""Chooses what trains: a cluster, one GPU or the CPU."""

import contextlib
import logging
from collections.abc import Iterator
from dataclasses import replace

from model.hardware.devices import all_devices, all_gpus, best_device, can_form_cluster, gpu_model, is_cpu
from model.training.memory_messages import shortage
from node.computing.device_choice import usable_device
from node.learners.cluster.commands import Cluster
from node.learners.cluster.local import LocalCluster
from node.learners.cluster.memory import ClusterEstimate
from node.learners.cluster.torchrun import torchrun_place
from node.peer.memory_budget import fits_when_idle
from node.peer.options import PeerOptions
from node.pipeline.memory import estimate_type
from protocol.errors import UserError
from protocol.run.manifest import Manifest

logger = logging.getLogger(__name__)


@contextlib.contextmanager
def open_cluster(options: PeerOptions) -> Iterator[Cluster | None]:
    """The processes that torchrun has started, or else one for each GPU of this machine; None for a single device.

    Raises:
        UserError: the options cannot be used with torchrun, or its processes cannot reach each other.
    """
    cluster: Cluster | None = None
    try:
        if (place := torchrun_place()) is not None:
            cluster = Cluster(place)
            cluster.connect()  # first, so that the other ranks can be told to end
            _check_for_torchrun(options)
        elif not options.noise and options.script is None and len(gpus := _gpus(options.device)) > 1:
            cluster = LocalCluster(gpus)
        yield cluster
    finally:
        if cluster is not None:
            cluster.close()


def _gpus(requested: str) -> list[int]:
    """The numbers of the GPUs that can train together. This uses none of their memory, because a pause may come first."""
    kind = best_device()
    if requested not in ("auto", kind) or is_cpu(kind) or not can_form_cluster(kind):
        return []
    return [device.index for device in all_devices(kind)]


def _check_for_torchrun(options: PeerOptions) -> None:
    if options.noise:
        raise UserError("--noise needs the gradient of each sequence on one device; join without torchrun")
    if options.follows:
        raise UserError("--follow cannot start the processes of torchrun again; leave it out")
    device = usable_device(options.device)
    if device not in ("cpu", best_device()) or not can_form_cluster(device):
        raise UserError(
            f"the processes of torchrun cannot share the device {device}; use --device auto or --device cpu"
        )


def choose_devices(manifest: Manifest, options: PeerOptions) -> PeerOptions:
    """The options with the device and the cluster that train this run.

    The ranks of torchrun always train together. Otherwise, this takes the first choice that has enough memory: all GPUs,
    one GPU (which has more ways to save memory), and for `auto` the CPU. Memory that other programs use on the GPU counts
    as available, because the peer waits for it.

    Raises:
        UserError: torch cannot use the device, or torchrun has started this peer for a run with stages or DPO.
    """
    together = replace(options, device=usable_device(options.device))
    if options.cluster is not None and not isinstance(options.cluster, LocalCluster):
        if manifest.stages:
            raise UserError(
                f"the model of {manifest.name} is split into stages, and a stage trains on one device; "
                "join without torchrun, once for each GPU, each with its own --device and --home"
            )
        if manifest.dpo_beta:
            raise UserError(
                f"{manifest.name} trains with DPO, which runs on one device; "
                "join without torchrun, once for each GPU, each with its own --device and --home"
            )
        return together
    if is_cpu(together.device):
        return replace(together, cluster=None)
    has_choice = options.device in ("auto", best_device()) and len(all_gpus()) > 1
    if has_choice:  # the first GPU may be one that is left out
        together = replace(together, device=str(all_devices(together.device)[0]))
    choices = {"one GPU": replace(together, cluster=None)}
    if options.cluster is not None and _trains_on_clusters(manifest):
        choices = {"all GPUs": together} | choices
    if options.device == "auto":
        choices["the CPU"] = replace(together, cluster=None, device="cpu")
    first = next(iter(choices))
    name = next(
        (
            name
            for name, choice in choices.items()
            if fits_when_idle(choice.estimate_memory(manifest, estimate_type(manifest)))
        ),
        first,
    )
    if name != first:
        logger.warning("this run's model needs too much memory with %s, so %s trains", first, name)
    if has_choice and not is_cpu(choices[name].device):
        _name_unused_gpus(choices[name])
    return choices[name]


def memory_problem(manifest: Manifest, *, options: PeerOptions) -> UserError | None:
    """The error for the owner, if nothing that `choose_devices` could choose has enough memory."""
    if torchrun_place() is not None:  # the other machines are not known yet
        return None
    alone = replace(options, device=usable_device(options.device)).estimate_memory(manifest, estimate_type(manifest))
    estimates = [alone]
    if (num_gpus := len(_gpus(options.device))) > 1 and _trains_on_clusters(manifest):
        estimates.append(ClusterEstimate.like(alone, num_ranks=num_gpus, num_local_ranks=num_gpus))
    if options.device == "auto":
        estimates.append(replace(options, device="cpu").estimate_memory(manifest, estimate_type(manifest)))
    return None if any(map(fits_when_idle, estimates)) else shortage(alone)


def _trains_on_clusters(manifest: Manifest) -> bool:
    return not (manifest.stages or manifest.dpo_beta)


def _name_unused_gpus(options: PeerOptions) -> None:
    used = all_devices(options.device if options.cluster is None else best_device())
    if unused := [gpu for gpu in all_gpus() if gpu not in used]:
        logger.warning(
            "this peer does not use %s; for each, start another peer with its own --home and --device, such as %s",
            ", ".join(f"{gpu} ({gpu_model(gpu)})" for gpu in unused),
            unused[0],
        )
