"""`create_run`: prepares a run for a model, as `llm-node init --weights` does for a file."""

import json
import os
import subprocess
import tempfile
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file
from torch import Tensor, nn

from llm_node.api.command import command_line, failure
from llm_node.api.errors import SwarmError
from llm_node.api.frozen import fingerprints
from llm_node.api.peer_interface import shared_memory
from llm_node.api.weights import named_tensors


def create_run(
    model: nn.Module,
    path: str | os.PathLike[str] = "run.toml",
    *,
    name: str = "my-run",
    days: float | None = None,
    samples: int | None = None,
    min_peers: int | None = None,
    unit: str = "samples",
    has_loss: bool = True,
    buffers: Collection[str] = (),
    outer_optimizer: str | None = None,
    settings: Mapping[str, object] | None = None,
    home: str | os.PathLike[str] | None = None,
) -> Path:
    """Write the manifest of a run that starts from the model's present weights. Publish it with `llm-node bootstrap`.

    This is for a bootstrap node that runs without a script. With `Host`, the first script does both.

    The peers average the trained parameters and BatchNorm's statistics. Frozen parameters are not sent, so each script
    must load the same ones, which is checked. No code is ever sent.

    Args:
        path: the manifest file to write. It must not exist.
        days: the length of the run. Without a length, `llm-node finish` ends it.
        samples: the length of the run, instead of `days`.
        min_peers: `Swarm` waits until this many trusted scripts are ready, or until `llm-node start`.
        unit: what `Swarm.step` counts, in the plural, for the status page.
        has_loss: whether every script gives `Swarm` a `loss`. Without it, only trusted invitation links are possible.
        buffers: the names of further buffers to average.
        outer_optimizer: "local-momentum", which is the default, "noloco" or "diloco" (docs/guides/methods.md).
        settings: fields of the manifest's section `sync`, such as `{"sync.planned_round_s": 30}`.
        home: the folder for the organiser's key and for these weights. `llm-node bootstrap` needs the same.

    Raises:
        SwarmError: a setting is wrong, or the model has nothing to train.
    """
    arguments = {
        "name": name,
        "days": days,
        "samples": samples,
        "min_peers": min_peers,
        "unit": unit,
        "has_loss": has_loss,
        "buffers": buffers,
        "outer_optimizer": outer_optimizer,
        "settings": settings,
        "home": home and os.fspath(home),
    }
    run_init(model, arguments, os.fspath(path))
    return Path(path)


def run_init(model: nn.Module, arguments: Mapping[str, Any], *further: str) -> str:
    """Run `llm-node init` with some of the `arguments` of `create_run`, and return its output. Raises SwarmError."""
    given = {name: value for name, value in arguments.items() if value is not None}
    options = [f"--set={key}={json.dumps(value)}" for key, value in given.pop("settings", {}).items()]
    options.append("--loss" if given.pop("has_loss") else "--no-loss")
    tensors = _shared_tensors(model, given.pop("buffers", ()))
    options += [f"--{name.replace('_', '-')}={value}" for name, value in given.items()]
    with tempfile.TemporaryDirectory(prefix="llm-node-") as folder:
        weights = Path(folder, "weights.safetensors")
        save_file(tensors, weights, {shared_memory.FROZEN_KEY: fingerprints(model, shared=tensors)})
        command = command_line("init", *further, f"--weights={weights}", *options)
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise failure(done.stderr, done.returncode)
    return done.stdout


def _shared_tensors(model: nn.Module, buffers: Collection[str]) -> dict[str, Tensor]:
    tensors = named_tensors(model)
    if unknown := [name for name in buffers if name not in tensors]:
        raise SwarmError(f"the model has no buffer {unknown[0]}; see model.named_buffers()")
    if not any(tensor.requires_grad for tensor in tensors.values()):
        raise SwarmError("the model has no parameter that is trained; set requires_grad for some")
    names: dict[int, str] = {}  # tied parameters once
    for name, tensor in tensors.items():
        if tensor.requires_grad or name in buffers or name.endswith(shared_memory.RUNNING_STATISTICS):
            names.setdefault(id(tensor), name)
    return {name: tensors[name].detach().to("cpu", torch.float32, copy=True).contiguous() for name in names.values()}
