"""The settings of a run for people.

They come from the manifest, which is public. So they have no path of the organiser's machine.
"""

from pathlib import Path

from model.formats.base_files import base_digest
from node.swarm.control_file import ControlFile
from protocol.run.manifest import Manifest
from protocol.run.work_units import num_epochs


def training_settings(manifest: Manifest) -> dict[str, str]:
    """The settings with which the run began, by name."""
    inner = manifest.inner
    pretrained = manifest.initial_state.pretrained
    model = f"{manifest.model.family} with {manifest.num_parameters:,} parameters"
    method = "all weights, from a pretrained model" if pretrained else "all weights, from scratch"
    if inner.lora_rank:
        method = f"LoRA of rank {inner.lora_rank} on a base in {manifest.initial_state.stored_bits} bits"
    if inner.dpo_beta:
        method = f"DPO with β = {inner.dpo_beta:g}, {method}"
    return {
        "model": (pretrained and pretrained.name) or model,
        "starts from": _start(manifest),
        "data": _data(manifest),
        "method": method + ", keeping skills" * bool(manifest.data.rehearsal),
        "length": _length(manifest),
        "optimizer": inner.optimizer,
        "learning rate": f"{inner.lr:.3g}",
        "warmup steps": str(inner.warmup_steps),
        "weight decay": f"{inner.weight_decay:g}",
        "batch size": f"{inner.step_sequences:,} × {inner.sequence_tokens:,} tokens",
        "seed": str(manifest.initial_state.seed),
    }


def amended_settings(manifest: Manifest, folder: Path) -> dict[str, str]:
    """Like `training_settings`, with the present length of the run in `folder`."""
    length = ControlFile(folder, manifest).read().length(manifest)
    totals = {name: getattr(length, name) for name in ("total_tokens", "total_s", "total_epochs")}
    return training_settings(manifest.model_copy(update={"sync": manifest.sync.model_copy(update=totals)}))


def _start(manifest: Manifest) -> str:
    if not manifest.is_fine_tuning:
        return "random weights"
    weights = f"weights {base_digest(manifest)[:8]}"
    adapters = manifest.initial_state.adapters
    return f"{weights} with adapters {adapters[:8]}" if adapters else weights


def _data(manifest: Manifest) -> str:
    """A hash identifies the training set, because two files can have one name."""
    data = manifest.data
    if not data.index:
        return "local data"
    sizes = [source.train_tokens for source in data.trained_sources]
    mixture = ", mixed " + ":".join(f"{100 * size / sum(sizes):.3g}" for size in sizes)
    return f"{data.train_tokens:,} tokens{mixture * (len(sizes) > 1)}, hash {data.index[:8]}"


def _length(manifest: Manifest) -> str:
    sync = manifest.sync
    if epochs := num_epochs(manifest):
        return f"{epochs:.3g} epoch{'s' * (f'{epochs:.3g}' != '1')}"
    if sync.total_tokens:
        return f"{sync.total_tokens:,} tokens"
    return f"{sync.total_s:,} s" if sync.total_s else "no end"
