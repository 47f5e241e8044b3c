"""The train.toml of an export, with which `llm-node train --config` repeats its run.

Model and data are named as in the manifest, which is public, so the file has no path or address. The other options are
those that `train` was given, so that the defaults still adapt if somebody changes the data. The conditions of `--where`
are left out, because they quote the data. A home that has not run `train` writes the settings of the manifest instead.
"""

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

import tomlkit

from model.architectures.presets import PRESETS
from node.storage.origin import CONFIG_FILE, CONFIG_HEADING, read_origin
from protocol.helpers.safe_text import printable
from protocol.run.manifest import DataSpec, Manifest

_READING_OPTIONS = "prompt-column", "answer-column", "where"
_INNER_FIELDS = (
    "optimizer",
    "lr_steps",
    "warmup_steps",
    "weight_decay",
    "sequence_tokens",
    "step_sequences",
    "steps_grow",
)
"""A new run chooses these itself, so they are written even if they have the manifest's default."""
_OTHER_FIELDS = "lr", "lora_rank", "is_repeatable", "trained_tokens"
"""These have an option, or follow from the data."""


def training_config(manifest: Manifest, folder: Path | None, *, base: str) -> str:
    """The text of the file for the run in `folder`.

    Args:
        base: the name on the Hub of the model that the run began with; empty if it has none.
    """
    given = _given_options(manifest, folder)
    options = _all_options(manifest, given, base=base)
    command = _command(manifest, options)
    lines = [f"{CONFIG_HEADING} {manifest.name}. To repeat it in the folder with its data:", f"#   {command}"]
    if options.pop("where", None):
        lines.append("# The rows were filtered with --where. The conditions are left out, because they may be private.")
    if given is None:
        lines.append("# They come from its manifest, which lacks the options for reading the data.")
    settings = dict(setting.split("=", 1) for setting in options.pop("set", ()))
    lines += [f"{key} = {tomlkit.item(value).as_string()}" for key, value in options.items()]
    if settings:
        lines += ["", "[set]", *(f"{field} = {_setting_value(text)}" for field, text in settings.items())]
    return "".join(f"{printable(line)}\n" for line in lines)


def repeat_command(manifest: Manifest, folder: Path | None, *, base: str) -> str:
    """The command that repeats the run, with placeholders for what `training_config` leaves out."""
    return _command(manifest, _all_options(manifest, _given_options(manifest, folder), base=base))


def _command(manifest: Manifest, options: dict[str, Any]) -> str:
    missing = {
        " --model FOLDER": "model" not in options,
        " --own-data PATH": manifest.has_local_data,
        " --where CONDITION": bool(options.get("where")),
    }
    return f"llm-node train --config {CONFIG_FILE}" + "".join(option for option in missing if missing[option])


def _all_options(manifest: Manifest, given: dict[str, Any] | None, *, base: str) -> dict[str, Any]:
    options = _manifest_options(manifest) if given is None else {**given}
    model = options.pop("model", "")
    if manifest.is_fine_tuning:
        model = "" if manifest.initial_state.adapters else base
    return ({"model": model} if model else {}) | _data_options(manifest.data) | options


def _setting_value(text: str) -> str:
    """The value of a `--set` in TOML. Other values than numbers and booleans stay text, which `--set` parses again."""
    with suppress(ValueError):
        if isinstance(value := json.loads(text), int | float):
            return json.dumps(value)
    return tomlkit.item(text).as_string()


def _given_options(manifest: Manifest, folder: Path | None) -> dict[str, Any] | None:
    with suppress(OSError):
        if folder and (origin := read_origin(folder)) and origin.config is not None:
            private = _READING_OPTIONS if manifest.has_local_data else ()
            return {key: value for key, value in origin.config.items() if key not in private}
    return None


def _data_options(data: DataSpec) -> dict[str, Any]:
    """The manifest has no weights, but each source's number of tokens gives the same mixture."""
    trained = data.trained_sources
    names = [source.name + f":{source.train_tokens}" * (len(trained) > 1) for source in trained]
    options: dict[str, Any] = {"data": names if data.kind == "files" else [data.kind]}
    match [source.name for source in data.sources if not source.train_tokens]:
        case [name] if name.partition(",split=")[0] not in [source.name for source in trained]:
            options["heldout"] = name
        case [name, *_]:  # a split of the data
            options["heldout"] = name.rpartition(",split=")[2]
    return options


def _manifest_options(manifest: Manifest) -> dict[str, Any]:
    inner = manifest.inner
    sync = manifest.sync
    state = manifest.initial_state
    preset, settings = _preset(manifest)
    options: dict[str, Any] = {
        "model": preset,
        "from-scratch": not (preset or manifest.is_fine_tuning),
        "lora": inner.lora_rank,
        "base-bits": inner.lora_rank and state.stored_bits,
        "stages": len(manifest.stages),
        "dpo": bool(inner.dpo_beta),
        "memorize": manifest.memorizes,
        "keep-skills": bool(manifest.data.rehearsal),
        "train-on": "all" * (manifest.data.train_on == "all"),
        "tokens": sync.total_tokens,
        "epochs": sync.total_epochs,
        "days": round(sync.total_s / 86_400, 6),
        "lr": inner.lr,
    }
    options = {key: value for key, value in options.items() if value}
    changed = [name for name in inner.model_dump(exclude_defaults=True) if name not in _OTHER_FIELDS]
    settings |= {f"inner.{name}": getattr(inner, name) for name in (*_INNER_FIELDS, *changed)}
    if state.seed or inner.is_repeatable:
        options["seed"] = state.seed
        settings |= {} if inner.is_repeatable else {"inner.is_repeatable": False}  # --seed would turn it on
    return options | {"set": [f"{name}={str(value).lower()}" for name, value in settings.items()]}


def _preset(manifest: Manifest) -> tuple[str, dict[str, object]]:
    """The name of the run's preset, or an empty one, and the settings that have fitted it to the data."""
    model = manifest.model
    fitted = {"vocab_size": model.vocab_size, "max_sequence_tokens": model.max_sequence_tokens}
    for name, preset in PRESETS.items():
        if not manifest.is_fine_tuning and preset.model_copy(update=fitted) == model:
            return name, {f"model.{field}": value for field, value in fitted.items()}
    return "", {}
