"""The settings of a run for people, and a command that repeats it.

Both come from the manifest, which is public. So they have no path of the organiser's machine.
"""

import shlex
from pathlib import Path

from model.architectures.presets import PRESETS
from model.formats.base_files import base_digest
from node.swarm.control_file import ControlFile
from protocol.run.manifest import DataSpec, Manifest
from protocol.run.work_units import num_epochs


def training_settings(manifest: Manifest) -> dict[str, str]:
    """The settings with which the run began, by name."""
    inner = manifest.inner
    pretrained = manifest.initial_state.pretrained
    model = f"{manifest.model.family} with {manifest.num_parameters:,} parameters"
    method = "all weights, from a pretrained model" if pretrained else "all weights, from scratch"
    if inner.lora_rank:
        method = f"LoRA of rank {inner.lora_rank} on a base in {manifest.initial_state.stored_bits} bits"
    return {
        "model": (pretrained and pretrained.name) or model,
        "starts from": _start(manifest),
        "data": _data(manifest),
        "method": method,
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


def training_command(manifest: Manifest, *, base: str) -> str:
    """The `llm-node train` with these settings. Capitals stand for what is not public.

    Args:
        base: the name on the Hub of the model that the run began with; empty if it has none.
    """
    inner = manifest.inner
    sync = manifest.sync
    data = manifest.data
    options = _model_options(manifest, base=base)
    if data.kind == "files":
        options += _file_options(data)
    else:
        options += [("--data", data.kind), *[("--own-data", "DATA")] * manifest.has_local_data]
    if inner.lora_rank:
        options += [("--lora", inner.lora_rank), ("--base-bits", manifest.initial_state.stored_bits)]
    options += [("--stages", len(manifest.stages))] * bool(manifest.stages)
    options += [("--memorize",)] * data.memorizes + [("--train-on", "all")] * (data.train_on == "all")
    lengths = {"--tokens": sync.total_tokens, "--epochs": sync.total_epochs, "--days": round(sync.total_s / 86_400, 6)}
    options += [(option, length) for option, length in lengths.items() if length]
    names = ["optimizer", "lr", "lr_steps", "warmup_steps", "weight_decay"]
    names += ["sequence_tokens", "step_sequences", "steps_grow"]
    if manifest.initial_state.seed or inner.is_repeatable:
        options += [("--seed", manifest.initial_state.seed)]
        names += ["is_repeatable"] * (not inner.is_repeatable)  # --seed would turn it on
    options += [("--set", f"inner.{name}={str(getattr(inner, name)).lower()}") for name in names]
    return " \\\n  ".join(["llm-node train", *(shlex.join(map(str, option)) for option in options)])


def _file_options(data: DataSpec) -> list[tuple[object, ...]]:
    """The manifest has no weights, but each source's number of tokens gives the same mixture."""
    trained = data.trained_sources
    names = [source.name + f":{source.train_tokens}" * (len(trained) > 1) for source in trained]
    heldout = [("--heldout", source.name) for source in data.sources if not source.train_tokens]
    return [*(("--data", name) for name in names or ["DATA"]), *heldout]


def _model_options(manifest: Manifest, *, base: str) -> list[tuple[object, ...]]:
    if manifest.is_fine_tuning:
        return [("--model", "ADAPTERS" if manifest.initial_state.adapters else base or "MODEL")]
    model = manifest.model
    fitted = {"vocab_size": model.vocab_size, "max_sequence_tokens": model.max_sequence_tokens}  # to the data
    for name, preset in PRESETS.items():
        if preset.model_copy(update=fitted) == model:
            return [("--model", name), *(("--set", f"model.{field}={value}") for field, value in fitted.items())]
    return [("--model", "MODEL"), ("--from-scratch",)]
