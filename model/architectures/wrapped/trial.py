"""Tries a model's settings in a process of its own, with limits on memory and time, and finds out how the model behaves.

The settings come from the organiser, and a single number in them can make `transformers` allocate terabytes or loop for
ever. So no other code builds a model before `run_trial` has accepted its settings. trial_worker.py does the work.
"""

import contextlib
import functools
import hashlib
import importlib.metadata
import json
import os
import re
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from protocol.errors import DataError
from protocol.helpers.atomic_files import write_atomically
from protocol.helpers.child_process import Child, ChildEndedError
from protocol.helpers.install_hints import install_command
from protocol.helpers.private_folders import private_cache
from protocol.helpers.safe_text import escaped
from protocol.run.manifest import TransformersSpec
from protocol.version import upgrade_here

MIN_VERSION = "5.23"
VERSION_LIMIT = "5.28"
"""The first version of `transformers` that pyproject.toml does not allow."""
_WORKER_VARIABLES = {
    "HF_HUB_OFFLINE": "1",
    "OMP_NUM_THREADS": "1",
    "MALLOC_MMAP_THRESHOLD_": "65536",  # otherwise heap fragmentation would exceed the memory limit
    "THP_MEM_ALLOC_ENABLE": "1",  # each large array then has new pages, and huge ones need far fewer page faults
}


class ActivationSize(BaseModel, frozen=True):
    """What the forward pass of one sequence keeps for the backward pass, in fp32."""

    per_token_bytes: float = 0.0
    per_pair_bytes: float = 0.0
    """Attention weights and masks have a value for each pair of tokens."""
    num_fused_heads: int = 0
    """The attention heads that torch computes, and whose weights its fused kernel does not keep."""

    def of_sequence(self, num_tokens: int) -> float:
        """The bytes for a sequence of this length."""
        return num_tokens * (self.per_token_bytes + num_tokens * self.per_pair_bytes)

    def unfused_bytes(self, num_tokens: int) -> int:
        """The further bytes on a device without a fused kernel. They are in fp32, whatever the precision."""
        return 4 * self.num_fused_heads * num_tokens**2


class Findings(BaseModel, frozen=True):
    """The result of a trial.

    Attributes:
        shape: the fields of `TransformersSpec` that follow from the settings.
        plain_layers: the linear layers whose weight the model reads by itself. So they get neither int8 nor adapters.
        has_cache: whether generating with the model's cache works.
        ignores_padding: whether that also works for a batch of texts with padding on their left.
        keeps_apart: whether positions that begin again keep packed conversations from seeing each other.
        runs_layer_by_layer: for a model that does not keep them apart, whether layer_by_layer.py works.
        has_plain_attention: for a model that does, see the function of this name.
        head_widths: the widths of queries and values in the attention of all layers.
        takes_tree: whether it also computes a prefix tree correctly, from positions and a mask.
        logit_scale, logit_cap: the logits are cap · tanh(scale · the head's output / cap). A cap of 0 means none.
        peak_pair_bytes: the most memory per pair of tokens during a forward pass without gradients.
        small_settings: the result of `shrink_settings` as JSON; empty if that gives no small model that works.
    """

    shape: dict[str, int | str]
    plain_layers: tuple[str, ...]
    has_cache: bool
    ignores_padding: bool
    keeps_apart: bool
    runs_layer_by_layer: bool
    has_plain_attention: bool
    head_widths: tuple[tuple[int, int], ...]
    takes_tree: bool
    logit_scale: float
    logit_cap: float
    all_layers: ActivationSize
    largest_layer: ActivationSize
    peak_pair_bytes: float
    small_settings: str = ""


def installed_version() -> str:
    """The first two numbers of the version of `transformers`."""
    return ".".join(re.findall(r"\d+", importlib.metadata.version("transformers"))[:2])


def check_supported(version: str) -> None:
    """Raise DataError if volunteers could not install this version of `transformers`, which a new run would ask for."""
    if not _numbers(MIN_VERSION) <= _numbers(version) < _numbers(VERSION_LIMIT):
        command = _upgrade_command(f">={MIN_VERSION},<{VERSION_LIMIT}")
        raise DataError(f"llm-node does not support transformers {version}; install another version with: {command}")


def newer_version_remedy() -> str:
    """What to try if the installed `transformers` does not know a model."""
    major, minor = _numbers(installed_version())
    if [major, minor + 1] >= _numbers(VERSION_LIMIT):
        return (
            "try a newer version of llm-node (docs/start/install.md), because this one supports no newer transformers"
        )
    return f"try a newer version: {_upgrade_command(f'>={major}.{minor + 1},<{VERSION_LIMIT}')}"


def _upgrade_command(requirement: str) -> str:
    """The command that installs `transformers` in a version such as `==5.23.*`."""
    return install_command(f"transformers{requirement}", extra="")


def _numbers(version: str) -> list[int]:
    return [*map(int, version.split("."))]


@functools.cache
def check_spec(spec: TransformersSpec) -> Findings:
    """Check that this machine builds the model that the manifest describes. The first call takes some seconds.

    Raises:
        DataError: `transformers` has an unsuitable version, or the settings cannot be used.
    """
    version = installed_version()
    if _numbers(version) < _numbers(spec.version):
        cause = f"the run's {spec.family} model needs transformers {spec.version} or newer"
        if _numbers(spec.version) >= _numbers(VERSION_LIMIT):
            raise DataError(upgrade_here(cause))
        raise DataError(f"{cause}; install it with: {_upgrade_command(f'>={spec.version},<{VERSION_LIMIT}')}")
    remedy = "ask the organiser to create the run again"
    if version != spec.version:
        remedy = f"install the organiser's version with: {_upgrade_command(f'=={spec.version}.*')}"
    try:
        findings = run_trial(spec.settings)
    except DataError as error:
        raise DataError(f"transformers {version} cannot train the run's model, because {error}; {remedy}") from None
    if any(getattr(spec, name) != value for name, value in findings.shape.items()):
        raise DataError(f"transformers {version} builds another model than the manifest describes; {remedy}")
    return findings


@functools.cache
def run_trial(settings: str) -> Findings:
    """Try the settings of a text part, given as JSON. The message of a DataError is a reason without a remedy."""
    return Findings.model_validate(_ask_worker("findings", settings))


@functools.cache
def try_config(config: str) -> str:
    """Read a whole config.json within the limits, and return its `text_settings`. Raises DataError like `run_trial`.

    Even reading it can need any amount of memory. It may be built once `run_trial` has accepted the result.
    """
    return str(_ask_worker("config", config)["settings"])


def _ask_worker(task: str, settings: str) -> Any:
    """A trial takes many seconds, and every command and node needs one. So those that have passed are kept."""
    with contextlib.suppress(OSError, ValueError):
        return json.loads(_cache_file(task, settings).read_bytes())
    function = "model.architectures.wrapped.trial_worker:serve"
    try:
        with Child(function, variables=_WORKER_VARIABLES, is_silent=True) as worker:
            worker.send(task, settings)
            if task == "config":  # the caller is about to build this model, and the import takes seconds
                importlib.import_module("transformers.modeling_utils")
            reply = _accept(worker.receive(), task, settings)
            if task == "config" and not _cache_file("findings", text := reply["settings"]).exists():
                _accept(worker.call("findings", text), "findings", text)  # a second worker would repeat the imports
            return reply
    except ChildEndedError:
        raise DataError("it needs too much memory or time for a short text") from None
    except OSError as error:
        raise DataError(f"no process can be started for a trial ({error.strerror})") from None


def _accept(reply: Any, task: str, settings: str) -> Any:
    """Store a worker's reply and return it, or raise its problem as a DataError."""
    if "problem" in reply:
        raise DataError(escaped(reply["problem"]))
    path = _cache_file(task, settings)
    with contextlib.suppress(OSError):
        write_atomically(path, [json.dumps(reply).encode()], temporary=path.with_suffix(f".{os.getpid()}.tmp"))
    return reply


def _cache_file(task: str, settings: str) -> Path:
    facts = json.dumps([task, settings, _code_version()])
    return Path(private_cache(), f"trial-{hashlib.sha256(facts.encode()).hexdigest()}.json")


@functools.cache
def _code_version() -> list[str]:
    """Changes with the code that a trial runs."""
    files = sorted(
        file
        for folder in ("model/architectures", "kernels")
        for file in (Path(__file__).parents[3] / folder).rglob("*.py")
    )
    own = hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()
    return [own, *map(importlib.metadata.version, ("torch", "transformers"))]
